# Annulus. `make try` starts a local ring, `make demo` runs a demo on Kubernetes, `make test` runs the tests that need no root.
# `make try` must work with the Make 3.81 and Bash 3.2 of macOS.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

CACHE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/annulus
# The target directory is shared, so that another checkout starts with a warm cache.
export CARGO_TARGET_DIR ?= $(CACHE)/target

# Cargo resolves the features of shared crates from the selected packages. Always select the whole workspace, and then a binary
# or a test. Otherwise each command would recompile hundreds of crates.
BUILD := cargo build --workspace --locked
TEST := cargo test --workspace --locked
# The binaries that the process tests run. Cargo does not rebuild them for a test of another package.
PROGRAMS := --bin annulus-node --bin annulus-operator --bin kubectl-annulus
# Tells those tests that they need not build the binaries themselves.
export ANNULUS_PROGRAMS_BUILT := 1

# Using Clippy as the compiler lets lint and tests share one build. It skips some optimisations, so binaries for users and
# benchmarks are compiled by rustc.
TESTS := test test-system test-all ci check lint harnesses plant planted-check rustdoc unit unit-system unit-long documentation page reference sim sim-short soak planted faults faults-short faults-planted sick outage linearizability linearizability-short upgrade life e2e e2e-short e2e-hosts e2e-autoscaler demo-check compat compat-long compat-newest fuzz crds bench-short release-check provider archive versions upgrade-chart upgrade-chart-old arm64 keep-release
$(TESTS): export RUSTC_WORKSPACE_WRAPPER := $(CURDIR)/tests/runner/rustc.sh
# CI builds once, so it needs no incremental compilation. Fewer codegen units mean less work, but
# also less parallelism on more than two CPUs.
ifdef CI
$(TESTS): export CARGO_INCREMENTAL := 0
$(TESTS): export CARGO_PROFILE_DEV_CODEGEN_UNITS := 2
endif

# The wrapper's path keeps the artifacts of different checkouts apart. The following targets compile without it. Cargo relies on
# modification times, so they touch the sources if another checkout ran one of them last.
try demo test-all docs bench slow doctor profile repair-figure release push release-check arm64 macos-check dockerfile-check: own-artifacts
.PHONY: own-artifacts
own-artifacts:
	@mkdir -p '$(CARGO_TARGET_DIR)'
	@[ -z "$$(ls '$(CARGO_TARGET_DIR)')" ] || [ "$$(cat '$(CARGO_TARGET_DIR)/checkout' 2>/dev/null)" = '$(CURDIR)' ] || \
		find . \( -path ./target -o -path ./.git \) -prune -o -type f -exec touch {} +
	@echo '$(CURDIR)' >'$(CARGO_TARGET_DIR)/checkout'

# These crash hosts, which is not possible in kind.
ifndef CONTEXT
ci test-system test-all e2e e2e-short e2e-hosts e2e-autoscaler documentation: export ANNULUS_TARGET ?= local
endif

# Leave the cluster up after the demo: make demo KEEP=1
KEEP ?=
# Where the operator runs.
OPERATOR_NAMESPACE := annulus-system
# Filter for the end-to-end tests: make e2e ONLY=reverse
ONLY ?=
# Additional versions to test with.
KUBERNETES_OLDEST := 1.31.4
KUBERNETES_NEWEST := 1.37.3
HELM_3 := 3.15.1

.PHONY: help
help:
	@awk -F ':.*## ' '/^##@ / { print "\n" substr($$0, 5) } /^[a-z0-9-]+:.*## / { printf "  %-22s %s\n", $$1, $$2 }' Makefile

##@ Start here

.PHONY: try
try: ## Start a local three-node ring with sample data, and print commands to try
	tests/demo/try.sh

.PHONY: demo
demo: ## Scale a cluster 3 -> 5 -> 3 under load on a real Kubernetes, and count lost writes
	KEEP='$(KEEP)' tests/demo/demo.sh

.PHONY: down
down: ## Remove the local Kubernetes with everything in it
	tests/cluster/down.sh

.PHONY: check
check: format $(if $(CRATE),,lint unit) ## Format, lint and test one crate, or else all: make check CRATE=annulus-redis
ifdef CRATE
	tests/lint/clippy.sh --package $(CRATE) --all-targets $(if $(filter annulus-tests,$(CRATE)),--test e2e)
	$(if $(filter annulus-tests,$(CRATE)),$(BUILD) $(PROGRAMS))
	$(MAKE) --no-print-directory unit PACKAGES='--package $(CRATE) --all-targets'
