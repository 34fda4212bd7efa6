# kvnode: `make help` lists the targets.

# The first interpreter that is new enough and really runs: a version manager has shims for versions that are not active.
PYTHON ?= $(shell for name in python3.11 python3 python3.12 python3.13 python3.14 python3.15; do \
	$$name -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null && command -v $$name && break; done)
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.set-up
PYTEST := $(BIN)/python -m pytest
# Debian has a package of its own for what brings pip into a new environment; a pip that is there does that as well.
VENV_OF_PYTHON = if "$(PYTHON)" -c 'import ensurepip' 2>/dev/null; then "$(PYTHON)" -m venv $(VENV); else \
	"$(PYTHON)" -m venv --without-pip $(VENV) && "$(PYTHON)" -m pip --quiet --python $(BIN)/python install pip; fi
# What is installed in .venv has the versions that the last commit was tested with.
INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt
MINUTES ?= 2
SEEDS ?= 50
SCENARIO ?= all
JOBS ?= 2
# Most tests wait for part of their time, so there are more pytest workers than cores.
WORKERS ?= 4
PARALLEL = -n $(WORKERS) --dist worksteal
# Tests that start clusters share them within a file.
PARALLEL_FILES = -n $(WORKERS) --dist loadfile
# These tests run on the sources. `make test` leaves out those with the marker `slow`.
SOURCE_TESTS := $(addprefix tests/,lint unit component golden fuzz wire sim nemesis)
# These tests run on the compiled wheels. `make test` runs those with the marker `smoke`.
# The packaging tests come first, because one of their files compiles for minutes and would otherwise finish alone.
WHEEL_TESTS := $(addprefix tests/,packaging systemd integration)
# These tests of the sources are repeated on the compiled wheels, because mypyc gives some Python code another meaning.
REPEATED_TESTS := $(addprefix tests/,unit golden sim/directed component/kvwire component/storage)
# With PYTHONSAFEPATH, `python -m kvnode` does not find the sources in the working directory.
WHEEL_PYTHON := PYTHONSAFEPATH=1 PATH="$(CURDIR)/.venv-wheel/bin:$(CURDIR)/$(BIN):$$PATH" .venv-wheel/bin/python
WHEEL_PYTEST := $(WHEEL_PYTHON) -m pytest -o pythonpath=
# These tests notice first that a dependency behaves differently.
DEPENDENCY_TESTS := tests/unit tests/component tests/sim/directed tests/golden tests/integration/test_serve.py \
	$(wildcard tests/wire/test_tls_*.py tests/wire/test_interop_*.py)
# Where `make install` puts things, each below DESTDIR, and the interpreter that installed nodes run with.
DESTDIR ?=
appdir ?= /opt/kvnode
bindir ?= /usr/local/bin
unitdir ?= /usr/lib/systemd/system
sysusersdir ?= /usr/lib/sysusers.d
tmpfilesdir ?= /usr/lib/tmpfiles.d
examplesdir ?= /usr/share/kvnode/examples
# A directory with the result of `make wheels`, which `make install` then takes instead of compiling.
WHEELS ?=
SYSTEM_PYTHON ?= /usr/bin/python3
INSTALLER = "$(SYSTEM_PYTHON)" -B tools/install.py
DIRECTORIES := destdir appdir bindir unitdir sysusersdir tmpfilesdir examplesdir
destdir = $(DESTDIR)
# Tests start nodes and kvctl by the hundred: Python may keep what it compiled, whatever the caller's environment says.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.PHONY: help setup upgrade newest run demo quick test test-sources test-slow tools workflows compiled-wheels wheel-venv coverage check fmt lint type proto proto-check house-rules unit unit-lowest packaging golden fuzz properties fuzz-wire sim sim-replay sim-soak nemesis endurance mutants integration systemd-test bench curves bench-wire compiled interpreted wheels install uninstall clean

help: ## Print this list.
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  %-13s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: $(STAMP) ## Make .venv with the server, the client, kvctl and the development tools; quick when nothing changed.

$(BIN)/pip:
	@test -n "$(PYTHON)" || { echo "kvnode needs Python 3.11 or newer; none was found. Say PYTHON=/path/to/python3." >&2; exit 1; }
	@"$(PYTHON)" -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
		|| { echo "kvnode needs Python 3.11 or newer; $(PYTHON) is older. Say PYTHON=/path/to/python3.11." >&2; exit 1; }
	@{ $(VENV_OF_PYTHON); } \
		|| { rm -rf $(VENV); echo "An environment needs Python's venv module: on Debian, apt-get install python3-venv." >&2; exit 1; }

# A dependency without a wheel for this Python needs its own build requirements, so only our packages skip build isolation.
$(STAMP): constraints.txt pyproject.toml client/pyproject.toml | $(BIN)/pip
	$(BIN)/python -B -c 'from tools import wheels; print(*wheels.requirements("kvnode[dev]", "kvnode-client[cli]"), sep="\n")' \
		> $(VENV)/requirements.txt
	$(INSTALL) setuptools --requirement $(VENV)/requirements.txt
	$(INSTALL) --no-build-isolation --no-deps -e ./client -e .
	@touch $@

