# kvnode: `make help` lists the targets.

# The first interpreter that is new enough and runs. Version managers also have shims for inactive versions.
PYTHON ?= $(shell for name in python3.11 python3 python3.12 python3.13 python3.14 python3.15; do \
	$$name -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null && command -v $$name && break; done)
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.set-up
SLOW_STAMP := $(VENV)/.set-up-slow
BENCH_STAMP := $(VENV)/.set-up-bench
DOCS_STAMP := $(VENV)/.set-up-docs
PYTEST := $(BIN)/python -m pytest
# Debian ships ensurepip in a separate package. Without it, the system's pip installs pip into .venv.
VENV_OF_PYTHON = if "$(PYTHON)" -c 'import ensurepip' 2>/dev/null; then "$(PYTHON)" -m venv $(VENV); else \
	"$(PYTHON)" -m venv --without-pip $(VENV) && "$(PYTHON)" -m pip --quiet --python $(BIN)/python install pip; fi
# Everything in .venv has the version that constraints.txt pins.
INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt
# Prints the dependencies of the given distributions, such as "kvnode[dev]", without the project's own packages.
REQUIREMENTS := $(BIN)/python -B -c 'import sys; from tools import wheels; print(*wheels.requirements(*sys.argv[1:]), sep="\n")'
MINUTES ?= 2
SEEDS ?= 50
SCENARIO ?= all
JOBS ?= 2
# Most tests wait for part of their time, so there are more pytest workers than cores.
WORKERS ?= 4
# Each of these workers runs a cluster of several processes. More of them starve each other on two cores.
CLUSTER_WORKERS ?= 3
PARALLEL = -n $(WORKERS) --dist worksteal
# Tests that start clusters share them within a file.
PARALLEL_FILES = -n $(CLUSTER_WORKERS) --dist loadfile
# These tests run on the sources. `make test` leaves out those with the marker `slow`.
SOURCE_TESTS := $(addprefix tests/,lint unit component golden fuzz wire sim nemesis)
# These tests run on the compiled wheels. `make test` runs those with the marker `smoke`.
DEPLOYMENT_TESTS := $(addprefix tests/,packaging containers kubernetes etcd_compat/test_tools.py)
CLUSTER_TESTS := $(addprefix tests/,systemd integration)
# These tests of the sources are repeated on the compiled wheels, because mypyc gives some Python code another meaning.
REPEATED_TESTS := $(addprefix tests/,unit golden sim/directed component/kvwire component/storage)
# With PYTHONSAFEPATH, `python -m kvnode` does not find the sources in the working directory.
WHEEL_PYTHON := PYTHONSAFEPATH=1 PATH="$(CURDIR)/.venv-wheel/bin:$(CURDIR)/$(BIN):$$PATH" .venv-wheel/bin/python
WHEEL_PYTEST := $(WHEEL_PYTHON) -m pytest -o pythonpath=
# These tests are the first to fail when a new release of a dependency behaves differently.
DEPENDENCY_TESTS := tests/unit tests/component tests/sim/directed tests/golden tests/integration/test_serve.py \
	$(wildcard tests/wire/test_tls_*.py tests/wire/test_interop_*.py)
# These tests exercise every direct dependency. `make test-slow` runs them with the lowest allowed versions.
LOWEST_TESTS := tests/integration/test_serve.py \
	tests/integration/test_transactions.py::test_cross_shard_txn_takes_branch_selected_by_comparisons \
	tests/integration/test_trace_commands.py::test_stages_account_for_duration_of_all_operations \
	tests/unit/api tests/unit/codec \
	tests/unit/config/test_settings.py \
	tests/unit/security/test_certificates.py \
	tests/unit/kvcommon/test_hashing.py \
	$(patsubst %,tests/unit/kvctl/bench/test_%.py,results runner) \
	$(patsubst %,tests/unit/kvctl/traces/test_%.py,store waterfall) \
	$(patsubst %,tests/unit/observability/test_%.py,logging recorder tracing) \
	$(patsubst %,tests/unit/storage/test_%.py,records snapshot store memtable) \
	$(patsubst %,tests/component/kvclient/test_%.py,client failures package tracing transport) \
	$(patsubst %,tests/component/kvctl/test_%.py,process stats usage_errors) \
	tests/component/kvctl/bench/test_worker.py \
	tests/component/metrics/test_server.py \
	tests/component/peer/test_grpc_transport.py \
	tests/sim/directed/api \
	tests/sim/directed/metrics/test_metrics.py