endif

# Most tests wait more than they compute, so run at least four at a time, even on fewer CPUs.
unit check: export NEXTEST_TEST_THREADS ?= $(shell nproc | awk '{print ($$1 > 4 ? $$1 : 4)}')

PACKAGES := --workspace

.PHONY: unit
unit: ## Fast unit, property and process tests, or a selection: ONLY="--test processes dev::"
	$(if $(findstring processes,$(ONLY)),$(BUILD) $(PROGRAMS))
	tests/runner/nextest.sh $(PACKAGES) $(ONLY)

.PHONY: test
test: SEEDS := 10
test: ## Tests that need no root: format, Clippy, unit, property and process tests, and 10 simulations
	SEEDS=$(SEEDS) tests/runner/run.sh format lint +sim unit
	@echo 'Skipped: slow tests, tests that need root, and the comparison with Redis. Run them with make test-system.'

STATIC_CHECKS := harnesses scripts rustdoc planted-check dependencies workflow-check charts-check

.PHONY: test-system
test-system: ## Tests that need root and Go: large tests, real faults, linearizability, an upgrade, and Kubernetes
	tests/runner/run.sh $(STATIC_CHECKS) unit-system faults-short linearizability-short upgrade e2e-short demo-check

# The targets that CI omits, or runs only in a short form. `make test-all` gives the first kind the CPU time that the others leave.
CPU_BOUND := sim docs macos-check
# These run one at a time, because they saturate two CPUs, measure CPU time, or allow no request to time out. `cluster-check` inspects
# directories that all local clusters share.
EXCLUSIVE := unit-long planted faults faults-planted sick doctor outage linearizability arm64 compat e2e-hosts e2e-autoscaler \
	provider cluster-check
# These mostly wait, and run concurrently with the remaining end-to-end tests.
WAITING := versions upgrade-chart dockerfile-check release-check documentation page bench-short
E2E_QUARTERS := e2e-1 e2e-2 e2e-3 e2e-4

# With these variables, a part would test less, or something else.
SELECTORS := ONLY SEEDS SEED SCENARIO MINUTES FROM COMMIT WHERE NEWEST PACKAGES SICK_FLAGS CHECKER_FLAGS NODE_PROGRAM ANNULUS_NODE ARCHITECTURES \
	CONTEXT KEEP ANNULUS_RUN_DIR

# It has two local Kubernetes clusters of its own, which a killed run may have left.
REMOVE_CLUSTERS := for name in test-all test-all-concurrent; do ANNULUS_CLUSTER_NAME=$$name tests/cluster/down.sh; done

.PHONY: test-all
test-all: ## Everything except compat-long, compat-newest, soak and advisories. Takes hours, and resumes if you run it again on the same commit
	$(foreach name,$(SELECTORS),$(if $(filter-out file undefined,$(origin $(name))),$(error test-all runs whole parts, so unset $(name))))
	$(REMOVE_CLUSTERS)
	trap '$(REMOVE_CLUSTERS)' EXIT; ANNULUS_CLUSTER_NAME=test-all tests/runner/run.sh --resume try-check format lint \
		$(filter-out rustdoc planted-check,$(STATIC_CHECKS)) $(addprefix +,$(CPU_BOUND)) unit unit-system upgrade e2e-short $(EXCLUSIVE) \
		$(addprefix @,$(E2E_QUARTERS)) demo-check $(WAITING)

.PHONY: reference
reference: ## Regenerate docs/reference from the binaries, and the records of command properties and node arguments
	$(BUILD) -q $(PROGRAMS)
	WRITE_REFERENCE=1 $(TEST) -q --test processes reference::
	WRITE_REFERENCE=1 $(TEST) -q --lib execute::properties::
	WRITE_REFERENCE=1 $(TEST) -q --test operator node_arguments::

.PHONY: crds
crds: ## Generate the chart's CRDs, which crds/ links to, from the operator's types
	$(BUILD) -q --bin annulus-operator
	"$(CARGO_TARGET_DIR)/debug/annulus-operator" crd | awk 'BEGIN { kind = "keyvalueclusters" } /^---$$/ { kind = "keyvalueusers"; next } \
		{ print > ("charts/annulus/files/" kind ".annulus.dev.yaml") }'

