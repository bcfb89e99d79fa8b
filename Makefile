# Annulus. `make try` is the quickest look, `make demo` shows it on Kubernetes, `make test` tests it without root.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

CACHE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/annulus
# Outside the checkout, so that another checkout starts warm. Cargo goes by the times of files: those of a checkout that did
# not build last are touched, or what the other has built would pass for theirs.
export CARGO_TARGET_DIR ?= $(CACHE)/target
$(shell mkdir -p '$(CARGO_TARGET_DIR)' && cd '$(CURDIR)' && \
	[ "$$(cat '$(CARGO_TARGET_DIR)/checkout' 2>/dev/null)" = '$(CURDIR)' ] || \
	{ find . \( -path ./target -o -path ./.git \) -prune -o -type f -exec touch {} + && echo '$(CURDIR)' >'$(CARGO_TARGET_DIR)/checkout'; })

# Cargo chooses the features of shared crates by the packages that are selected. So all are, and of them a program or a test: else
# each command would compile hundreds of crates anew.
BUILD := cargo build --workspace --locked
TEST := cargo test --workspace --locked

# Clippy compiles what it checks: with it as the compiler, lint and tests are one build and not two. It leaves out some
# optimisations, so what people use, and what figures are measured with, is compiled by rustc.
TESTS := test test-system test-all ci check lint rustdoc unit unit-system documentation page reference sim sim-short soak faults faults-short linearizability linearizability-short upgrade life e2e compat fuzz crds bench-short release-check
$(TESTS): export RUSTC_WORKSPACE_WRAPPER := $(CURDIR)/tests/rustc.sh
# CI builds once, and needs nothing that speeds up the next build or a debugger. Fewer units mean less work, but for more processors
# than two also less at a time.
ifdef CI
$(TESTS): export CARGO_INCREMENTAL := 0
$(TESTS): export CARGO_PROFILE_DEV_DEBUG := 0
$(TESTS): export CARGO_PROFILE_DEV_CODEGEN_UNITS := 2
endif

# Leave the cluster up after the demo: make demo KEEP=1
KEEP ?=
# Where the operator runs.
OPERATOR_NAMESPACE := annulus-system
# What the end-to-end tests are narrowed down to: make e2e ONLY=reverse
ONLY ?=

.PHONY: help
help: ## Show what can be made
	@grep -hE '^[a-z0-9-]+:.*## ' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 16

.PHONY: try
try: ## A ring of three nodes on this machine, with items in it, and what to type
	tests/try.sh

.PHONY: demo
demo: ## Scale a cluster 3 -> 5 -> 3 under load on a real Kubernetes and count what is lost
	KEEP='$(KEEP)' tests/demo.sh

.PHONY: test
test: ## What everyone can run: format, clippy, unit, property and process tests, 10 simulations
	SEEDS=10 tests/run.sh format lint sim unit
	@echo 'Not run: what takes long or needs root, and the comparison with Redis. That is make test-system.'

.PHONY: test-system
test-system: ## What needs root, and Go for a Kubernetes: scripts, large tests, real faults, linearizability, the life of a cluster
	tests/run.sh scripts rustdoc unit-system faults-short linearizability-short life

# One run, so that Kubernetes is built beside Rust.
.PHONY: ci
ci: ## What CI runs: the parts of both, and 50 simulations
	FUZZ_SECONDS=2 tests/run.sh format lint scripts rustdoc sim-short unit unit-system faults-short linearizability-short life

.PHONY: test-all
test-all: ## Everything there is but `make soak`: takes hours
	tests/run.sh format lint scripts rustdoc docs charts-check sim unit unit-system planted faults faults-planted linearizability upgrade cluster-check e2e release-check compat documentation page bench-short

.PHONY: check
check: format lint unit ## What to run between two edits

.PHONY: format
format: ## Formatting is as rustfmt wants it
	cargo fmt --all --check

.PHONY: lint
lint: ## Clippy has nothing to say
	tests/lint.sh

