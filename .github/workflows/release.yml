# Builds a release from a tag such as v0.1.0. The images and the chart go to the repository's container registry, and the
# packages to a draft release, which a maintainer publishes.
name: release

on:
  push:
    tags: ["v[0-9]*"]

permissions: {}

defaults:
  run:
    shell: bash

jobs:
  build:
    strategy:
      # Each job adds its images to the same indexes, which a registry cannot update atomically.
      max-parallel: 1
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The recorded test results name earlier commits.
          fetch-depth: 0
      - name: Check the tag
        run: tools/release.sh check "$GITHUB_REF_NAME"
      # The binaries contain the C library of the system that builds them.
      - name: Start Debian 13
        run: |
          docker run --detach --name builder --privileged --volume "$PWD:/src" --workdir /src \
            --volume /var/lib/stead --env "SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)" --env STEAD_MAINTAINER \
            rust:1.100-trixie sleep infinity
          docker exec builder tools/deps.sh build run dist
        env:
          STEAD_MAINTAINER: ${{ vars.STEAD_MAINTAINER }}
      - name: Refuse stale test results
        run: |
          docker exec builder git config --global safe.directory /src
          docker exec builder cargo xtask stale
      - name: Build the packages
        run: |
          docker exec builder make dist
          mkdir "$RUNNER_TEMP/dist"
          cp build/dist/stead* "$RUNNER_TEMP/dist/"
      - name: Log in to the registry
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          docker cp "$HOME/.docker/config.json" builder:/root/auth.json
        env:
          TOKEN: ${{ github.token }}
      - name: Build and push the images
        run: docker exec --env REGISTRY_AUTH_FILE=/root/auth.json builder tools/release.sh images "ghcr.io/${GITHUB_REPOSITORY,,}"
      - name: Pack and push the chart
        if: matrix.arch == 'amd64'
        run: |
          tools/release.sh chart "ghcr.io/${GITHUB_REPOSITORY,,}" "$RUNNER_TEMP/dist"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm push "$RUNNER_TEMP"/dist/stead-*.tgz "oci://ghcr.io/${GITHUB_REPOSITORY,,}/charts"
        env:
          TOKEN: ${{ github.token }}
      - uses: actions/upload-artifact@v6
        with:
          name: dist-${{ matrix.arch }}
          path: ${{ runner.temp }}/dist

  # Installs the package and starts a cluster from the pushed images, as a user of the action would.
  verify:
    needs: build
    runs-on: ${{ matrix.arch == 'arm64' && 'ubuntu-24.04-arm' || 'ubuntu-24.04' }}
    timeout-minutes: 30
    permissions:
      contents: read
    strategy:
      matrix:
        arch: [amd64, arm64]
        engine: [incus, kubernetes]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          name: dist-${{ matrix.arch }}
          path: dist
      - id: release
        name: Check that anyone can pull the images
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends ./dist/stead_*.deb
          for image in base debian-12 incus-node kubernetes-node lxd-node; do
            stead image pull "ghcr.io/${GITHUB_REPOSITORY,,}/$image:${GITHUB_REF_NAME#v}"
          done
          echo "package=dist/stead_${GITHUB_REF_NAME#v}_$(dpkg --print-architecture).deb" >>"$GITHUB_OUTPUT"
          echo "registry=ghcr.io/${GITHUB_REPOSITORY,,}" >>"$GITHUB_OUTPUT"
      - uses: ./
        with:
          engine: ${{ matrix.engine }}
          launch: ${{ matrix.engine == 'incus' && 'web' || '' }}
          package: ${{ steps.release.outputs.package }}
          image-registry: ${{ steps.release.outputs.registry }}
      - run: sudo stead status
      - name: Check that the container has Unix sockets and DNS
        if: matrix.engine == 'incus'
        run: |
          sudo stead exec -T dev node1 -- incus exec web -- systemctl is-active systemd-networkd systemd-journald
          sudo stead exec -T dev node1 -- incus exec web -- getent hosts node2
      - name: Check that a pod runs and has DNS
        if: matrix.engine == 'kubernetes'
        run: |
          kubectl() { sudo stead exec -T dev node1 -- kubectl "$@"; }
          kubectl run web --image localhost/toolbox:1
          kubectl wait --for=condition=Ready pod/web --timeout=180s
          kubectl exec web -- nslookup kubernetes.default.svc.cluster.local

  draft:
    needs: verify
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          pattern: dist-*
          merge-multiple: true
          path: dist
      - name: Create the draft release
        run: |
          (cd dist && sha256sum stead* >SHA256SUMS)
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." dist/*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