# The tests find grpcurl in .venv.
LOWEST_PYTEST := PATH="$$PATH:$(CURDIR)/$(BIN)" .venv-lowest/bin/python -m pytest -q -n $(JOBS) --dist loadfile
# The output directory of `make dist` and `make deb`.
DIST ?= dist
# The tests start hundreds of Python processes, so always let them cache bytecode.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.PHONY: help setup setup-slow lock upgrade newest lowest-venv frameworks-venv frameworks etcd-compat etcd-differential run demo docs docs-serve docs-test quick test test-sources test-slow tools workflows compiled-wheels wheel-venv coverage check fmt lint type proto proto-check house-rules unit unit-lowest packaging golden fuzz properties fuzz-wire sim sim-replay sim-soak nemesis endurance mutants integration systemd-test bench curves pictures bench-wire compiled interpreted dist deb clean

help: ## Print this list.
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  %-16s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: $(STAMP) ## Create or update .venv with the server, the client, kvctl and the development tools.

setup-slow: $(SLOW_STAMP) ## Add Playwright, uv and cibuildwheel to .venv. They are large, and `make test` does not need them.

$(BIN)/pip:
	@test -n "$(PYTHON)" || { echo "kvnode needs Python 3.11 or newer, but none was found. Set PYTHON=/path/to/python3." >&2; exit 1; }
	@"$(PYTHON)" -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
		|| { echo "kvnode needs Python 3.11 or newer, but $(PYTHON) is older. Set PYTHON=/path/to/python3.11." >&2; exit 1; }
	@{ $(VENV_OF_PYTHON); } \
		|| { rm -rf $(VENV); echo "Cannot create $(VENV) without Python's venv module. On Debian, run: apt-get install python3-venv" >&2; exit 1; }

# A dependency without a wheel for this Python needs its own build requirements, so only our packages skip build isolation.
$(STAMP): constraints.txt pyproject.toml client/pyproject.toml | $(BIN)/pip
	$(REQUIREMENTS) "kvnode[dev]" > $(VENV)/requirements.txt
	$(INSTALL) setuptools --requirement $(VENV)/requirements.txt
	$(INSTALL) --no-build-isolation --no-deps -e ./client -e .
	@touch $@

$(SLOW_STAMP): $(STAMP)
	$(REQUIREMENTS) "kvnode[test-slow]" > $(VENV)/requirements-slow.txt
	$(INSTALL) --requirement $(VENV)/requirements-slow.txt
	@touch $@

$(BENCH_STAMP): $(STAMP)
	$(REQUIREMENTS) "kvnode[bench]" > $(VENV)/requirements-bench.txt
	$(INSTALL) --requirement $(VENV)/requirements-bench.txt
	@touch $@

$(DOCS_STAMP): $(STAMP)
	$(REQUIREMENTS) "kvnode[docs]" > $(VENV)/requirements-docs.txt
	$(INSTALL) --requirement $(VENV)/requirements-docs.txt
	@touch $@

# `lock` and `upgrade` do not depend on `setup`, which fails while pyproject.toml contradicts constraints.txt.
$(BIN)/uv: | $(BIN)/pip
	$(INSTALL) uv

lock: $(BIN)/uv ## Update constraints.txt after a change to pyproject.toml, keeping all pins that still fit.
	$(BIN)/python tools/dependencies.py lock

upgrade: $(BIN)/uv ## Move constraints.txt to the newest allowed versions, show the changes, and run all tests.
	$(BIN)/python tools/dependencies.py upgrade
	-git --no-pager diff --unified=0 constraints.txt
	$(MAKE) --no-print-directory test test-slow