# Only libraries, since these are compiled: `cargo doc`, which knows programs too, would check every dependency once more.
.PHONY: rustdoc
rustdoc: ## Rustdoc has nothing to say of libraries
	RUSTDOC='$(CURDIR)/tests/rustdoc.sh' $(TEST) --quiet --doc --no-fail-fast

.PHONY: scripts
scripts: ## Shellcheck, ruff, gofmt and go vet find nothing, and the unit tests in Go pass
	tests/scripts.sh

.PHONY: docs
docs: ## Rustdoc has nothing to say of programs either
	RUSTDOCFLAGS='-D warnings -A rustdoc::private-intra-doc-links' cargo doc --workspace --no-deps --locked -q

# What needs a redis-server, mounts or 9,000 connections, and what takes a minute or so: data of all releases, disks lost at once, and long
# random histories.
SYSTEM_TESTS := differential:: from_redis:: full_disk:: in_the_order_of_redis many_connections every_wish_while_every_change_runs any_story walks:: released::data:: \
	a_restore_that_failed_begins one_large_collection two_nodes_that_lose_their_disks any_change_at_any_moment \
	a_bug_that_is_put_in
SHORT_TESTS := --tests -- $(addprefix --skip ,$(SYSTEM_TESTS))
# These saturate the CPU and allow no request to time out, so no other test runs beside them.
EXCLUSIVE_TESTS := atomic::
# Most tests wait more than they compute, so a few processors run more of them at a time than they are.
unit: export RUST_TEST_THREADS := $(or $(RUST_TEST_THREADS),$(shell nproc | awk '{print ($$1 > 4 ? $$1 : 4)}'))

.PHONY: unit
unit: ## Unit, property and process tests: all that take short, or those that Cargo is told to run by ONLY="--test processes dev::"
	$(TEST) --no-fail-fast $(or $(ONLY),$(SHORT_TESTS) --skip $(EXCLUSIVE_TESTS))
	$(if $(ONLY),,$(TEST) --no-fail-fast $(SHORT_TESTS) $(EXCLUSIVE_TESTS))

.PHONY: unit-system
unit-system: ## Those that take long, need 20,000 open files, or compare with redis-server, which is installed
	tests/packages.sh redis-server=redis-server
	$(TEST) --no-fail-fast --test resp --test processes --test operator --test algorithms -- $(SYSTEM_TESTS)

.PHONY: documentation
documentation: ## Run the commands of the documentation as they stand, here and on a real Kubernetes
	tests/documentation.sh

.PHONY: page
page: ## The ring page in a real browser: at rest, while data moves, and with a node away
	$(BUILD) -q --bin annulus-node
	tests/page.sh

.PHONY: reference
reference: ## Write docs/reference anew from what the programs say
	$(BUILD) -q --bin annulus-node --bin annulus-operator --bin kubectl-annulus
	WRITE_REFERENCE=1 $(TEST) -q --test processes reference::

.PHONY: charts-check
charts-check: ## The chart is clean, and its alerts fire when they should
	tests/cluster/tools.sh
	PATH="$(CACHE)/kubernetes-1.34.4:$$PATH" helm lint --strict charts/annulus
	PATH="$(CACHE)/kubernetes-1.34.4:$$PATH" tests/alerts.sh

# How many seeds `make sim` runs, or the one to tell about: make sim SEED=37
SEEDS ?= 500
SEED ?=
# A story to play with that seed: make sim SEED=1 STORY=stale-replica
STORY ?=
MINUTES ?= 10

.PHONY: sim
sim: ## Whole nodes in a deterministic simulation: SEEDS=500, or one to replay with SEED=37
	$(BUILD) -q --bin annulus-sim
	"$(CARGO_TARGET_DIR)/debug/annulus-sim" $(if $(SEED),one --talk --seed $(SEED) $(if $(STORY),--story $(STORY)),run --seeds $(SEEDS))

.PHONY: sim-short
sim-short: ## The first 50 of them
	$(MAKE) --no-print-directory sim SEEDS=50

FAULT_TOOLS := tests/packages.sh strace=strace xfs_io=xfsprogs mkfs.xfs=xfsprogs iptables=iptables ip=iproute2 faketime=faketime
BENCH_TOOLS := tests/packages.sh redis-server=redis-server redis-cli=redis-tools etcd=etcd-server

