# Builds, tests and runs Maxwell. Each target installs its own prerequisites.
#   make run    run an example fleet     make test   run the default tests
#   make lint   run lints, check types   make docs   build the HTML documentation
#   make dist   build packages in dist/  make help   list all targets

ifneq ($(shell uname -s),Linux)
$(error Maxwell runs only on Linux. Use a Linux VM or WSL 2, or a key from `maxwell grant env` on a remote node; see docs/getting-started.md)
endif

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
MAKEFLAGS += --no-builtin-rules

VENV := .venv
BIN := $(VENV)/bin
PY := $(BIN)/python
STAMPS := $(VENV)/stamps
FIRST_FLEET := examples/first-run.toml
FULL_FLEET := examples/fleet.toml
FLEET ?= $(FIRST_FLEET)
RUN_ARGS ?=

# Clones share Cargo's target directory. Maxwell's own caches are inside the clone.
export CARGO_TARGET_DIR ?= $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/maxwell/target
export MAXWELL_CACHE_DIR ?= $(CURDIR)/.cache/maxwell
# Ruff would otherwise leave a cache in each package that has its own settings.
export RUFF_CACHE_DIR := $(CURDIR)/.ruff_cache
export PIP_DISABLE_PIP_VERSION_CHECK := 1
export PIP_NO_INPUT := 1
# tools/build_backend.py calls maturin.
export MATURIN_NO_MISSING_BUILD_BACKEND_WARNING := 1
export PYTHONHASHSEED ?= 0
export PROPTEST_RNG_SEED ?= 0
export RUST_BACKTRACE ?= 1
unexport PYTHONPATH PYTHONHOME
# Without a bytecode cache, every pytest worker recompiles all test modules.
unexport PYTHONDONTWRITEBYTECODE

# The first interpreter that is Python 3.14 or later. Set PYTHON to try another one first.
# Links are resolved, because tests that switch to another user cannot follow one through /root.
IS_SUPPORTED_PYTHON := -c 'import sys; sys.exit(sys.version_info < (3, 14))'
HOST_PYTHON := $(realpath $(shell for p in $(PYTHON) python3.14 python3; do \
	"$$p" $(IS_SUPPORTED_PYTHON) 2>/dev/null && { "$$p" -c 'import sys; print(sys.executable)'; break; }; done))