BENCH_TOOLS := tests/setup/packages.sh redis-server=redis-server redis-cli=redis-tools etcd=etcd-server ss=iproute2

.PHONY: bench
bench: ## The tables of docs/performance.md and docs/sizing.md, with the release build, or other sections: ONLY=overload. Needs root
	$(BENCH_TOOLS)
	bench/run.sh $(ONLY)

# Output directory of a release. Default: dist/VERSION.
RELEASE ?=

.PHONY: release
release: ## Build images, chart, binaries, component lists and checksums for ARCHITECTURES="amd64 arm64"
	images/release.sh $(RELEASE)

##@ Static checks

.PHONY: format
format: ## Check formatting with rustfmt
	cargo fmt --all --check

.PHONY: lint
lint: ## Run Clippy
	tests/lint/clippy.sh

# These need root or Kubernetes, so their manifests keep them out of the build of `make test`.
HARNESSES := --test e2e --bin annulus-faults --bin annulus-bench --bin annulus-demo

.PHONY: harnesses
harnesses: ## Lint the end-to-end tests, the fault injector, the benchmarks and the demo, and run their unit tests
	tests/lint/clippy.sh --workspace $(HARNESSES)
	tests/runner/nextest.sh --workspace $(HARNESSES)

# Libraries only, because they are already compiled: `cargo doc` also covers binaries, but would check every dependency again.
.PHONY: rustdoc
rustdoc: ## Check the libraries for rustdoc warnings
	RUSTDOC='$(CURDIR)/tests/lint/rustdoc.sh' $(TEST) --quiet --doc --no-fail-fast

.PHONY: docs
docs: ## Check the binaries for rustdoc warnings too
	RUSTDOCFLAGS='-D warnings -A rustdoc::private-intra-doc-links' cargo doc --workspace --no-deps --locked -q

.PHONY: scripts
scripts: ## Run shellcheck, ruff, tsc, gofmt, go vet and the Go unit tests
	tests/lint/scripts.sh

.PHONY: planted-check
planted-check: plant ## Check that the code compiles with the planted bugs
	$(PLANTED) cargo check --workspace --locked -q --bin annulus-node

DENY = "$$(tests/setup/conda.sh cargo-deny 0.19.0)/cargo-deny" --locked check

.PHONY: dependencies
dependencies: ## Check the licenses and sources of all dependencies, and that none is banned
	$(DENY) bans licenses sources

.PHONY: advisories
advisories: ## Check all dependencies for security advisories. Downloads the RustSec database
	$(DENY) advisories

.PHONY: charts-check
charts-check: ## Lint the chart and test its alerts, with Helm 3 and 4
	tests/cluster/tools.sh
	helm_3=$$(tests/setup/conda.sh kubernetes-helm $(HELM_3)); \
	for directory in "$$helm_3" '$(CACHE)/kubernetes-1.34.4'; do \
		"$$directory/helm" lint --strict charts/annulus; \
		PATH="$$directory:$$PATH" tests/lint/chart.sh; \
	done

.PHONY: workflow-check
workflow-check: ## Lint the GitHub workflows
	"$$(tests/setup/conda.sh actionlint 1.7.12)/actionlint"

##@ Simulation and fuzzing

# The number of seeds for `make sim`, or a single seed to run verbosely: make sim SEED=37
SEEDS ?= 500
SEED ?=
# A scripted scenario to run with that seed: make sim SEED=1 SCENARIO=stale-replica
SCENARIO ?=
MINUTES ?= 10

.PHONY: sim
sim: ## Deterministic simulation of whole nodes: SEEDS=500, or replay one seed with SEED=37
	$(BUILD) -q --bin annulus-sim
	"$(CARGO_TARGET_DIR)/debug/annulus-sim" $(if $(SEED),one --verbose --seed $(SEED) $(if $(SCENARIO),--scenario $(SCENARIO)),run --seeds $(SEEDS))

.PHONY: sim-short
sim-short: ## Simulate the first 50 seeds
	$(MAKE) --no-print-directory sim SEEDS=50

