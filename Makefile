# `make help` lists the targets.

# The dev profile is used for the build, the tests and the checks, so that RocksDB is compiled once.
# PROFILE=release and PROFILE=pgo apply to run, cluster, build, bench, scale and abuse. PROFILE=pgo
# first builds and runs the program to create a profile for profile-guided optimization (PGO).
PROFILE ?= dev
PROFILE_DIR := $(if $(filter dev test,$(PROFILE)),debug,$(PROFILE))
TARGET_DIR := $(if $(CARGO_TARGET_DIR),$(CARGO_TARGET_DIR),target)
BINARY := $(TARGET_DIR)/$(PROFILE_DIR)/metastore
PROOF := $(TARGET_DIR)/$(PROFILE_DIR)/metastore-proof
COMPARE := $(TARGET_DIR)/$(PROFILE_DIR)/metastore-compare
FUZZ := $(TARGET_DIR)/$(PROFILE_DIR)/metastore-fuzz
SEEDS ?= 500
DEPTH ?= 3
WALKS ?= 100000
MINUTES ?= $(if $(filter scale,$(MAKECMDGOALS)),30,1)
SIZE ?= 30GB
CUTS ?= 10
ROUNDS ?= 20
RESTORES ?= 100
UPGRADES ?= 3
DRAWS ?= 300
INPUTS ?= 100000
RUNS ?= 3
NODES ?= 1
CLIENTS := $(abspath $(TARGET_DIR))/clients
# Directory in which `make upgrade` keeps the version to upgrade from.
PREVIOUS_DIR := $(abspath $(TARGET_DIR))/previous
# The etcd to compare with: the one on the PATH, or a release to build that ETCD names.
ETCD_PROGRAM = $(if $(ETCD),$$(scripts/etcd.sh "$(abspath $(TARGET_DIR))/etcd" $(ETCD)),etcd)
# Directory in which `make fuzz GUIDED=1` builds, and keeps its corpus and failures.
GUIDED_DIR := $(abspath $(TARGET_DIR))/guided
export PROFILE_DIR
# The PGO profile, if PROFILE=pgo.
LEARNED := $(if $(filter pgo,$(PROFILE)),$(abspath $(TARGET_DIR))/learned.profdata)
# Code that has changed since the profile was created is optimized as usual, without a warning for
# each function.
USE_LEARNED = -Cprofile-use=$(LEARNED) -Cllvm-args=-no-pgo-warn-mismatch

# ccache is searched when a recipe runs, since `deps` may just have installed it. A compiler that
# the caller has chosen is kept. Without ccache neither variable is set, so that a plain `cargo
# build` shares its output with `make`.
unset_by_caller = $(filter default undefined,$(origin $(1)))
with_ccache = $(if $(shell command -v ccache),env \
	$(if $(call unset_by_caller,CC),CC="ccache cc") \
	$(if $(call unset_by_caller,CXX),CXX="ccache c++"))
# Development builds link a prebuilt RocksDB, if `deps` could install one. A caller who sets one of
# these variables keeps them.
prebuilt = $(if $(and $(filter dev test,$(PROFILE)),$(call unset_by_caller,ROCKSDB_LIB_DIR),$(call \
	unset_by_caller,RUSTFLAGS)),$(shell scripts/rocksdb.sh print))
CARGO = $(with_ccache) $(if $(prebuilt),env $(prebuilt)) cargo

# macOS, untested: it needs F_FULLFSYNC for a durable fsync, and on Apple Silicon a separate protoc
# 3 for raft's messages.
ifeq ($(shell uname -s),Darwin)
export CXXFLAGS += -DHAVE_FULLFSYNC
ifeq ($(shell uname -m),arm64)
export PROTOC ?= /opt/homebrew/opt/protobuf@21/bin/protoc
endif
endif

.PHONY: help run cluster build release test suites clients statements corners kubernetes manifests products migrate verify lint audit fix sim lifecycle mutants bench scale chaos powercut backup diskfaults upgrade fixtures abuse fuzz clean deps

help: ## list all targets
	@grep -E '^[a-z]+:.*##' Makefile | sed 's/:.*## /	/' | expand -t 10

run: build ## build and run one node with default options (options: ARGS="...")
	exec "$(BINARY)" $(ARGS)

cluster: build ## build and run a playground of three nodes, with its data in data/cluster
	exec "$(BINARY)" playground --members 3 --data-dir data/cluster

# Builds one of the tests too, so that the dependencies have the same features as for all tests.
# Otherwise cargo would build RocksDB once for each set of features. If it is prebuilt, `run` and
# `cluster` build nothing but the server, without optimisation.
PARTS = --workspace --bins --test tidy
QUICK = --package metastore --bin metastore --config .cargo/quick.toml
run cluster: PARTS = $(if $(prebuilt),$(QUICK),--workspace --bins --test tidy)
build: deps $(LEARNED) ## build the program (PROFILE=release for an optimised one, PROFILE=pgo for the fastest)
	$(if $(LEARNED),RUSTFLAGS="$(RUSTFLAGS) $(USE_LEARNED)") $(CARGO) build --profile $(PROFILE) $(PARTS)