lowest-venv: setup-slow ## Create .venv-lowest with the lowest dependency versions that pyproject.toml allows.
	$(BIN)/python tools/dependencies.py lowest

frameworks-venv: setup-slow ## Create .venv-frameworks with Django, Celery and the other frameworks that have an adapter.
	$(BIN)/python tools/dependencies.py frameworks

newest: ## Run the dependency tests in .venv-newest with the newest versions, ignoring constraints.txt.
	"$(PYTHON)" -m venv --clear .venv-newest
	.venv-newest/bin/python -m pip install --quiet --disable-pip-version-check -e ".[dev]"
	.venv-newest/bin/python -m pytest -q -n $(JOBS) --dist worksteal $(DEPENDENCY_TESTS)

run: setup ## Run a single-node cluster in the foreground on 127.0.0.1:7401, with its data in build/local.
	$(BIN)/kvnode run --preset local --node.data_dir build/local

demo: setup ## Start three nodes, inject failures, and show how the cluster recovers. TRANSPORT is kvwire or grpcio.
	$(BIN)/kvctl demo $(if $(TRANSPORT),--transport $(TRANSPORT))

docs: $(DOCS_STAMP) ## Build the documentation site into build/site. A broken link fails the build. This needs npm.
	$(BIN)/python -m tools.docs_site build

docs-serve: $(DOCS_STAMP) ## Preview the documentation site on 127.0.0.1:8000, and rebuild it when a page changes.
	$(BIN)/python -m tools.docs_site serve

docs-test: $(DOCS_STAMP) setup-slow ## Build the documentation site, check it against the code, and open it in Chromium.
	$(PYTEST) -q tests/site

quick: setup ## Check types, and run the lint, unit and golden tests that are not marked slow.
	$(BIN)/mypy
	$(PYTEST) -q $(PARALLEL) -m "not slow" tests/lint tests/unit tests/golden

test: ## Run the first tier in about ten minutes: all checks, the fast tests, and a few real clusters.
	$(MAKE) --no-print-directory --jobs 3 --output-sync=target wheel-venv lint type proto-check test-sources
	$(WHEEL_PYTEST) $(PARALLEL_FILES) -m smoke $(DEPLOYMENT_TESTS) $(CLUSTER_TESTS)

test-sources: setup ## Run the fast tests on the sources.
	$(PYTEST) -q $(PARALLEL) -m "not slow" $(SOURCE_TESTS)

test-slow: wheel-venv lowest-venv workflows docs-test frameworks ## Run the second tier: all other deterministic tests. Run `make tools` first.
	$(WHEEL_PYTEST) -q $(PARALLEL_FILES) --no-loadscope-reorder -m "not smoke" $(DEPLOYMENT_TESTS)
	$(PYTEST) -q $(PARALLEL) -m slow $(SOURCE_TESTS)
	$(WHEEL_PYTEST) -q $(PARALLEL) -m "not slow and not interpreted" $(REPEATED_TESTS)
	$(LOWEST_PYTEST) $(LOWEST_TESTS)
	KVNODE_TRANSPORT=grpcio $(WHEEL_PYTEST) -q $(PARALLEL_FILES) -m "not any_transport" tests/integration
	$(WHEEL_PYTEST) $(PARALLEL_FILES) --no-loadscope-reorder -m "not smoke" $(CLUSTER_TESTS)

frameworks: frameworks-venv ## Test the adapters with their frameworks' own test suites, and test the example.
	.venv-frameworks/bin/python -m pytest -q $(PARALLEL_FILES) tests/frameworks
	cd examples/fastapi_service && ../../.venv-frameworks/bin/python -m pytest -q

etcd-compat: wheel-venv ## Run Kubernetes, Patroni and other users of etcd's API on kvnode. Run `make tools` first.
	NO_SKIPS=1 $(WHEEL_PYTEST) -q tests/etcd_compat