.PHONY: fuzz
fuzz: ## Fuzz every decoder of input from clients, peers, disks and administrators: make fuzz MINUTES=60
	export FUZZ_SECONDS=$$(($(MINUTES) * 20)); $(FUZZ)

FAULT_TOOLS := tests/setup/packages.sh strace=strace xfs_io=xfsprogs mkfs.xfs=xfsprogs iptables=iptables ip=iproute2 faketime=faketime

# The fuzz tests, which `make unit` runs for a second each. Selected by package or, for unit tests, by name.
FUZZ := $(TEST) --test algorithms --test operator -- --nocapture --test-threads=16 fuzz:: && \
	$(TEST) --lib -- --nocapture --test-threads=16 survive any_stream any_split any_journal

# The first seed of `make soak`. The default differs in each run, and a failure prints its seed.
FIRST_SEED ?= $(shell date +%s)

.PHONY: soak
soak: ## Fuzz all decoders for a fifth of MINUTES, then simulate new seeds for MINUTES: MINUTES=10
	$(BUILD) -q --bin annulus-sim
	export FUZZ_SECONDS=$$(($(MINUTES) * 4)); $(FUZZ)
	"$(CARGO_TARGET_DIR)/debug/annulus-sim" soak --minutes $(MINUTES) --first $(FIRST_SEED)

# Runs a command in the copy that has the planted bugs. Its own wrapper keeps its artifacts apart, and it shares the dependencies.
PLANTED_DIR = $(abspath $(CARGO_TARGET_DIR))/planted
PLANTED = cd '$(PLANTED_DIR)/source' && CARGO_BUILD_BUILD_DIR='$(abspath $(CARGO_TARGET_DIR))' CARGO_TARGET_DIR='$(PLANTED_DIR)' \
	RUSTC_WORKSPACE_WRAPPER='$(PLANTED_DIR)/source/tests/runner/rustc.sh'

.PHONY: plant
plant:
	$(BUILD) -q --bin annulus-sim
	'$(CARGO_TARGET_DIR)/debug/annulus-sim' plant '$(PLANTED_DIR)/source'

.PHONY: planted
planted: plant ## Inject known bugs one at a time, and report which checker finds each after how many seeds
	$(PLANTED) tests/sim/planted.sh
	$(PLANTED) $(BUILD) -q --bin annulus-sim
	'$(CARGO_TARGET_DIR)/debug/annulus-sim' digests --seeds 16 >'$(PLANTED_DIR)/digests'
	'$(PLANTED_DIR)/debug/annulus-sim' digests --seeds 16 | diff '$(PLANTED_DIR)/digests' -
	'$(PLANTED_DIR)/debug/annulus-sim' planted

##@ Real nodes on this machine

.PHONY: unit-system unit-long
unit-system: ## Tests that are slow, or need root or redis-server (which this installs). Takes ONLY
unit-long: ## The slowest tests of backups, standbys, migrations, caches and full disks. Takes ONLY
unit-system unit-long:
	tests/setup/packages.sh redis-server=redis-server age=age strace=strace script=bsdutils openssl=openssl faketime=faketime
	$(BUILD) -q $(PROGRAMS)
	names=$$(tests/runner/ignored.sh $@ | paste -sd '|'); \
		tests/runner/nextest.sh --workspace --run-ignored only --filterset "test(/(^|::)($$names)$$/)" $(ONLY)

.PHONY: faults
faults: ## Inject disk and network faults into real nodes under load: make faults ONLY="kill pause"
	$(FAULT_TOOLS)
	$(BUILD) -q --bin annulus-node --bin annulus-faults
	'$(CARGO_TARGET_DIR)/debug/annulus-faults' $(ONLY)

.PHONY: faults-short
faults-short: ## The most important fault scenarios
	$(FAULT_TOOLS)
	$(BUILD) -q --bin annulus-node --bin annulus-faults
	'$(CARGO_TARGET_DIR)/debug/annulus-faults' --short

.PHONY: faults-planted
faults-planted: plant ## Check that power loss, hangs and rollbacks expose the data loss of nodes with injected bugs
	$(FAULT_TOOLS)
	$(BUILD) -q --bin annulus-faults
	$(PLANTED) $(BUILD) -q --bin annulus-node
	'$(CARGO_TARGET_DIR)/debug/annulus-faults' power-loss-all --planted ack-before-sync \
		--node '$(CARGO_TARGET_DIR)/planted/debug/annulus-node'
	'$(CARGO_TARGET_DIR)/debug/annulus-faults' hang --planted forwarded-timestamp-ignored \
		--node '$(CARGO_TARGET_DIR)/planted/debug/annulus-node'
	'$(CARGO_TARGET_DIR)/debug/annulus-faults' dots-rolled-back --planted dot-reuse-after-volume-loss \
		--node '$(CARGO_TARGET_DIR)/planted/debug/annulus-node'