release: ## build the archive, the .deb and the image's root in target/dist (needs micromamba or conda)
	@scripts/release/clean-tree.sh
	@scripts/deps.sh release
	program=$$(scripts/release/program.sh "$(TARGET_DIR)/portable") && \
	scripts/release/package.sh "$$program" "$(TARGET_DIR)/dist"

%/learned.profdata: | deps
	$(with_ccache) scripts/pgo.sh "$@"

test: suites ## run all tests; those with third-party clients need `make clients` first
	$(MAKE) --no-print-directory mutants

suites: deps ## run all tests except the seeded bugs (SKIP_TESTS="name ..." leaves some out)
	METASTORE_TEST_CLIENTS="$(CLIENTS)" METASTORE_PREVIOUS="$(wildcard $(PREVIOUS_DIR)/metastore)" \
		$(CARGO) test --workspace --no-fail-fast -- $(addprefix --skip=,$(SKIP_TESTS))

clients: ## install the third-party clients that tests use (etcdctl, Python, Node, Chromium)
	@scripts/deps.sh clients
	tests/clients/install.sh "$(CLIENTS)"

statements: deps ## run the etcd conformance tests against etcd itself (ETCD=3.7.4 or ETCD=latest builds one)
	@$(if $(ETCD),,command -v etcd >/dev/null || { echo "etcd is not there: run \`make clients\`, or install it"; exit 1; })
	etcd=$(ETCD_PROGRAM) && ETCD_PROGRAM=$$etcd $(CARGO) test --test program etcd_conformance::

corners: deps ## start etcd 3.7 and metastore with DRAWS=n sets of odd settings (needs Go; SEED=x; RECORD=1)
	etcd=$$(scripts/etcd.sh "$(abspath $(TARGET_DIR))/etcd" $(or $(ETCD),3.7.5)) && \
	ETCD_PROGRAM=$$etcd DRAWS=$(DRAWS) SEED=$(or $(SEED),1) $(if $(RECORD),RECORD=1) \
		$(CARGO) test --workspace --test program corners::what_starts_etcd -- --ignored --nocapture

kubernetes: build ## run Kubernetes' own storage tests, each against NODES=n members (needs Go)
	METASTORE_MEMBERS=$(NODES) scripts/kubernetes.sh "$(abspath $(BINARY))" "$(abspath $(TARGET_DIR))/kubernetes"

manifests: build ## check the Helm chart and the manifests, and run their pods as processes (needs root)
	@scripts/deps.sh proof
	scripts/manifests.sh "$(BINARY)"

products: build ## run Kubernetes' API server, Patroni and kubeadm's pod on metastore (needs micromamba or conda)
	tests/products/apiserver.sh "$(abspath $(BINARY))" "$(abspath $(TARGET_DIR))/products"
	tests/products/patroni.sh "$(abspath $(BINARY))" "$(abspath $(TARGET_DIR))/products"
	tests/products/kubeadm.sh "$(abspath $(BINARY))" "$(abspath $(TARGET_DIR))/products"

migrate: build ## move from a live etcd under Kubernetes' API server, Patroni and a lock, and back (ETCD=3.7.5 builds one)
	etcd=$(ETCD_PROGRAM) && for test in kubernetes patroni; do \
		tests/products/move_$$test.sh "$(abspath $(BINARY))" "$(abspath $(TARGET_DIR))/products" \
			"$$etcd" || exit; done && \
	ETCD_PROGRAM=$$etcd $(CARGO) test --workspace --test program standby::etcd

verify: deps ## check formatting, lints and documentation
	@scripts/deps.sh lint
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets --features metastore-fuzz/guided,mutants -- -D warnings
	$(CARGO) clippy $(PARTS) --features metastore-fuzz/guided -- -D warnings
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --no-deps --workspace --lib --examples

lint: ## lint shell, JavaScript and Python files, except those in scripts/lint/exempt.txt
	@scripts/lint/run.sh

audit: ## check the dependencies against the RustSec advisories (needs the network)
	@command -v cargo-deny >/dev/null || cargo install --locked cargo-deny
	cargo deny --locked --workspace check advisories

fix: deps ## format, and apply clippy's automatic fixes
	@scripts/deps.sh lint
	$(CARGO) clippy --fix --workspace --allow-dirty --allow-staged --all-targets
	$(CARGO) fmt --all

sim: deps ## simulate SEEDS=n clusters, or only the one with SEED=x
	SIM_SEEDS=$(SEEDS) $(if $(SEED),SIM_SEED=$(SEED)) $(CARGO) test --test sim -- --nocapture

