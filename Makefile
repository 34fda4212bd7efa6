# kvnode: `make help` lists the targets.

# The first interpreter that is new enough and runs. Version managers also have shims for inactive versions.
PYTHON ?= $(shell for name in python3.14 python3 python3.15; do \
	$$name -c 'import sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null && command -v $$name && break; done)
VENV := .venv
BIN := $(VENV)/bin
PYTEST := $(BIN)/python -m pytest
# Debian ships ensurepip in a separate package. Without it, the system's pip installs pip into .venv.
VENV_OF_PYTHON = if "$(PYTHON)" -c 'import ensurepip' 2>/dev/null; then "$(PYTHON)" -m venv $(VENV); else \
	"$(PYTHON)" -m venv --without-pip $(VENV) && "$(PYTHON)" -m pip --quiet --python $(BIN)/python install pip; fi
PIP_INSTALL := $(BIN)/python -m pip install -qq --disable-pip-version-check --no-compile --constraint constraints.txt
DEPENDENCY_FILES := constraints.txt pyproject.toml client/pyproject.toml
# With PYTHONSAFEPATH, `python -m kvnode` does not find the sources in the working directory.
WHEEL_PYTHON := PYTHONSAFEPATH=1 PATH="$(CURDIR)/.venv-wheel/bin:$(CURDIR)/$(BIN):$$PATH" .venv-wheel/bin/python
WHEEL_PYTEST := $(WHEEL_PYTHON) -m pytest -o pythonpath=
# These tests are the first to fail when a new release of a dependency behaves differently.
DEPENDENCY_TESTS := tests/unit tests/component tests/sim/directed tests/golden tests/integration/test_serve.py \
	$(wildcard tests/wire/test_tls_*.py tests/wire/test_interop_*.py)
COMMA := ,
SEEDS ?= 50
SCENARIO ?= all
SIM_LIMITS = $(strip $(if $(MINUTES),--minutes $(MINUTES)) $(if $(CPU_MINUTES),--cpu-minutes $(CPU_MINUTES)))
# The output directory of `make dist` and `make deb`.
DIST ?= dist
# The tests start hundreds of Python processes, so always let them cache bytecode.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.PHONY: help demo run test test-all check fmt generate sim bench docs setup tools wheel-venv lock upgrade newest sim-replay mutants nemesis nemesis-eventual endurance fuzz fuzz-wire properties etcd-differential etcd-compat celery-suite coverage docs-serve pictures compiled interpreted dist deb clean

help:
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  %-10s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@echo "CONTRIBUTING.md describes the targets for releases, dependencies and long randomized runs."

demo: $(VENV)/.product ## Start three nodes, inject failures, and show how the cluster recovers.
	@$(BIN)/kvctl demo $(if $(TRANSPORT),--transport $(TRANSPORT))

run: $(VENV)/.product ## Run a single node on 127.0.0.1:7401, with its data in build/local.
	$(BIN)/kvnode run --preset local --node.data_dir build/local

test: setup ## Run the checks, the fast tests and a few real clusters. ONLY="site systemd" runs other groups.
	@$(BIN)/python -m tools.ci $(ONLY)

test-all: ## Run every group of tests completely. This needs Debian, root and micromamba.
	@.ci/run --all

check: setup ## Check style, types, import layers, protos and the project's conventions.
	@$(BIN)/python -m tools.ci style types conventions protos

fmt: setup ## Format the code and sort its imports.
	$(BIN)/ruff check --quiet --fix-only .
	$(BIN)/ruff format .

generate: setup ## Regenerate the protobuf code, the blocking client, the dashboard and the references in docs/.
	$(BIN)/python tools/proto.py generate
	$(BIN)/python tools/codec.py generate
	$(BIN)/python tools/unasync.py
	$(BIN)/python tools/dashboard.py
	$(BIN)/python tools/doc_tables.py
	$(BIN)/python -m tools.reference

sim: setup ## Simulate SEEDS (50) new seeds in SCENARIO (all). MINUTES=60 compiles the simulator for a long run.
	$(BIN)/python -m $(if $(SIM_LIMITS),tests.sim.compiled $(SIM_LIMITS) --keep-going --crash-points,tests.sim.run --seeds $(SEEDS)) \
		--scenario $(SCENARIO)

bench: wheel-venv $(VENV)/.extra-bench ## Compare the compiled build with etcd. ARGS=--help lists the other benchmarks.
	$(BIN)/python -m benchmarks --python .venv-wheel/bin/python $(or $(ARGS),compare)

docs: $(VENV)/.extra-docs ## Build the documentation site into build/site. This needs npm.
	$(BIN)/python -m tools.docs_site build

# Environments. Everything in .venv has the version that constraints.txt pins.

$(BIN)/pip:
	@test -n "$(PYTHON)" || { echo "kvnode needs Python 3.14 or newer, but none was found. Set PYTHON=/path/to/python3." >&2; exit 1; }
	@"$(PYTHON)" -c 'import sys; sys.exit(sys.version_info < (3, 14))' \
		|| { echo "kvnode needs Python 3.14 or newer, but $(PYTHON) is older. Set PYTHON=/path/to/python3.14." >&2; exit 1; }
	@{ $(VENV_OF_PYTHON); } \
		|| { rm -rf $(VENV); echo "Cannot create $(VENV) without Python's venv module. On Debian, run: apt-get install python3-venv" >&2; exit 1; }

$(VENV)/.product: $(DEPENDENCY_FILES) | $(BIN)/pip
	@echo "Installing kvnode into $(VENV) ..."
	@$(PIP_INSTALL) --editable .
	@touch $@

$(BIN)/uv: constraints.txt | $(BIN)/pip
	@$(PIP_INSTALL) uv
	@touch $@

setup: $(VENV)/.development

$(VENV)/.development: $(DEPENDENCY_FILES) $(BIN)/uv
	@echo "Installing kvnode and the development tools into $(VENV) ..."
	@$(BIN)/python tools/dependencies.py development
	@touch $@ $(VENV)/.product

$(VENV)/.extra-%: $(VENV)/.development
	@echo "Installing the extra $* into $(VENV) ..."
	@$(BIN)/python tools/dependencies.py extra $*
	@touch $@

tools:
	@.ci/install-tools

wheel-venv: setup
	@$(BIN)/python -m tests.packaging.stage

# Dependencies. `lock` and `upgrade` do not need `setup`, which fails while the pins contradict pyproject.toml.

lock upgrade: $(BIN)/uv
	$(BIN)/python tools/dependencies.py $@
	-git --no-pager diff --unified=0 constraints.txt

newest:
	"$(PYTHON)" -m venv --clear .venv-newest
	.venv-newest/bin/python -m pip install --quiet --disable-pip-version-check -e ".[dev]"
	.venv-newest/bin/python -m pytest -q -n 2 --dist worksteal $(DEPENDENCY_TESTS)

# Randomized and long runs. See tests/README.md.

sim-replay: setup
	@test -n "$(SEED)" || { echo "SEED is not set. Example: make sim-replay SCENARIO=crashes SEED=1f2e3d.42" >&2; exit 1; }
	$(BIN)/python -m tests.sim.run --scenario $(SCENARIO) --seed $(SEED) --without "$(WITHOUT)" $(if $(TRACE),--trace $(TRACE))

mutants: setup
	$(BIN)/python -m tests.sim.mutants $(if $(MINUTES),--minutes $(MINUTES)) \
		$(if $(ONLY),--only $(ONLY),$(if $(MINUTES),--progress build/mutants-$$(git rev-parse --short HEAD).json))

nemesis: wheel-venv
	$(WHEEL_PYTHON) -m tests.nemesis.run $(if $(SEED),--seed $(SEED)) \
		$(if $(KILLS),--kills $(KILLS) --workloads set$(COMMA)register$(COMMA)bank,--minutes $(or $(MINUTES),2))

nemesis-eventual: wheel-venv
	$(WHEEL_PYTHON) -m tests.nemesis.run $(if $(SEED),--seed $(SEED)) \
		--workloads owner,sequence --partition-minutes $(or $(MINUTES),10) --kills $(or $(KILLS),100)

endurance: wheel-venv
	$(WHEEL_PYTHON) -m tests.nemesis.endurance $(if $(MINUTES),--minutes $(MINUTES))

fuzz: setup
	$(BIN)/python -m tests.fuzz.run --seconds $(or $(SECONDS),60) --factor $(or $(EXAMPLES),10)

fuzz-wire: $(VENV)/.extra-fuzz
	$(BIN)/python -m tests.fuzz.atheris_wire server -max_total_time=$(or $(SECONDS),60)
	$(BIN)/python -m tests.fuzz.atheris_wire client -max_total_time=$(or $(SECONDS),60)

properties: setup
	$(PYTEST) -q -n 2 --dist worksteal -m hypothesis --hypothesis-profile random tests/unit tests/component

etcd-differential: wheel-venv
	ETCD_SEEDS="$$(shuf -i 1-1000000000 -n $(SEEDS))" $(WHEEL_PYTEST) -q tests/integration/test_etcd_differential.py

etcd-compat: wheel-venv
	@.ci/install-tools postgresql golang-go golang-etcd-server-dev
	NO_SKIPS=1 $(WHEEL_PYTEST) -q tests/etcd_compat

celery-suite: setup
	$(BIN)/python tools/dependencies.py frameworks
	NO_SKIPS=1 .venv-frameworks/bin/python -m pytest -q tests/frameworks/celery_suite.py

coverage: export COVERAGE_DIRECTORY = $(CURDIR)/build/coverage
coverage: $(VENV)/.extra-test-slow
	rm -rf $(COVERAGE_DIRECTORY)
	$(BIN)/coverage run -m pytest -q -n 3 --dist loadfile \
		$(or $(TESTS),$(addprefix tests/,lint unit component golden fuzz wire sim nemesis integration)); \
		status=$$?; $(BIN)/python tools/coverage_report.py && exit $$status

# Documentation and builds.

docs-serve: $(VENV)/.extra-docs
	$(BIN)/python -m tools.docs_site serve

pictures: wheel-venv $(VENV)/.extra-test-slow
	$(WHEEL_PYTHON) -m tools.pictures

compiled: setup
	$(BIN)/python tools/compiled.py

interpreted:
	$(BIN)/python tools/compiled.py --clean

dist: | $(BIN)/pip
	@$(BIN)/python -B -m tools.dist "$(DIST)"

deb: | $(BIN)/pip
	@$(BIN)/python -B -m tools.dist "$(DIST)" --only-deb

clean:
	rm -rf $(VENV) .venv-* build client/build dist *.egg-info client/*.egg-info
	rm -rf .cache .mypy_cache .pytest_cache .ruff_cache .hypothesis
	find benchmarks kvnode client tests tools -name __pycache__ -type d -prune -exec rm -rf {} +
