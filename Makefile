# Every target is a few lines here or a script in tools/. `make` alone lists them.
SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.DELETE_ON_ERROR:
MAKEFLAGS += --no-print-directory --no-builtin-rules

# Images that `make images` builds, in this order: recipes of images/.
IMAGES ?= base incus-node lxd-node debian-12 kubernetes-node pod pod-lxd
# Seconds that `make fuzz` gives each target.
FUZZ_SECONDS ?= 30
CARGO ?= cargo

STEAD := build/stead
# For tools/build.sh: --tests builds the test runner, too.
BUILD_FLAGS ?=

# Built by `make build BUILD_FLAGS=--tests`.
XTASK := $(or $(CARGO_TARGET_DIR),target)/$(shell rustc -vV 2>/dev/null | sed -n 's/^host: //p')/release/xtask
CI_XTASK := $(XTASK:/release/xtask=/ci/xtask)

.PHONY: help deps build dist images kernel demo demo-down demo-k8s demo-k8s-down test ci test-long test-hosts test-report soak conformance bench bugs fuzz lint deny man completions clean

help: ## this list
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "  make %-14s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

deps: ## install the Debian packages of tools/debian-packages.txt (root); DRY=1 only prints; FOR="build run" selects groups
	@tools/deps.sh $(if $(DRY),--dry) $(FOR)

build: ## build/stead and build/stead-node, both static; PROFILE=ci compiles faster; ARCH=arm64 cross-compiles into build/arm64
	@tools/build.sh $(BUILD_FLAGS)

dist: ## a tarball, a .deb and an .rpm as far as the host can pack them, and SHA256SUMS, in build/dist (root only if a build tool is missing); ARCH=arm64 cross-builds into build/arm64/dist
	@tools/deps.sh --no-upgrade build dist $(filter arm64,$(ARCH))
	@tools/build.sh
	@tools/dist.sh

images: build ## the images of images/*.yaml, into the store (root)
	@for image in $(IMAGES); do echo "images: $$image"; $(STEAD) image build "images/$$image.yaml"; done

kernel: build ## the kernels of kernels/*.config, their images, and the tests that boot them (root; takes minutes)
	@for config in minimal full; do $(STEAD) image build images/base-$$config.yaml || exit; done
	@$(CARGO) build --locked --profile ci -p stead -p xtask
	@STEAD_TEST_BINARIES="$(CURDIR)/build" "$(CI_XTASK)" test --profile ci --run long --out build/kernel stead::it::kernel::

demo: ## a three-node Incus cluster with two containers, from nothing (root)
	@tools/demo.sh

demo-down: ## take the demo's cluster down and check that nothing is left (root)
	@tools/demo-down.sh

demo-k8s: ## a three-node Kubernetes cluster with a service, a volume and a chart, from nothing (root)
	@tools/demo-k8s.sh

demo-k8s-down: ## take that cluster down and check that nothing is left (root)
	@tools/demo-down.sh demo-k8s

test: ## every test that needs no root and, as root, one real Incus cluster; ONLY=name
	@tools/test.sh quick

ci: test ## what CI runs: the same, then lint, licences, and the main paths on Incus, LXD and VMs (root)
	@tools/test.sh rest

test-long: ## all other tests, the most urgent first (root; takes hours); BUDGET=40m; SHARD=2/5; ONLY=name; PROFILE=release
	@tools/test.sh long

test-hosts: ## the .deb on an emulated host with systemd, AppArmor and KVM (root; takes hours); BUDGET, SHARD, ONLY; DIRECT=1 uses this machine
	@tools/test-hosts.sh $(ONLY)

test-report: ## the latest results of the long and host tests; MERGE="FILE ..." adds those of other machines
	@PROFILE=ci tools/build.sh --tests >&2
	@"$(CI_XTASK)" results $(MERGE)

soak: ## random sequences of commands, and more rounds of the tests with kills and faults, for BUDGET=1h (root); SHARD, ONLY
	@BUDGET=$(or $(BUDGET),1h) tools/test.sh soak

conformance: build ## Kubernetes' own end-to-end tests on a cluster of three nodes (root; an hour); FOCUS=REGEX for some of them
	@tools/conformance.sh

bench: BUILD_FLAGS := --tests
bench: $(if $(filter placement,$(ONLY)),,deps) build ## the table of docs/reference/benchmarks.md, and target/bench.json (root); ONLY=name,name
	@"$(XTASK)" bench $(if $(ONLY),--only $(ONLY))

bugs: build ## the score of docs/reference/bugs.md: real bugs of other systems (root; takes hours); ONLY=etcd-14370,nats; MODE=scripted, blind or hunt
	@bugs/run.py $(if $(MODE),--mode $(MODE)) $(shell tr , ' ' <<<"$(ONLY)")

fuzz: ## each fuzz target for FUZZ_SECONDS (30) seconds, on nightly
	@tools/fuzz.sh $(FUZZ_SECONDS)

lint: ## cargo fmt --check, clippy without warnings, bash -n, shellcheck, go vet, ruff, mypy, actionlint
	@tools/lint.sh

deny: ## licences, sources and banned crates, by cargo-deny
	@tools/deny.sh

man: build ## man pages, into build/man
	@$(STEAD) tool man build/man && echo "man: build/man"

completions: build ## shell completions, into build/completions
	@mkdir -p build/completions
	@for shell in bash zsh fish; do $(STEAD) tool completions $$shell >build/completions/stead.$$shell; done
	@echo "completions: build/completions"

clean: ## remove build/ and target/ (images and clusters stay: `stead down`, `stead image rm`)
	rm -rf build target fuzz/target
