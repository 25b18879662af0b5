# Runs the long tests on five machines, on the binaries that ship. The last job merges their results into one artifact,
# which a maintainer commits as tools/test-results.json.
name: long tests

on:
  schedule:
    - cron: "0 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5]
    runs-on: ubuntu-24.04
    timeout-minutes: 270
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The tests build earlier releases, and the runner compares with the commits of earlier results.
          fetch-depth: 0
      - name: Start Debian 13
        run: |
          docker run --detach --name tester --init --privileged --cgroupns host --volume "$PWD:/src" --workdir /src \
            --volume /var/lib/stead --volume /var/tmp --volume /dev:/dev rust:1.100-trixie sleep infinity
          docker exec tester git config --global safe.directory '*'
          docker cp "$(command -v helm)" tester:/usr/local/bin/
      - name: Run the tests
        run: docker exec tester make test-long PROFILE=release BUDGET=4h SHARD=${{ matrix.shard }}/${{ strategy.job-total }}
      - uses: actions/upload-artifact@v6
        if: ${{ !cancelled() }}
        with:
          name: shard-${{ matrix.shard }}
          path: |
            tools/test-results.json
            build/test-long/

  report:
    needs: test
    if: ${{ !cancelled() }}
    runs-on: ubuntu-24.04
    container: rust:1.100-trixie
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          pattern: shard-*
          path: build/shards
      - name: Merge the results
        run: make test-report MERGE="$(echo build/shards/*/tools/test-results.json)" | sed 's/^/    /' | tee -a "$GITHUB_STEP_SUMMARY"
      - uses: actions/upload-artifact@v6
        with:
          name: test-results
          path: tools/test-results.json