# Flags for `make sick`: see tests/faults/README.md.
SICK_FLAGS ?= --jobs 3

.PHONY: sick
sick: ## Measure the harm of nodes with a faulty network, disk, CPU or clock: ONLY="sync-hangs stutter/5"
	$(FAULT_TOOLS) cc=gcc
	$(BUILD) -q --bin annulus-node --bin annulus-faults
	'$(CARGO_TARGET_DIR)/debug/annulus-faults' sick $(SICK_FLAGS) $(ONLY)

# Flags for `make slow`: see tests/faults/README.md.
SLOW_FLAGS ?=

.PHONY: slow
slow: ## Measure how a slightly slow node or link delays the other nodes' clients, with the release build: ONLY="throttle 3/sidecar"
	$(FAULT_TOOLS) cc=gcc
	$(BUILD) -q --release --bin annulus-node --bin annulus-faults
	'$(CARGO_TARGET_DIR)/release/annulus-faults' slow $(SLOW_FLAGS) $(ONLY)

# Flags for `make doctor`: see tests/faults/README.md.
DOCTOR_FLAGS ?=

.PHONY: doctor
doctor: ## Check that LATENCY DOCTOR names the cause of each incident, with the release build: ONLY="throttle large-value"
	$(FAULT_TOOLS) cc=gcc
	$(BUILD) -q --release --bin annulus-node --bin annulus-faults
	'$(CARGO_TARGET_DIR)/release/annulus-faults' doctor $(DOCTOR_FLAGS) $(ONLY)

# With four rings at once, two CPUs sustain only half the rate of writes. `unit-system` and `unit-long` have short outages of the other two.
.PHONY: outage
outage: ## Keep a node down under load, in a cache of five nodes and a session store of three: MINUTES=20. ONLY=cache runs both sizes
	$(BUILD) -q --bin annulus-node
	names=$(if $(ONLY),full_disk::outage::$(ONLY),$$(tests/runner/ignored.sh $@)); \
		OUTAGE_MINUTES=$(MINUTES) tests/runner/nextest.sh --workspace --profile outage --run-ignored only --test processes $$names

# A node binary to check instead of this checkout's, and flags for the checker: see tests/checker/README.md.
NODE_PROGRAM ?=
CHECKER_FLAGS ?=

.PHONY: linearizability
linearizability: ## Check histories of five real nodes under faults with Porcupine: MINUTES=10
	$(if $(NODE_PROGRAM),,$(BUILD) -q --bin annulus-node)
	tests/checker/run.sh -node '$(or $(NODE_PROGRAM),$(CARGO_TARGET_DIR)/debug/annulus-node)' -minutes $(MINUTES) $(CHECKER_FLAGS)

.PHONY: linearizability-short
linearizability-short: ## The shortest linearizability run: both controls, and each kind of fault
	$(MAKE) --no-print-directory linearizability MINUTES=0

.PHONY: compat
compat: ## Client libraries against a ring on loopback, or on a Kubernetes: make compat ONLY=python WHERE=kubernetes
	$(BUILD) --bin annulus-node
	ONLY='$(ONLY)' WHERE='$(WHERE)' tests/compat/run.sh

.PHONY: compat-long
compat-long: ## The test suites of Redis and of its client libraries, which take hours
	$(MAKE) --no-print-directory compat ONLY=long

.PHONY: compat-newest
compat-newest: ## Like compat, but with the newest application libraries instead of the pinned ones
	$(MAKE) --no-print-directory compat NEWEST=1

.PHONY: page
page: ## Test the ring page in a real browser: idle, while data moves, and with nodes down
	$(BUILD) -q --bin annulus-node
	tests/page/run.sh

##@ Kubernetes

.PHONY: e2e
e2e: ## End-to-end tests on a real Kubernetes: all, or those whose names contain ONLY
	names=$$(tests/runner/ignored.sh e2e e2e-short e2e-hosts e2e-autoscaler); tests/e2e/run.sh $(or $(ONLY),$$names)