RUST_SOURCES := $(shell find $(filter-out crates/verifier,$(wildcard crates/*)) -name '*.rs' -o -name Cargo.toml 2>/dev/null) \
	$(wildcard Cargo.toml Cargo.lock rust-toolchain.toml .cargo/config.toml)

.PHONY: help
help: ## Lists the targets.
	@grep -hE '^[a-z0-9-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z0-9-]+):.*## (.*)$$/  make \1|\2/' | column -t -s '|'

# --- build ---------------------------------------------------------------------------------

.PHONY: check-host
check-host:
	@if [ -z "$(HOST_PYTHON)" ]; then \
		printf 'error: no Python 3.14 or later: found %s\n\nhint: put python3.14 on PATH, for example with `uv python install 3.14`\n' \
			"$$(python3 --version 2>&1 || echo none)" >&2; exit 1; fi
	@if ! command -v cargo >/dev/null; then \
		printf 'error: no Rust tool chain: cargo is not on PATH\n\nhint: install Rust 1.100 or later from https://rustup.rs\n' >&2; exit 1; fi
	@PYTHON="$(HOST_PYTHON)" .ci/system-packages cc venv

# Install maturin first, so that Rust compiles while uv installs the other packages.
INSTALL := tools/install-packages
BASE_STAMP := $(STAMPS)/installers
$(BASE_STAMP): | check-host
	@if [ ! -x $(PY) ] || ! $(PY) $(IS_SUPPORTED_PYTHON); then \
		rm -rf $(VENV); $(HOST_PYTHON) -m venv $(VENV); fi
	@$(PY) -m pip install --quiet $$(grep -E '^(maturin|uv)==' requirements/run.txt)
	@mkdir -p $(@D) && touch $@

# Stamp names include a hash of the pinned requirements, so changing a pin reinstalls them.
# `make run` needs only run.txt. The other files are installed when a target first needs them.
pins = $(shell cat $(1) 2>/dev/null | sha256sum | cut -c1-12)
VENV_STAMP := $(STAMPS)/venv-$(call pins,requirements/run.txt)
$(VENV_STAMP): | $(BASE_STAMP)
	@rm -f $(STAMPS)/venv-*
	@echo "Installing Python packages into $(VENV): 0.4 GB"
	@$(INSTALL) $(VENV) --requirement requirements/run.txt
	@touch $@

EXTRAS_STAMP := $(STAMPS)/extras-$(call pins,requirements/extras.txt)
$(EXTRAS_STAMP): $(VENV_STAMP)
	@rm -f $(STAMPS)/extras-*
	@echo "Installing Maxwell's extras"
	@$(INSTALL) $(VENV) --requirement requirements/run.txt --requirement requirements/extras.txt
	@touch $@

COMPILER_STAMP := $(STAMPS)/compiler-$(call pins,requirements/compiler.txt)
$(COMPILER_STAMP): $(VENV_STAMP)
	@rm -f $(STAMPS)/compiler-*
	@echo "Installing the Zig compiler: 0.4 GB"
	@$(INSTALL) $(VENV) --no-compile --requirement requirements/compiler.txt
	@touch $@

DEV_STAMP := $(STAMPS)/dev-$(call pins,requirements/run.txt requirements/dev.txt)
$(DEV_STAMP): $(EXTRAS_STAMP) $(COMPILER_STAMP)
	@rm -f $(STAMPS)/dev-*
	@echo "Installing test packages"
	@$(INSTALL) $(VENV) --requirement requirements/run.txt --requirement requirements/extras.txt \
		--requirement requirements/dev.txt
	@touch $@

LINT_STAMP := $(STAMPS)/lint-$(call pins,requirements/run.txt requirements/lint.txt)
$(LINT_STAMP): $(DEV_STAMP)
	@rm -f $(STAMPS)/lint-*
	@echo "Installing linters and documentation tools"
	@$(INSTALL) $(VENV) --no-compile --requirement requirements/run.txt --requirement requirements/lint.txt
	@touch $@

GUEST_STAMP := $(STAMPS)/guest-packages-$(call pins,requirements/guests.txt)
$(GUEST_STAMP): $(VENV_STAMP)
	@rm -f $(STAMPS)/guest-packages-*
	$(INSTALL) $(VENV) --no-compile --no-deps --requirement requirements/guests.txt
	@touch $@

# Show Cargo's progress only on a terminal.
QUIET := $(shell [ -t 2 ] || echo --quiet)
MATURIN := VIRTUAL_ENV=$(CURDIR)/$(VENV) $(BIN)/maturin develop --release --locked
# Every recipe that runs Cargo starts with this, or it could reuse another clone's artifacts.
share_target_dir = @$(HOST_PYTHON) tools/share_target_dir.py '$(CARGO_TARGET_DIR)'
CRATES_STAMP := build/stamps/crates
$(CRATES_STAMP): $(RUST_SOURCES) | $(BASE_STAMP)
	$(share_target_dir)
	@echo "Compiling Rust: the first build takes about ten minutes on two cores"
	@$(MATURIN) --skip-install $(QUIET)
	@mkdir -p $(@D) && touch $@

NATIVE_STAMP := $(STAMPS)/native
$(NATIVE_STAMP): $(VENV_STAMP) $(CRATES_STAMP) pyproject.toml
	@PIP_QUIET=1 $(MATURIN) --quiet
	@touch $@

# Compiled after the native module, because both may have to invalidate the target directory.
AGENT := python/maxwell/runtimes/vm/bin/maxwell-vm-agent
$(AGENT): $(CRATES_STAMP) tools/build_agent.py tools/rust_executable.py \
		python/maxwell/cli/commands/guest_help.txt
	$(share_target_dir)
	@$(PY) tools/build_agent.py

SUPERVISOR := python/maxwell/runtimes/command/bin/maxwell-supervisor
$(SUPERVISOR): $(CRATES_STAMP) tools/build_supervisor.py tools/rust_executable.py
	$(share_target_dir)
	@$(PY) tools/build_supervisor.py

.PHONY: venv extras native supervisor agent samples guests parts build fleet
venv: $(LINT_STAMP) ## Creates .venv with the pinned packages.
extras: $(EXTRAS_STAMP) ## Adds the extras, such as `cluster` and `proofs`, to .venv.
native: $(NATIVE_STAMP) ## Compiles the Rust module into the source tree.
supervisor: $(SUPERVISOR) ## Compiles the supervisor of commands into the source tree.
agent: $(AGENT) ## Compiles the guest agent of VMs into the source tree.
samples: $(VENV_STAMP) ## Compiles changed sample guests to WebAssembly.
	@$(PY) guests/build.py --samples-only --check || \
		{ $(MAKE) --no-print-directory $(COMPILER_STAMP) && $(PY) guests/build.py --samples-only; }
guests: $(COMPILER_STAMP) ## Compiles all guests, including those for tests and benchmarks.
	@$(PY) guests/build.py
parts: native supervisor agent samples
build: ## Builds the native module, the supervisor, the VM guest agent and the sample guests.
	@$(MAKE) --no-print-directory --jobs 2 parts
	@$(PY) -m compileall -q python/maxwell  # keeps start-up fast under PYTHONDONTWRITEBYTECODE
fleet: $(GUEST_STAMP) $(EXTRAS_STAMP) build ## Downloads and builds the inputs of examples/fleet.toml.
	@$(PY) tools/prepare_fleet.py

LUA := build/lua/lua32
.PHONY: lua
lua: $(LUA) ## Builds Lua for the benchmarks, which skip it if the download fails.
$(LUA): tools/prepare_lua.py benches/erasure/lua_host.c benches/erasure/counting_allocator.c | $(COMPILER_STAMP)
	@echo "Compiling Lua: about a minute"
	@$(PY) tools/prepare_lua.py || echo "make: continuing without the Lua benchmarks"

# Only these targets need a Rust toolchain for WebAssembly, which tools/wasm-cargo installs.
VERIFIER_MODULE := build/verifier-module/maxwell_verifier.wasm
VERIFIER_TARGET_DIR ?= $(CARGO_TARGET_DIR)/verifier
WASM_CARGO := CARGO_TARGET_DIR='$(VERIFIER_TARGET_DIR)' tools/wasm-cargo
$(VERIFIER_MODULE): $(shell find crates/proofs crates/verifier -name '*.rs' -o -name '*.toml' -o -name Cargo.lock 2>/dev/null)
	$(share_target_dir)
	@echo "Compiling the verifier to WebAssembly: about two minutes"
	@$(WASM_CARGO) build --release --locked $(QUIET)
	@install -D -m 644 '$(VERIFIER_TARGET_DIR)/wasm32-unknown-unknown/release/$(@F)' $@

.PHONY: verifier lint-verifier
verifier: $(VERIFIER_MODULE) $(EXTRAS_STAMP) ## Builds build/verifier/index.html, which verifies transformer proofs offline.
	@PYTHONPATH=python $(PY) tools/build_verifier_page.py $(VERIFIER_MODULE) build/verifier/index.html

lint-verifier: ## Checks the formatting and lints of crates/verifier.
	$(share_target_dir)
	$(WASM_CARGO) fmt --check
	$(WASM_CARGO) clippy --release --locked --quiet -- -D warnings

# --- run -----------------------------------------------------------------------------------

.PHONY: run run-fleet demo
# A terminal redraws the fleet's progress in place. A log would get a line for each second.
RUN_FLEET = PATH="$(CURDIR)/$(BIN):$$PATH" maxwell run $(FLEET) $$(test -t 2 || echo --no-progress) $(RUN_ARGS) \
	$(if $(filter $(FLEET),$(FULL_FLEET)),&& $(PY) tools/compare_metering.py)

run: ## Runs an escalation, competing agents, a fleet and a race: FLEET=examples/fleet.toml RUN_ARGS='--seed 7'.
ifneq ($(filter $(FLEET),$(FIRST_FLEET) $(FULL_FLEET)),)
	@PATH="$(CURDIR)/$(BIN):$$PATH" examples/agents/escalate.sh --no-progress
	@echo; PATH="$(CURDIR)/$(BIN):$$PATH" examples/agents/run.sh
	@echo; $(PY) examples/agents/compete.py
	@printf '\nPrograms bid for CPU time. Those that earn no rewards go bankrupt.\n'
	@$(RUN_FLEET)
	@printf '\nEight training runs race for one energy budget.\n'
	@PATH="$(CURDIR)/$(BIN):$$PATH" examples/race/sweep.sh --no-progress
else
	@$(RUN_FLEET)
endif

# Only fleets that name `cache:` or `pypi:` inputs need the downloads of `make fleet`.
run run-fleet: $(if $(filter $(FLEET),$(FIRST_FLEET)),,$(EXTRAS_STAMP))
run run-fleet: build $(if $(shell grep -lsE '(cache|pypi):' $(FLEET) </dev/null),fleet)
run-fleet:
	@$(RUN_FLEET)

demo: build ## Runs the shipped samples for six seconds.
	$(BIN)/maxwell demo

.PHONY: node-image-tools boot
node-image-tools:
	@.ci/system-packages bwrap qemu ovmf mmdebstrap mkfs.erofs mkfs.vfat mcopy zstd
	@if ! command -v micromamba >/dev/null; then \
		printf 'error: micromamba is not on PATH\n\nhint: install it, to have the Python of the node image installed\n' >&2; exit 1; fi

BOOT_ARGS ?=
boot: $(EXTRAS_STAMP) build node-image-tools ## Builds the node image and boots it in QEMU: BOOT_ARGS='--port 7654 --network'.
	@MAXWELL_VM_DIR='$(TEST_VM_DIR)' exec $(PY) tools/boot_node.py $(BOOT_ARGS)

# --- checks --------------------------------------------------------------------------------

# Clippy and the tests share the release profile's dependencies with the native module. Their
# recipes clear MAKEFLAGS, which names a job server that Cargo cannot reach.
CARGO_CHECKS := --release --config .cargo/test.toml --locked --quiet

.PHONY: lint lint-ruff lint-python lint-types lint-stubs lint-rust lint-tiers
lint: lint-python lint-types lint-stubs lint-rust lint-tiers ## Checks formatting, lints and types; warnings are errors.

lint-ruff: $(DEV_STAMP)
	$(BIN)/ruff check
	$(BIN)/ruff format --check

lint-python: lint-ruff $(LINT_STAMP)
	$(PY) tools/generate_sync_client.py --check
	PYTHONPATH=python $(BIN)/lint-imports --no-cache --no-logo

.PHONY: client-generate
client-generate: $(LINT_STAMP) ## Generates the synchronous client from the asyncio client.
	@$(PY) tools/generate_sync_client.py

lint-types: $(LINT_STAMP)
	$(BIN)/pyright --warnings --pythonpath $(PY)

lint-stubs: $(LINT_STAMP) $(NATIVE_STAMP)
	$(BIN)/python -m mypy.stubtest maxwell._native --mypy-config-file pyproject.toml --ignore-disjoint-bases

lint-rust: $(NATIVE_STAMP)
	$(share_target_dir)
	cargo fmt --all --check
	MAKEFLAGS= cargo clippy --workspace $(CARGO_CHECKS) --all-targets -- -D warnings

lint-tiers: $(DEV_STAMP) build ## Checks that every test is in a tier.
	@PYTHONPATH=tests $(PY) -m tiers.check

# --- tests ---------------------------------------------------------------------------------

.PHONY: test test-rust test-python test-parallel test-alone test-system
# The Rust tests take two minutes to compile, so CI runs them.
test: build ## Runs Ruff, the quick tests and one end-to-end test of each feature that needs no download.
	@$(MAKE) --no-print-directory --jobs 3 lint-ruff test-parallel
	@$(MAKE) --no-print-directory test-alone

# The default tests can run only these programs, the build's prerequisites and essential ones.
TEST_PROGRAMS := bwrap curl git jq mcopy mkfs.vfat mmd mount openssl ps sfdisk systemd-analyze umount
BLOCKED := $(CURDIR)/build/blocked-programs
DEFAULT_PYTEST := PATH="$(BLOCKED):$$PATH" $(PY) -m pytest --tier test

test-system:
	@.ci/system-packages $(TEST_PROGRAMS)

.PHONY: block-programs
block-programs: $(DEV_STAMP) test-system
	@$(PY) tools/block_programs.py '$(BLOCKED)' $(TEST_PROGRAMS)

# Tests reach no network, so the kernel, the images and the registry are downloaded first.
# tests/conftest.py has the same default directory.
TEST_VM_DIR = $(or $(MAXWELL_VM_DIR),$(CURDIR)/.cache/maxwell-vm)
.PHONY: test-vm-setup
test-vm-setup: build test-system ## Installs QEMU and the image tools, and builds the VM images for tests.
	@.ci/system-packages qemu mkfs.erofs mkfs.ext4 skopeo umoci zstd
	@.ci/debian-program docker-registry
	@# A cached image from before ssh was added is replaced. Images are not compressed.
	@MAXWELL_VM_DIR='$(TEST_VM_DIR)' $(BIN)/maxwell image build >/dev/null \
		$$(grep -qsaF 'Package: openssh-client' '$(TEST_VM_DIR)/names/default:latest' && echo --if-missing)
	@MAXWELL_VM_DIR='$(TEST_VM_DIR)' $(BIN)/maxwell image build --tag code-interpreter-v1 >/dev/null \
		$$(grep -qsaF 'Package: openssh-client' '$(TEST_VM_DIR)/names/code-interpreter-v1:latest' && echo --if-missing)

.PHONY: test-scheduler-setup
test-scheduler-setup: test-vm-setup ## Downloads a sched_ext kernel and libbpf for the guest that tests the kernel scheduler.
	@.ci/system-packages busybox mkfs.ext4 libelf
	@MAXWELL_VM_DIR='$(TEST_VM_DIR)' $(PY) tests/support/runtimes/vm/nested/prepare.py sched_ext

# Published models go to the standard Hugging Face cache. `make test` does not need them.
.PHONY: test-model-setup
test-model-setup: $(EXTRAS_STAMP) ## Downloads MiniLM (90 MB) for the transformer proof tests.
	@PYTHONPATH=python:tests $(PY) -m support.published_models minilm

.PHONY: test-setup test-language-model-setup test-mirror-setup test-nested-setup test-upgrade-setup
# CI's tests and every shard may use these.
test-setup: $(DEV_STAMP) guests test-vm-setup nginx
	@.ci/system-packages chromium faketime ip

.PHONY: nginx
nginx:
	@.ci/debian-program nginx

test-language-model-setup: $(EXTRAS_STAMP) build
	@PYTHONPATH=python:tests $(PY) -m support.published_models

test-mirror-setup: test-setup
	@PYTHONPATH=tests $(PY) -m support.runtimes.vm.images.prepare_mirror

test-nested-setup: test-setup
	@.ci/system-packages busybox
	@$(PY) tests/support/runtimes/vm/nested/prepare.py kvm

test-upgrade-setup: $(DEV_STAMP) build
	@PYTHONPATH=tests $(PY) -m support.cluster.old_release

# tests/proofs proves and verifies in `make test`, through the native module.
.PHONY: test-proofs test-proofs-exhaustive test-proofs-scalar
# maxwell-python has no tests, but without it Cargo would select other features of the
# dependencies, and compile them again.
test-rust: CRATES := --workspace --exclude maxwell-proofs
test-proofs: CRATES := --package maxwell-proofs --package maxwell-python
test-rust: ## Runs the Rust tests, except those of proofs.
test-rust test-proofs: $(NATIVE_STAMP)
	$(share_target_dir)
	MAKEFLAGS= cargo test $(CRATES) $(CARGO_CHECKS) --no-fail-fast -- $(RUST_TEST_ARGS)

test-proofs-exhaustive:
	@$(MAKE) --no-print-directory test-proofs RUST_TEST_ARGS=--ignored

# This is another build of the crate, without SIMD and with debug assertions.
test-proofs-scalar: | check-host
	$(share_target_dir)
	cargo test --package maxwell-proofs --locked --quiet --lib --features scalar

# Many tests wait for subprocesses and timers, so two workers per core are needed to keep it busy.
TEST_WORKERS ?= $(shell echo $$((2 * $$(nproc))))
PARALLEL = --numprocesses $(TEST_WORKERS) --maxprocesses 8 --dist worksteal --cpu-time 20
# Naming the files avoids collecting the whole suite for a few tests.
ALONE_FILES = $(shell grep -rl --include='test_*.py' 'mark\.alone' --exclude-dir=tiers tests)

test-python: build
	@$(MAKE) --no-print-directory test-parallel test-alone

# In a new clone, every worker would otherwise compile all test modules at the same time.
COMPILED_TESTS_STAMP := $(STAMPS)/compiled-tests
$(COMPILED_TESTS_STAMP): $(DEV_STAMP) | $(NATIVE_STAMP)
	@$(DEFAULT_PYTEST) --collect-only -qq >/dev/null || true  # The run itself reports errors.
	@touch $@

test-parallel: guests block-programs $(COMPILED_TESTS_STAMP)
	$(DEFAULT_PYTEST) -m "not alone" $(PARALLEL)

test-alone: guests block-programs
	$(DEFAULT_PYTEST) -m alone $(ALONE_FILES)

.PHONY: test-ci test-full list-shards
# `test-install` and `test-one-framework` run the ignored parts of this tier.
test-ci: test-setup test-model-setup fleet verifier ## Runs one end-to-end test of each feature that `make test` omits.
	$(PY) -m pytest --tier ci -m "not alone" $(PARALLEL) --durations 20 \
		--ignore tests/cli/test_installed.py --ignore tests/frameworks
	$(PY) -m pytest --tier ci -m alone $(ALONE_FILES)

SHARD ?=
test-full: | check-host ## Runs all tests that CI omits, which takes hours. SHARD=7 runs about 20 minutes of them.
	@PYTHONPATH=tests $(HOST_PYTHON) -m tiers --parallel='$(PARALLEL)' -- $(SHARD)

list-shards: ## Lists the shards of `make test-full`.
	@PYTHONPATH=tests $(HOST_PYTHON) -m tiers --list

SEEDS ?= 1-100
.PHONY: simulate
simulate: $(DEV_STAMP) build ## Runs the cluster simulation: SEEDS=7 or SEEDS=1-1000.
	@PYTHONPATH=python:tests $(PY) -m support.simulation $(SEEDS)

ONLY ?=
.PHONY: mutate
mutate: $(DEV_STAMP) build ## Mutates the code for leases, totals and offline spending. ONLY=remote_payer selects files.
	@PYTHONPATH=tools $(PY) -m mutation tests/spending/mutants.toml $(ONLY)

.PHONY: test-verifier-setup test-verifier
test-verifier-setup: verifier
	@.ci/system-packages chromium

test-verifier: $(DEV_STAMP) $(NATIVE_STAMP) test-verifier-setup ## Tests the verifier page in headless Chromium.
	$(PY) -m pytest -m slow tests/verifier --ignore tests/verifier/test_published_model.py

.PHONY: test-install
test-install: $(DEV_STAMP) build dist-native test-vm-setup ## Installs the wheel and a git URL into fresh environments and runs them; needs micromamba.
	$(PY) -m pytest -m slow --timeout 1800 -o faulthandler_timeout=1800 --numprocesses 3 --dist loadgroup \
		tests/cli/test_installed.py

# Agent frameworks have their own environment: their requirements conflict with Maxwell's pins.
FRAMEWORKS := build/frameworks
FRAMEWORKS_STAMP := build/stamps/frameworks-$(call pins,requirements/frameworks.txt)
$(FRAMEWORKS_STAMP): | $(BASE_STAMP)
	@rm -f build/stamps/frameworks-*
	@echo "Installing agent frameworks into $(FRAMEWORKS)"
	@$(HOST_PYTHON) -m venv --clear $(FRAMEWORKS)/venv
	@$(INSTALL) $(FRAMEWORKS)/venv --requirement requirements/frameworks.txt
	@mkdir -p $(@D) && touch $@

# CrewAI has no release for Python 3.14.
HARNESS_PYTHON := $(FRAMEWORKS)/python/bin/python
$(HARNESS_PYTHON):
	@if ! command -v micromamba >/dev/null; then \
		printf 'error: micromamba is not on PATH\n\nhint: install it, to have Python 3.13 installed\n' >&2; exit 1; fi
	micromamba create --quiet --yes --prefix '$(CURDIR)/$(FRAMEWORKS)/python' --channel conda-forge python=3.13

HARNESSES_STAMP := build/stamps/harnesses-$(call pins,requirements/harnesses.txt)
$(HARNESSES_STAMP): | $(BASE_STAMP) $(HARNESS_PYTHON)
	@rm -f build/stamps/harnesses-*
	@echo "Installing agent harnesses into $(FRAMEWORKS)"
	@$(HARNESS_PYTHON) -m venv --clear $(FRAMEWORKS)/harnesses
	@$(INSTALL) $(FRAMEWORKS)/harnesses --requirement requirements/harnesses.txt
	@mkdir -p $(@D) && touch $@

INSPECT_STAMP := build/stamps/inspect-$(call pins,requirements/inspect.txt)
$(INSPECT_STAMP): | $(BASE_STAMP)
	@rm -f build/stamps/inspect-*
	@echo "Installing Inspect into $(FRAMEWORKS)"
	@$(HOST_PYTHON) -m venv --clear --without-pip $(FRAMEWORKS)/inspect
	@$(INSTALL) $(FRAMEWORKS)/inspect --requirement requirements/inspect.txt
	@mkdir -p $(@D) && touch $@

HARBOR_STAMP := build/stamps/harbor-$(call pins,requirements/harbor.txt)
$(HARBOR_STAMP): | $(BASE_STAMP)
	@rm -f build/stamps/harbor-*
	@echo "Installing Harbor into $(FRAMEWORKS)"
	@$(HOST_PYTHON) -m venv --clear --without-pip $(FRAMEWORKS)/harbor
	@$(INSTALL) $(FRAMEWORKS)/harbor --requirement requirements/harbor.txt
	@mkdir -p $(@D) && touch $@

$(FRAMEWORKS)/model.gguf: tests/support/frameworks/prepare_model.py | $(FRAMEWORKS_STAMP)
	HF_HUB_DISABLE_TELEMETRY=1 $(FRAMEWORKS)/venv/bin/python $< $@

LLAMA_SERVER := $(or $(shell command -v llama-server),$(FRAMEWORKS)/llama/bin/llama-server)
$(FRAMEWORKS)/llama/bin/llama-server:
	@if ! command -v micromamba >/dev/null; then \
		printf 'error: llama-server is not on PATH\n\nhint: install llama.cpp, or micromamba to have it installed\n' >&2; exit 1; fi
	micromamba create --quiet --yes --prefix '$(CURDIR)/$(FRAMEWORKS)/llama' --channel conda-forge 'llama.cpp=9222=cpu*'

PYTEST_ARGS ?=
.PHONY: test-sdk-setup test-frameworks-setup test-frameworks
test-sdk-setup: $(FRAMEWORKS_STAMP) $(INSPECT_STAMP)
test-frameworks-setup: $(DEV_STAMP) build $(FRAMEWORKS_STAMP) $(HARNESSES_STAMP) $(HARBOR_STAMP) $(FRAMEWORKS)/model.gguf $(LLAMA_SERVER)
	@.ci/system-packages bwrap ip skopeo umoci

test-frameworks test-full: export MAXWELL_TEST_FRAMEWORKS = $(CURDIR)/$(FRAMEWORKS)
test-frameworks: test-frameworks-setup ## Runs real agent frameworks and llama.cpp through the gateway, on loopback only.
	tools/loopback-only $(PY) -m pytest -m slow -o faulthandler_timeout=1500 tests/frameworks $(PYTEST_ARGS)

ONE_FRAMEWORK := build/one-framework
ONE_FRAMEWORK_STAMP := build/stamps/one-framework-$(call pins,requirements/frameworks.txt)
$(ONE_FRAMEWORK_STAMP): | $(BASE_STAMP)
	@rm -f build/stamps/one-framework-*
	@$(HOST_PYTHON) -m venv --clear --without-pip $(ONE_FRAMEWORK)/venv
	@sed 's/\[.*\]//' requirements/frameworks.txt >$(ONE_FRAMEWORK)/constraints.txt
	@$(INSTALL) $(ONE_FRAMEWORK)/venv --constraint $(ONE_FRAMEWORK)/constraints.txt openai-agents
	@mkdir -p $(@D) && touch $@

.PHONY: test-one-framework
test-one-framework: $(DEV_STAMP) build $(ONE_FRAMEWORK_STAMP) ## Runs only the OpenAI Agents SDK through the gateway, on loopback only.
	@.ci/system-packages ip
	MAXWELL_TEST_FRAMEWORKS='$(CURDIR)/$(ONE_FRAMEWORK)' tools/loopback-only $(PY) -m pytest --tier ci tests/frameworks

# The native module uses the stable ABI, so the newest Python imports it from the source tree.
NEWEST_VERSION := 3.15
NEWEST := build/python-$(NEWEST_VERSION)
NEWEST_PINS := requirements/run.txt requirements/extras.txt requirements/dev.txt
NEWEST_STAMP := build/stamps/newest-$(NEWEST_VERSION)-$(call pins,$(NEWEST_PINS))
NEWEST_PACKAGES := anthropic|boto3|google-genai|hypothesis|openai|pandas|pytest.*|python-dotenv|wasmtime
$(NEWEST_STAMP): | $(BASE_STAMP)
	@rm -rf build/stamps/newest-* $(NEWEST)
	@if ! command -v micromamba >/dev/null; then \
		printf 'error: micromamba is not on PATH\n\nhint: install it, to have Python $(NEWEST_VERSION) installed\n' >&2; exit 1; fi
	micromamba create --quiet --yes --prefix '$(CURDIR)/$(NEWEST)/base' --channel conda-forge python=$(NEWEST_VERSION)
	@$(NEWEST)/base/bin/python -m venv --without-pip $(NEWEST)/venv
	@{ grep -vE '^(maturin|uv)==' requirements/run.txt; echo httpx; \
		grep -hE '^($(NEWEST_PACKAGES))==' $(NEWEST_PINS); } >$(NEWEST)/requirements.txt
	@$(INSTALL) $(NEWEST)/venv --only-binary :all: --requirement $(NEWEST)/requirements.txt
	@echo '$(CURDIR)/python' >$(NEWEST)/venv/lib/python$(NEWEST_VERSION)/site-packages/maxwell.pth
	@mkdir -p $(@D) && touch $@

.PHONY: test-newest-python
test-newest-python: build test-system $(NEWEST_STAMP) ## Tests functions and preloading on the newest Python; needs micromamba.
	$(NEWEST)/venv/bin/python -m pytest -m '' $(PARALLEL) \
		tests/batch/functions tests/conformance/batches/test_batch_functions.py tests/runtimes/command/preload

.PHONY: test-arm64-setup test-arm64
test-arm64-setup: $(DEV_STAMP) build guests dist
	@.ci/system-packages qemu-system-aarch64 mkfs.ext4 zstd
	@PYTHONPATH=tests $(PY) -m support.arm64.prepare

test-arm64: test-arm64-setup ## Tests the Arm64 wheel in an emulated system. PYTEST_ARGS='-k 16k' selects tests.
	$(PY) -m pytest -m slow --timeout 1800 -o faulthandler_timeout=1800 --numprocesses 2 --dist loadgroup \
		tests/arm64 $(PYTEST_ARGS)

.PHONY: test-node-image-setup test-node-image
test-node-image-setup: $(DEV_STAMP) build test-vm-setup node-image-tools
	@.ci/system-packages faketime busybox mkfs.ext4
	@MAXWELL_VM_DIR='$(TEST_VM_DIR)' PYTHONPATH=tests $(PY) -m support.node_image.conformance_disk

test-node-image: test-node-image-setup ## Boots the node image in QEMU and tests it. PYTEST_ARGS='-k boot' selects tests.
	$(PY) -m pytest -m slow -o faulthandler_timeout=0 tests/node_image $(PYTEST_ARGS)

# --- benchmarks, documentation, packages ---------------------------------------------------

DOCGEN := PYTHONPATH=tools:benches $(PY) -m docgen

# PyTorch is only the reference for the accuracy benchmark, so it has its own environment.
# conda-forge cannot install this version of Transformers with Python 3.14.
TORCH := build/torch/bin/python
export MAXWELL_BENCH_TORCH_PYTHON ?= $(CURDIR)/$(TORCH)
$(CURDIR)/$(TORCH):
	@if ! command -v micromamba >/dev/null; then \
		printf 'error: micromamba is not on PATH\n\nhint: install it, or set MAXWELL_BENCH_TORCH_PYTHON to a Python that has torch and transformers\n' >&2; exit 1; fi
	micromamba create --quiet --yes --prefix '$(CURDIR)/build/torch' --channel conda-forge python=3.11 pytorch-cpu=2.13.0 transformers=5.17.0

BENCH ?=
.PHONY: bench
bench: $(if $(filter verifier_page,$(BENCH)),test-verifier-setup)
bench: $(if $(filter active_agents,$(BENCH)),nginx)
bench: $(if $(filter real_agents,$(BENCH)),test-sdk-setup)
bench: $(if $(filter schedulers,$(BENCH)),test-scheduler-setup)
bench: $(if $(filter transformer_accuracy,$(BENCH)),$(MAXWELL_BENCH_TORCH_PYTHON))
bench: $(DEV_STAMP) build guests fleet lua test-vm-setup ## Updates docs/measurements.md (15 minutes). Select benchmarks with BENCH='gateway market/decision'.
	@.ci/system-packages parallel
	@MAXWELL_VM_DIR='$(TEST_VM_DIR)' $(PY) benches $(BENCH)
	@$(DOCGEN)

LAB_OUT ?= docs/experiments/scientist-vs-leech
.PHONY: lab
lab: $(DEV_STAMP) build ## Measures scientist versus leech: table and figure, 13 minutes on two idle cores.
	$(BIN)/maxwell lab leech-sweep --seeds 1,2,3 --others-joules-per-core 20 --out $(LAB_OUT)
	@$(DOCGEN)

.PHONY: lab-thinker
lab-thinker: $(DEV_STAMP) build ## Measures thinker versus miner: table and figure, three minutes.
	$(BIN)/maxwell lab thinker-vs-miner --seeds 1,2,3 --out docs/experiments/thinker-vs-miner
	@$(DOCGEN)

.PHONY: lab-race
lab-race: $(DEV_STAMP) build ## Compares `maxwell race` with Optuna: table and figure, 12 minutes.
	$(BIN)/maxwell lab race --steps 54 --live 20 --out docs/experiments/race
	@$(DOCGEN)

.PHONY: lab-heat
lab-heat: $(DEV_STAMP) build ## Simulates fan failures, packet loss and Byzantine nodes for docs/measurements.md: three minutes.
	@$(PY) benches heat_scenarios
	@$(DOCGEN)

# EZKL has no licence, so it is benchmarked in a separate environment and is not a dependency.
EZKL_CACHE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/maxwell/ezkl
EZKL := $(EZKL_CACHE)/venv
.PHONY: bench-ezkl
bench-ezkl: $(DEV_STAMP) build ## Compares proofs with EZKL on the same ONNX files: up to an hour and 17 GiB, less when keys are cached.
	@test -x $(EZKL)/bin/python || $(PY) -m venv $(EZKL)
	$(EZKL)/bin/python -m pip install --quiet ezkl==23.0.5
	@$(PY) benches/proofs_vs_ezkl.py --ezkl $(EZKL)/bin/python --out docs/images/proofs.json
	@$(DOCGEN).draw_proofs docs/images/proofs.json
	@$(DOCGEN)

.PHONY: docs docs-generate
docs-generate: $(DEV_STAMP) $(NATIVE_STAMP) ## Updates the generated tables and references in the manual.
	@$(DOCGEN)

docs: $(LINT_STAMP) ## Builds the documentation into docs/_build/html; warnings are errors.
	$(BIN)/sphinx-build -W --keep-going -q -b html docs docs/_build/html

.PHONY: picture
picture: $(NATIVE_STAMP) ## Plots a finished run for the manual: RUN=runs/fleet-1.
	$(DOCGEN).draw_run $(RUN)

OTHER_MACHINE := $(filter-out $(shell uname -m),x86_64 aarch64)
.PHONY: dist dist-native wheel
dist: dist-native ## Builds the x86-64 and Arm64 wheels and the source archive into dist/.
	@for machine in $(OTHER_MACHINE); do \
		PATH="$(CURDIR)/$(BIN):$$PATH" tools/cross-wheel "$$machine" dist/*.tar.gz; done

dist-native: wheel
	@PATH="$(CURDIR)/$(BIN):$$PATH" PYTHONPATH=tools $(PY) -Bc 'import build_backend; build_backend.build_sdist("dist")'

wheel: $(COMPILER_STAMP) samples agent ## Builds only this architecture's manylinux_2_28 wheel, for Python 3.14 and later.
	$(share_target_dir)
	@rm -rf dist
	PATH="$(CURDIR)/$(BIN):$$PATH" tools/manylinux-wheel dist

.PHONY: clean
clean: ## Removes build output, except Cargo's shared target directory.
	rm -rf $(VENV) build dist docs/_build .pytest_cache .hypothesis .ruff_cache .mypy_cache $(dir $(AGENT) $(SUPERVISOR))
	find python -name '*.so' -delete