upgrade: setup ## Move constraints.txt to the newest versions that pyproject.toml allows, show what moved, and run all tests.
	$(BIN)/python tools/upgrade.py
	$(MAKE) --no-print-directory test test-slow

newest: ## Run the quick tests with the newest version of everything, whatever constraints.txt says, in .venv-newest.
	"$(PYTHON)" -m venv --clear .venv-newest
	.venv-newest/bin/python -m pip install --quiet --disable-pip-version-check -e "./client[cli]" -e ".[dev]"
	.venv-newest/bin/python -m pytest -q -n $(JOBS) --dist worksteal $(DEPENDENCY_TESTS)

run: setup ## Run a one-node cluster in the foreground on 127.0.0.1:7401, for trying things out; data in build/local.
	$(BIN)/kvnode run --preset local --node.data_dir build/local

demo: setup ## Start three nodes, break things, and show what the cluster does about it; TRANSPORT=kvwire or grpcio.
	$(BIN)/kvctl demo $(if $(TRANSPORT),--transport $(TRANSPORT))

quick: setup ## Check types, and run the house rules, the unit tests and the dialogues, except for the slow ones.
	$(BIN)/mypy
	$(PYTEST) -q $(PARALLEL) -m "not slow" tests/lint tests/unit tests/golden

test: ## The first tier, within seven minutes: set up, check, and run the fast tests and a few real clusters.
	$(MAKE) --no-print-directory --jobs 3 --output-sync=target wheel-venv lint type proto-check test-sources
	$(WHEEL_PYTEST) $(PARALLEL_FILES) -m smoke $(WHEEL_TESTS)

test-sources: setup ## Run the fast tests on the sources.
	$(PYTEST) -q $(PARALLEL) -m "not slow" $(SOURCE_TESTS)

test-slow: wheel-venv workflows ## The second tier: every deterministic test that `make test` leaves out. `make tools` installs what it needs.
	$(PYTEST) -q $(PARALLEL) -m slow $(SOURCE_TESTS)
	$(WHEEL_PYTEST) -q $(PARALLEL) -m "not slow and not interpreted" $(REPEATED_TESTS)
	$(BIN)/python tools/lowest.py --quick
	KVNODE_TRANSPORT=grpcio $(WHEEL_PYTEST) -q $(PARALLEL_FILES) -m "not any_transport" tests/integration
	$(WHEEL_PYTEST) $(PARALLEL_FILES) --no-loadscope-reorder -m "not smoke" $(WHEEL_TESTS)

tools: ## Install the programs that `make test-slow` needs. It needs Debian or Ubuntu, root and micromamba.
	.ci/install-tools