.PHONY: $(E2E_QUARTERS)
$(E2E_QUARTERS): e2e-%:
	names=$$(tests/runner/ignored.sh e2e | LC_ALL=C sort | sed -n '$*~$(words $(E2E_QUARTERS))p' | xargs); \
		$(MAKE) --no-print-directory e2e ONLY="$$names"

.PHONY: e2e-short e2e-hosts e2e-autoscaler
e2e-short: ## The most important end-to-end tests: the operator with an API server, scaling, the sidecar and a host crash
e2e-hosts: ## Crash and drain each host, and destroy its volumes, while no request may fail. Needs an idle machine
e2e-autoscaler: ## Check that the autoscaler follows a step in the load. Needs an idle machine
e2e-short e2e-hosts e2e-autoscaler:
	tests/e2e/run.sh $$(tests/runner/ignored.sh $@)

.PHONY: life
life: ## End-to-end test of a cluster's whole lifecycle
	NODES=1 tests/e2e/run.sh admission:: life::

.PHONY: provider
provider: ## Replace every host of clusters with local volumes under load, as managed Kubernetes does
	ANNULUS_TARGET=local NODES=4 tests/e2e/run.sh $(or $(ONLY),provider::)

.PHONY: archive
archive: ## Restore to a point in time and fail over, on Kubernetes with an S3 server: ARCHIVE_FIELDS=1000000, FOLLOW_ROUNDS=2
	ANNULUS_TARGET=local NODES=1 tests/e2e/run.sh archive::

# The oldest Kubernetes cannot inject the sidecar.
.PHONY: versions
versions: ## The lifecycle and sidecar tests on the oldest supported Kubernetes with Helm 3, and on the newest
	ANNULUS_TARGET=local KUBERNETES=$(KUBERNETES_OLDEST) HELM=$(HELM_3) NODES=1 tests/e2e/run.sh admission:: life:: sidecar_from_the_manual
	ANNULUS_TARGET=local KUBERNETES=$(KUBERNETES_NEWEST) NODES=1 tests/e2e/run.sh admission:: life:: sidecar::

.PHONY: cluster-check
cluster-check: ## Check that the local Kubernetes has the features that the tests need
	tests/cluster/selftest.sh

##@ Commands of the manual

.PHONY: try-check
try-check: ## Run `make try` with the commands of the README and the quick start
	tests/manual/try-check.sh

.PHONY: demo-check
demo-check: ## Run the demo with the binaries of the tests
	tests/demo/demo.sh

.PHONY: documentation
documentation: ## Run the commands in the documentation verbatim, on a real Kubernetes: ONLY="quick-start scale"
	tests/manual/documentation.sh $(ONLY)

.PHONY: dockerfile-check
dockerfile-check: ## Build the Dockerfile, run a ring in a container, and run the lifecycle test with the images
	tests/packaging/dockerfile.sh

##@ Releases and platforms

# The previous release.
FROM ?= 0.11.0
# The commit to record as a release, or to upgrade from instead.
COMMIT ?=

.PHONY: upgrade
upgrade: ## Upgrade a ring from the previous release to the current code and roll it back, under load
	$(FAULT_TOOLS)
	$(BUILD) -q --bin annulus-node --bin annulus-faults
	released=$$(tests/released/build.sh '$(or $(COMMIT),$(FROM))') && \
		'$(CARGO_TARGET_DIR)/debug/annulus-faults' upgrade --released "$$released"

.PHONY: upgrade-chart upgrade-chart-old
upgrade-chart: ## Upgrade the previous release with Helm under load, roll back and upgrade again. Then run upgrade-chart-old
	RELEASED='$(or $(COMMIT),$(FROM))' NODES=1 tests/e2e/run.sh $$(tests/runner/ignored.sh $@)
	$(MAKE) --no-print-directory upgrade-chart-old

upgrade-chart-old: ## Upgrade version 0.6.0 with Helm under load: its cluster is held, and then upgraded by hibernation
	RELEASED=0.6.0 NODES=1 tests/e2e/run.sh $$(tests/runner/ignored.sh $@)

.PHONY: arm64
arm64: ## Test an arm64 node under emulation: in a ring of x86-64 nodes, and on the data of each release
	tests/packaging/arm64.sh