# The fuzz tests: what `make unit` runs for a second each, by package and, where they are unit tests, by name.
FUZZ := $(TEST) --test algorithms --test operator -- --nocapture --test-threads=16 fuzz:: && \
	$(TEST) --lib -- --nocapture --test-threads=16 survive any_stream any_split any_journal

.PHONY: soak
soak: ## The simulation for as long as told, and all decoders fuzzed for a fifth as long before: MINUTES=10
	$(BUILD) -q --bin annulus-sim
	export FUZZ_SECONDS=$$(($(MINUTES) * 4)); $(FUZZ)
	"$(CARGO_TARGET_DIR)/debug/annulus-sim" soak --minutes $(MINUTES)

.PHONY: planted
planted: ## Put known bugs into the nodes, one at a time, and see which checker finds each after how many seeds
	cargo build --locked -q -p annulus-sim --features planted --target-dir "$(CARGO_TARGET_DIR)/planted"
	"$(CARGO_TARGET_DIR)/planted/debug/annulus-sim" planted

.PHONY: faults
faults: ## Real nodes with disks and networks of their own, which are broken under load: make faults ONLY="kill pause"
	$(FAULT_TOOLS)
	$(BUILD) -q --bin annulus-node --bin annulus-faults
	'$(CARGO_TARGET_DIR)/debug/annulus-faults' $(ONLY)

.PHONY: faults-short
faults-short: ## The most telling of them
	$(FAULT_TOOLS)
	$(BUILD) -q --bin annulus-node --bin annulus-faults
	'$(CARGO_TARGET_DIR)/debug/annulus-faults' --short

.PHONY: faults-planted
faults-planted: ## Nodes with known bugs in them lose power, hang and go back in time: what they lose is found
	$(FAULT_TOOLS)
	$(BUILD) -q --bin annulus-faults
	cargo build --locked -q -p annulus-node --features planted --target-dir '$(CARGO_TARGET_DIR)/planted'
	'$(CARGO_TARGET_DIR)/debug/annulus-faults' power-loss-all --planted ack-before-sync \
		--node '$(CARGO_TARGET_DIR)/planted/debug/annulus-node'
	'$(CARGO_TARGET_DIR)/debug/annulus-faults' hang --planted until-ignored \
		--node '$(CARGO_TARGET_DIR)/planted/debug/annulus-node'
	'$(CARGO_TARGET_DIR)/debug/annulus-faults' dots-rolled-back --planted dot-reuse-after-volume-loss \
		--node '$(CARGO_TARGET_DIR)/planted/debug/annulus-node'

# A node program to check instead of this checkout's, and flags of the checker: see tests/checker/README.md.
NODE_PROGRAM ?=
CHECKER_FLAGS ?=

.PHONY: linearizability
linearizability: ## Check histories of five real nodes under faults with Porcupine: MINUTES=10
	$(if $(NODE_PROGRAM),,$(BUILD) -q --bin annulus-node)
	tests/checker/run.sh -node '$(or $(NODE_PROGRAM),$(CARGO_TARGET_DIR)/debug/annulus-node)' -minutes $(MINUTES) $(CHECKER_FLAGS)

.PHONY: linearizability-short
linearizability-short: ## Its shortest run: both controls, and each kind of fault
	$(MAKE) --no-print-directory linearizability MINUTES=0

# A release, by its commit.
COMMIT ?= 5a736ee

.PHONY: upgrade
upgrade: ## Change the nodes of a ring from a release to those of today and back, under load
	$(FAULT_TOOLS)
	$(BUILD) -q --bin annulus-node --bin annulus-faults
	released=$$(tests/released/build.sh '$(COMMIT)') && \
		'$(CARGO_TARGET_DIR)/debug/annulus-faults' upgrade --released "$$released"