lifecycle: deps ## explore the life of members: every order of DEPTH=n actions, and WALKS=n random walks
	LIFECYCLE_DEPTH=$(DEPTH) LIFECYCLE_WALKS=$(WALKS) $(CARGO) test --test lifecycle -- --nocapture

mutants: deps ## mutation testing: check that the tests find each seeded bug (MUTANTS=Name,... for some)
	$(CARGO) test --features mutants --example mutants $(ARGS) -- \
		the_tests_find_every_mutant --exact --nocapture

# Jobs that run real processes are in a separate program, metastore-proof.
chaos: build ## kill, pause, wipe, damage and partition members under load for MINUTES=m (SEED=x repeats a schedule)
	@scripts/deps.sh proof
	"$(PROOF)" chaos --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

powercut: build ## cut the power of members' disks under load, CUTS=n times (needs root; SEED=x)
	@scripts/deps.sh proof
	"$(PROOF)" powercut --cuts $(CUTS) $(if $(SEED),--seed $(SEED))

backup: build clients ## restore RESTORES=n random moments from S3, after faults of members and store (needs root; SEED=x)
	@scripts/deps.sh proof
	"$(PROOF)" backup --restores $(RESTORES) --weed "$(CLIENTS)/seaweedfs/bin/weed" $(if $(SEED),--seed $(SEED))

diskfaults: build ## inject disk faults: full, failing and slow disks, flipped bits; ROUNDS=n (SEED=x)
	"$(PROOF)" diskfaults --rounds $(ROUNDS) $(if $(SEED),--seed $(SEED))

upgrade: build ## upgrade UPGRADES=n clusters under load (PREVIOUS=revision; SEED=x)
	previous=$$($(with_ccache) scripts/previous.sh "$(PREVIOUS_DIR)" $(PREVIOUS)) && \
	"$(PROOF)" upgrade --previous "$$previous" --rounds $(UPGRADES) $(if $(SEED),--seed $(SEED))

fixtures: deps ## write sample data in the current formats, which later versions must read
	$(CARGO) test --test formats write_fixtures -- --ignored --exact

abuse: build ## overload members with abusive clients for MINUTES=m (TIMING=1 also checks latency; ARGS="--memory-mib 256")
	"$(PROOF)" abuse --minutes $(MINUTES) $(if $(TIMING),--timing) $(ARGS)

fuzz: $(if $(GUIDED),deps,build) ## fuzz all decoders and APIs with INPUTS=n each (TARGETS="frames http"; SEED=x; GUIDED=1: coverage-guided)
ifdef GUIDED
	@scripts/deps.sh guided
	$(with_ccache) scripts/guided.sh "$(GUIDED_DIR)" $(INPUTS) $(or $(SEED),1) \
		$(or $(TARGETS),frames messages commands records logs transfers backups http gateway grpc wire handshake credentials)
else
	"$(FUZZ)" --inputs $(INPUTS) $(foreach target,$(TARGETS),--target $(target)) \
		$(if $(SEED),--seed $(SEED))
endif

bench: build ## compare three nodes with three of etcd, RUNS=n times each (use PROFILE=release; ETCD=latest; ONLY=row; SIZES=1, or TLS=1 USERS=1)
	etcd=$(ETCD_PROGRAM) && exec "$(COMPARE)" --metastore "$(BINARY)" --etcd "$$etcd" --rounds $(RUNS) \
		$(if $(ONLY),--only "$(ONLY)") $(if $(SIZES),--sizes) $(if $(TLS),--tls) $(if $(USERS),--users) $(ARGS)

scale: build ## hold SIZE=30GB of Kubernetes' data under load for a warm-up and MINUTES=30, beside etcd (use PROFILE=release; ETCD=latest)
	etcd=$(ETCD_PROGRAM) && exec "$(COMPARE)" --metastore "$(BINARY)" --etcd "$$etcd" --scale \
		--size "$(SIZE)" --minutes $(MINUTES) $(ARGS)

clean: ## remove build output, except RocksDB's objects; keeps all data
	rm -f "$(TARGET_DIR)/learned.profdata"
	$(CARGO) clean -p metastore -p metastore-bench -p metastore-proto -p metastore-proof -p metastore-fuzz \
		-p metastore-harness -p metastore-client -p metastore-core -p metastore-ctl -p metastore-x509

deps: # install missing build dependencies; announce the long first build
	@scripts/deps.sh
	$(if $(filter dev test,$(PROFILE)),@scripts/rocksdb.sh install)
	@$(if $(filter dev test,$(PROFILE)),[ -n "$$(scripts/rocksdb.sh print)" ] ||) \
		ls "$(TARGET_DIR)/$(PROFILE_DIR)"/build/librocksdb-sys/*/out/librocksdb.a >/dev/null 2>&1 || \
		echo "First build: RocksDB compiles for about 16 minutes on two cores, once. For development" \
			"builds, install micromamba, conda or pixi to get it prebuilt."