workflows: ## Check the GitHub Actions workflows with actionlint.
	PATH="$$PATH:build/tools/bin" actionlint -shellcheck= -pyflakes= .github/workflows/*.yml

compiled-wheels: | $(BIN)/pip ## Compile the wheels that the tests use, unless the sources are unchanged.
	$(BIN)/python -B -m tests.packaging.stage wheels

wheel-venv: compiled-wheels setup ## Make .venv-wheel, in which the tests with real processes run on the compiled wheels.
	$(BIN)/python -m tests.packaging.stage venv

coverage: export COVERAGE_DIRECTORY = $(CURDIR)/build/coverage
coverage: setup ## Measure line and branch coverage, including subprocesses, of all tests or of TESTS; see build/coverage/index.html.
	rm -rf $(COVERAGE_DIRECTORY)
	$(BIN)/coverage run -m pytest -q $(PARALLEL_FILES) $(or $(TESTS),$(SOURCE_TESTS) tests/integration); \
		status=$$?; $(BIN)/python tools/coverage_report.py && exit $$status

check: lint type proto-check house-rules ## Everything that needs no running code: style, types, protos, house rules.

fmt: setup ## Format the code and sort its imports.
	$(BIN)/ruff check --quiet --fix-only .
	$(BIN)/ruff format .

lint: setup ## Look for mistakes, unformatted code and imports that break the layers.
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	PYTHONPATH=client $(BIN)/lint-imports --no-cache
	$(BIN)/pydoclint --quiet client/kvclient client/kvcommon

type: setup ## Check types, strictly.
	$(BIN)/mypy

proto: setup ## Regenerate client/kvapi from protos/.
	$(BIN)/python tools/proto.py generate

proto-check: setup ## Check that client/kvapi is what protos/ generates; lint protos/ and look for breaking changes.
	$(BIN)/python tools/proto.py check

house-rules: setup ## Check the house rules: banned imports, docstrings, leftovers.
	$(PYTEST) -q tests/lint

unit: setup ## Run the unit tests.
	$(PYTEST) -q tests/unit

unit-lowest: setup ## Run the unit tests, and a cluster, with the lowest versions of all dependencies that pyproject.toml allows.
	$(BIN)/python tools/lowest.py

packaging: wheel-venv ## Test the wheels, `make install` and `make uninstall`.
	$(WHEEL_PYTEST) -q tests/packaging

golden: setup ## Run the golden dialogues of the protocols.
	$(PYTEST) -q tests/golden

fuzz: setup ## Feed arbitrary and damaged bytes to all that reads from outside, EXAMPLES (10) times as often, for a round or SECONDS (60).
	$(BIN)/python -m tests.fuzz.run --seconds $(or $(SECONDS),60) --factor $(or $(EXAMPLES),10)

properties: setup ## Run the property tests outside tests/fuzz with new random examples.
	$(PYTEST) -q $(PARALLEL) -m hypothesis --hypothesis-profile random tests/unit tests/component

fuzz-wire: setup ## Fuzz the transport guided by coverage (atheris, which is installed for it), each role for SECONDS (60).
	$(INSTALL) -e ".[fuzz]"
	$(BIN)/python -m tests.fuzz.atheris_wire server -max_total_time=$(or $(SECONDS),60)
	$(BIN)/python -m tests.fuzz.atheris_wire client -max_total_time=$(or $(SECONDS),60)

sim: setup ## Run SEEDS (50) fresh seeds of the deterministic simulator, in SCENARIO (all), on all cores.
	$(BIN)/python -m tests.sim.run --seeds $(SEEDS) --scenario $(SCENARIO)

sim-replay: setup ## Run a SEED of a SCENARIO again; WITHOUT="kill,pause" leaves faults out, TRACE=file keeps the whole trace.
	@test -n "$(SEED)" || { echo "Which one? make sim-replay SCENARIO=crashes SEED=1f2e3d.42, as a failure prints it." >&2; exit 1; }
	$(BIN)/python -m tests.sim.run --scenario $(SCENARIO) --seed $(SEED) --without "$(WITHOUT)" $(if $(TRACE),--trace $(TRACE))

sim-soak: setup ## Run as many fresh seeds as MINUTES (2) permit; failures do not end it.
	$(BIN)/python -m tests.sim.run --minutes $(MINUTES) --scenario $(SCENARIO) --keep-going --places

nemesis: wheel-venv ## Break real nodes for MINUTES (2) under load, and judge what clients saw; SEED=... repeats a run's choices.
	$(WHEEL_PYTHON) -m tests.nemesis.run --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

endurance: wheel-venv ## Run real nodes for MINUTES (60) under load and faults: memory, descriptors and disk use must level off.
	$(WHEEL_PYTHON) -m tests.nemesis.endurance $(if $(filter-out file,$(origin MINUTES)),--minutes $(MINUTES))

mutants: setup ## Put known bugs into the product, or ONLY one, one at a time: the simulator must find 95 % of them.
	$(BIN)/python -m tests.sim.mutants $(if $(ONLY),--only $(ONLY))

integration: wheel-venv ## Run the tests with real processes and real disks; TRANSPORT=kvwire or grpcio carries gRPC in them.
	KVNODE_TRANSPORT=$(TRANSPORT) $(WHEEL_PYTEST) -q $(PARALLEL_FILES) tests/integration

systemd-test: wheel-venv ## Run the tests of units on machines with a real systemd, made of namespaces; they need root.
	$(WHEEL_PYTEST) -q tests/systemd

bench: setup ## Set kvnode beside etcd (on PATH, or ETCD=...), in five minutes; ARGS="--overload" or "--failover 20" for those.
	$(BIN)/python benchmarks/bench.py $(ARGS)

curves: setup ## Measure how throughput grows with callers, values, shards, nodes and keys; ARGS="--only shards" for one of them.
	$(BIN)/python benchmarks/curves.py $(ARGS)

bench-wire: setup ## Measure kvwire beside grpcio, in five minutes; ARGS="--quick" takes one, "--million" looks for growth, too.
	$(BIN)/python benchmarks/wire.py $(ARGS)

compiled: setup ## Compile the busiest modules in place, as `make install` does: up to three times the speed. Needs gcc and Python.h.
	$(BIN)/python tools/compiled.py

interpreted: ## Take `make compiled` back: after it, changes of compiled modules count only when it is run again.
	$(BIN)/python tools/compiled.py --clean

wheels: setup ## Build the wheels of kvnode and kvnode-client into dist/.
	$(BIN)/python tools/wheels.py dist

install: ## Install kvnode in /opt/kvnode, its programs and systemd's files; below DESTDIR if given. Also an upgrade.
	@$(INSTALLER) install --wheels="$(WHEELS)" $(foreach name,$(DIRECTORIES),--$(name)="$($(name))")

uninstall: ## Remove what `make install` put there; never configuration and data.
	@$(INSTALLER) uninstall $(foreach name,$(DIRECTORIES),--$(name)="$($(name))")

clean: ## Remove everything that is built, .venv too.
	rm -rf $(VENV) .venv-proto .venv-lowest .venv-newest .venv-wheel build client/build dist *.egg-info client/*.egg-info
	rm -rf .mypy_cache .pytest_cache .ruff_cache .hypothesis
	find kvnode client tests tools -name __pycache__ -type d -prune -exec rm -rf {} +