.PHONY: macos-check
macos-check: ## Check that the node and the kubectl plugin compile for macOS
	tests/packaging/macos.sh

.PHONY: release-check
release-check: ## Push a release to a registry, and install it on a Kubernetes that has nothing else from this checkout
	tests/packaging/release.sh

.PHONY: push
push: ## Build a release and push its images: make push REGISTRY=registry.example.com/team
	$(if $(REGISTRY),,$(error set REGISTRY, as in make push REGISTRY=registry.example.com/team))
	tests/setup/packages.sh skopeo=skopeo
	images/release.sh $(RELEASE)
	images/push.sh '$(REGISTRY)' $(RELEASE)

.PHONY: keep-release
keep-release: ## Record a new release's data and interfaces for compatibility tests: make keep-release COMMIT=ID
	$(BUILD) -q $(PROGRAMS)
	program=$$(tests/released/build.sh '$(COMMIT)') && names=$$(tests/runner/ignored.sh $@) && export WRITE_RELEASED=1 && \
		RELEASE='$(COMMIT)' PROGRAM="$$program" $(TEST) -q --test processes -- $$names --ignored --nocapture && \
		$(TEST) -q --test processes interface:: && $(TEST) -q --bins command_line_is_compatible

##@ Measurements

.PHONY: bench-short
bench-short: ## Smoke-test the benchmarks with the debug binaries; does not measure performance
	$(BENCH_TOOLS)
	$(BUILD) --bin annulus-node --bin annulus-bench
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' compare --keys 5000 --seconds 0.5 --rounds 1 --strict
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' commands --keys 2000 --seconds 0.2 --rounds 1
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' growth --nodes 3,4 --clients 24 --cpu-percent 25 --keys 2000 --seconds 0.5 --rounds 1
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' ycsb "$$(bench/ycsb/install.sh)" --sync group --records 200 --warm-up-seconds 0 --seconds 0.5 --rounds 1
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' archive --clients 4 --keys 500 --interval 0.5 --intervals 2 --rounds 1 --megabytes 1 --worker-megabytes 2
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' sizing --nodes 3 --count 500 --rounds 1
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' trips --rounds 1
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' queues --workers 20 --jobs 50 --consumers 200 --keys 2000 --rounds 1
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' transactions --nodes 3 --clients 16 --keys 2000 --script-keys 500 --seconds 0.5 --rounds 1
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' pipelines --clients 8 --keys 2000 --seconds 0.2 --rounds 1
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' isolation --seconds 1 --rounds 1 --timeouts 2000 --strict
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' moves --keys 2000 --seconds 1
	for scenario in saturated spreading overload cost; do \
		'$(CARGO_TARGET_DIR)/debug/annulus-bench' demand $$scenario --nodes 4 --keys 2000 --seconds 1 --rounds 1; \
	done
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' sessions --seconds 6 --expiry-seconds 2
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' expiry --keys 2000 --expiry-seconds 7 --rounds 1
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' eviction --volume-megabytes 400 --value-bytes 20000 --rounds 1
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' large --keys 20000 --seconds 0.5 --rounds 1
	'$(CARGO_TARGET_DIR)/debug/annulus-bench' large --keys 20000 --seconds 0.5 --scale

# The workload to profile, by its name in `annulus-bench compare`: make profile LOAD="get ×16"
LOAD ?= put
empty :=

.PHONY: profile
profile: ## CPU flame graph of three nodes under load
	$(BUILD) --profile fast --bin annulus-node --bin annulus-bench
	bench/profile.sh '$(CARGO_TARGET_DIR)/fast' 'docs/flamegraph-$(subst ×,,$(subst $(empty) $(empty),-,$(LOAD))).svg' '$(LOAD)'

.PHONY: repair-figure
repair-figure: ## Measure the time and cost of repairing 10,000 of a million keys on three nodes
	$(TEST) --profile fast --test nodes a_million_keys -- --ignored --nocapture

##@ CI

.PHONY: ci
ci: ## The CI suite: try-check, test and test-system, with 50 simulations
	.ci/run

.PHONY: nightly-targets
nightly-targets:
	@echo $(CPU_BOUND) $(EXCLUSIVE) $(WAITING) $(E2E_QUARTERS) compat-long compat-newest soak advisories