etcd-differential: wheel-venv ## Compare kvnode's answers with etcd's for SEEDS (50) new random request sequences.
	ETCD_SEEDS="$$(shuf -i 1-1000000000 -n $(SEEDS))" $(WHEEL_PYTEST) -q tests/integration/test_etcd_differential.py

tools: ## Install the programs that `make test-slow` needs. It needs Debian or Ubuntu, root and micromamba.
	.ci/install-tools

workflows: ## Check the GitHub Actions workflows with actionlint.
	PATH="$$PATH:build/tools/bin" actionlint -shellcheck= -pyflakes= .github/workflows/*.yml

compiled-wheels: | $(BIN)/pip ## Compile the wheels that the tests use, unless the sources are unchanged.
	$(BIN)/python -B -m tests.packaging.stage wheels

wheel-venv: compiled-wheels setup ## Create .venv-wheel, in which the tests with real processes run on the compiled wheels.
	$(BIN)/python -m tests.packaging.stage venv

coverage: export COVERAGE_DIRECTORY = $(CURDIR)/build/coverage
coverage: setup-slow ## Measure line and branch coverage of all tests, or of TESTS, and write build/coverage/index.html.
	rm -rf $(COVERAGE_DIRECTORY)
	$(BIN)/coverage run -m pytest -q $(PARALLEL_FILES) $(or $(TESTS),$(SOURCE_TESTS) tests/integration); \
		status=$$?; $(BIN)/python tools/coverage_report.py && exit $$status

check: lint type proto-check house-rules ## Run all static checks: style, types, protos and project conventions.

fmt: setup ## Format the code and sort its imports.
	$(BIN)/ruff check --quiet --fix-only .
	$(BIN)/ruff format .

lint: setup ## Run the linters, and check the formatting and the import layers.
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	PYTHONPATH=client $(BIN)/lint-imports --no-cache
	$(BIN)/pydoclint --quiet client/kvclient client/kvcommon client/kvtesting/cluster.py

type: setup ## Check types with mypy in strict mode.
	$(BIN)/mypy

proto: setup ## Regenerate client/kvapi and kvnode/codec/messages.py from protos/.
	$(BIN)/python tools/proto.py generate
	$(BIN)/python tools/codec.py generate

proto-check: setup ## Check that the generated code is up to date, and that protos/ has no lint errors or breaking changes.
	$(BIN)/python tools/proto.py check
	$(BIN)/python tools/codec.py check

house-rules: setup ## Check the project conventions in tests/lint.
	$(PYTEST) -q tests/lint

unit: setup ## Run the unit tests.
	$(PYTEST) -q tests/unit

unit-lowest: lowest-venv ## Run the unit and component tests, and a cluster, with the lowest allowed dependency versions.
	$(LOWEST_PYTEST) tests/unit tests/component tests/sim/directed \
		$(patsubst %,tests/integration/test_%.py,serve transactions trace_commands)

packaging: wheel-venv ## Test the files that `make dist` builds.
	$(WHEEL_PYTEST) -q tests/packaging

golden: setup ## Compare the protocols' message traces with the golden files.
	$(PYTEST) -q tests/golden

fuzz: setup ## Fuzz all parsers of external input for SECONDS (60), with EXAMPLES (10) times the usual number of examples.
	$(BIN)/python -m tests.fuzz.run --seconds $(or $(SECONDS),60) --factor $(or $(EXAMPLES),10)

properties: setup ## Run the property tests outside tests/fuzz with new random examples.
	$(PYTEST) -q $(PARALLEL) -m hypothesis --hypothesis-profile random tests/unit tests/component

fuzz-wire: setup ## Install atheris and fuzz the transport's server and client for SECONDS (60) each.
	$(INSTALL) -e ".[fuzz]"
	$(BIN)/python -m tests.fuzz.atheris_wire server -max_total_time=$(or $(SECONDS),60)
	$(BIN)/python -m tests.fuzz.atheris_wire client -max_total_time=$(or $(SECONDS),60)

sim: setup ## Run the deterministic simulator with SEEDS (50) new seeds in SCENARIO (all), on all cores.
	$(BIN)/python -m tests.sim.run --seeds $(SEEDS) --scenario $(SCENARIO)

sim-replay: setup ## Replay SEED in SCENARIO. WITHOUT="kill,pause" disables faults, and TRACE=file saves the full trace.
	@test -n "$(SEED)" || { echo "SEED is not set. Example: make sim-replay SCENARIO=crashes SEED=1f2e3d.42" >&2; exit 1; }
	$(BIN)/python -m tests.sim.run --scenario $(SCENARIO) --seed $(SEED) --without "$(WITHOUT)" $(if $(TRACE),--trace $(TRACE))

sim-soak: setup ## Run new simulator seeds for MINUTES (2), and continue after failures.
	$(BIN)/python -m tests.sim.run --minutes $(MINUTES) --scenario $(SCENARIO) --keep-going --crash-points

nemesis: wheel-venv ## Inject faults into real nodes for MINUTES (2) and check the clients' history. SEED repeats a run.
	$(WHEEL_PYTHON) -m tests.nemesis.run --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

endurance: wheel-venv ## Run real nodes under load and faults for MINUTES (60), and check for resource leaks.
	$(WHEEL_PYTHON) -m tests.nemesis.endurance $(if $(filter-out file,$(origin MINUTES)),--minutes $(MINUTES))

mutants: setup ## Inject known bugs one at a time, or ONLY one. The simulator must detect 95 % of them.
	$(BIN)/python -m tests.sim.mutants $(if $(ONLY),--only $(ONLY))

integration: wheel-venv setup-slow ## Run the tests with real processes and disks. TRANSPORT is kvwire or grpcio.
	KVNODE_TRANSPORT=$(TRANSPORT) $(WHEEL_PYTEST) -q $(PARALLEL_FILES) tests/integration

systemd-test: wheel-venv ## Test the unit files with a real systemd in namespaces. This needs root.
	$(WHEEL_PYTEST) -q tests/systemd

bench: wheel-venv $(BENCH_STAMP) ## Compare the compiled wheels with etcd (on PATH, or ETCD=...) in six minutes, and update docs/performance.md. Try ARGS="--help".
	$(BIN)/python benchmarks/bench.py --python .venv-wheel/bin/python $(ARGS)

curves: setup ## Measure how throughput scales with clients, values, shards, nodes and keys. Try ARGS="--only shards".
	$(BIN)/python benchmarks/curves.py $(ARGS)

pictures: wheel-venv setup-slow ## Remake the screenshots and recordings in docs/images from real runs, in two minutes. This needs Chromium.
	$(WHEEL_PYTHON) -m tools.pictures

bench-wire: setup ## Compare kvwire with grpcio in five minutes. ARGS="--quick" takes one, and "--million" checks for leaks.
	$(BIN)/python benchmarks/wire.py $(ARGS)

compiled: setup ## Compile the hot modules in place, for up to three times the speed. This needs gcc and Python.h.
	$(BIN)/python tools/compiled.py

interpreted: ## Undo `make compiled`, so that edits of the compiled modules take effect again.
	$(BIN)/python tools/compiled.py --clean

dist: | $(BIN)/pip ## Build the sdists, the pure and the compiled wheels, and the Debian package into dist/, in about seven minutes.
	@$(BIN)/python -B -m tools.dist "$(DIST)"

deb: | $(BIN)/pip ## Build only the Debian package into dist/, in about six minutes.
	@$(BIN)/python -B -m tools.dist "$(DIST)" --only-deb

clean: ## Remove all build output, caches and virtual environments.
	rm -rf $(VENV) .venv-proto .venv-lowest .venv-newest .venv-wheel build client/build dist *.egg-info client/*.egg-info
	rm -rf .cache .mypy_cache .pytest_cache .ruff_cache .hypothesis
	find kvnode client tests tools -name __pycache__ -type d -prune -exec rm -rf {} +