.PHONY: keep-release
keep-release: ## Keep what a new release writes and offers, for tests that it stays usable: make keep-release COMMIT=5a736ee
	program=$$(tests/released/build.sh '$(COMMIT)') && export WRITE_RELEASED=1 && \
		RELEASE='$(COMMIT)' PROGRAM="$$program" $(TEST) -q --test processes record -- --ignored --nocapture && \
		$(TEST) -q --test processes interface:: && $(TEST) -q --bins the_command_line_accepts

.PHONY: life
life: ## The end-to-end test of a cluster's whole life
	tests/e2e.sh life

.PHONY: e2e
e2e: ## End-to-end tests on a real Kubernetes: all, or those whose names contain ONLY
	ONLY='$(ONLY)' tests/e2e.sh

.PHONY: cluster-check
cluster-check: ## The local Kubernetes does what the tests need of one
	tests/cluster/selftest.sh

.PHONY: compat
compat: ## Client libraries against a ring on loopback, or on a Kubernetes: make compat ONLY=python WHERE=kubernetes
	$(BUILD) --bin annulus-node
	ONLY='$(ONLY)' WHERE='$(WHERE)' tests/compat/run.sh

.PHONY: fuzz
fuzz: ## Damaged bytes to every decoder of what comes from clients, peers, disks and people: make fuzz MINUTES=60
	export FUZZ_SECONDS=$$(($(MINUTES) * 20)); $(FUZZ)

.PHONY: crds
crds: ## Write the CRDs of the chart, to which crds/ has links, from the operator's types
	$(BUILD) -q --bin annulus-operator
	"$(CARGO_TARGET_DIR)/debug/annulus-operator" crd | awk 'BEGIN { kind = "keyvalueclusters" } /^---$$/ { kind = "keyvalueusers"; next } \
		{ print > ("charts/annulus/files/" kind ".annulus.dev.yaml") }'

.PHONY: bench
bench: ## All figures of docs/performance.md, in one run of about an hour. Needs root
	$(BENCH_TOOLS)
	$(BUILD) --profile fast --bin annulus-node --bin annulus-bench
	bench/run.sh '$(CARGO_TARGET_DIR)/fast/annulus-bench'

# The load that is profiled, by its name in `make bench`: make profile LOAD="get ×16"
LOAD ?= put
empty :=

.PHONY: profile
profile: ## Where the processor time of three nodes goes under a load, as a flame graph
	$(BUILD) --profile fast --bin annulus-node --bin annulus-bench
	bench/profile.sh '$(CARGO_TARGET_DIR)/fast' 'docs/flamegraph-$(subst ×,,$(subst $(empty) $(empty),-,$(LOAD))).svg' '$(LOAD)'

.PHONY: bench-short
bench-short: ## The same for a moment each, with the programs that the tests use: that it works, not how fast
	$(BENCH_TOOLS)
	$(BUILD) --bin annulus-node --bin annulus-bench
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' compare --keys 5000 --seconds 0.5 --rounds 1 --strict
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' commands --keys 2000 --seconds 0.2 --rounds 1
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' queues --workers 20 --jobs 50 --consumers 200 --keys 2000 --rounds 1
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' transactions --nodes 3 --clients 16 --keys 2000 --script-keys 500 --seconds 0.5 --rounds 1
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' isolation --seconds 1 --rounds 1 --timeouts 2000 --strict
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' moves --keys 2000 --seconds 1
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' sessions --seconds 6 --expiry-seconds 2
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' large --keys 20000 --seconds 0.5 --rounds 1
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' large --keys 20000 --seconds 0.5 --scale

.PHONY: repair-figure
repair-figure: ## A million keys at three nodes, ten thousand of which differ: how soon and at what cost they are equal
	$(TEST) --profile fast --test nodes a_million_keys -- --ignored --nocapture

# Where a release goes: dist/VERSION unless set.
RELEASE ?=

.PHONY: release
release: ## Images, chart, programs, their components and checksums for this machine's architecture
	images/release.sh $(RELEASE)

.PHONY: release-check
release-check: ## A release, installed on a Kubernetes that has nothing else of this checkout
	tests/release.sh

.PHONY: down
down: ## Remove the local Kubernetes with everything in it
	tests/cluster/down.sh
