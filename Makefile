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
# What mostly computes, quick ones first: one process more than there are cores, as some wait for time-outs or for each other.
COMPUTING := $(wildcard tests/tidy tests/unit tests/component tests/scripts tests/fuzz tests/wire tests/sim)
# What measures how long others must wait: one after the other, so that nothing else bends it.
ALONE := $(wildcard tests/wire/test_attacks_*.py $(addprefix tests/integration/test_,availability.py stalls.py rolling_restart.py resizing.py rotation.py stopping.py nemesis.py))
# What waits for time-outs and computes next to nothing: many at once, but beside nothing that computes.
WAITING := $(wildcard tests/wire/test_keepalive_*.py tests/wire/test_backoff_*.py)
# Clusters of real processes, of installed ones too: they wait for each other half of the time, so that a few files at once keep
# two cores busy.
REAL := $(wildcard tests/nemesis tests/integration tests/packaging)
# Tests that compile, or repeat other tests on compiled modules. They use both cores, so no cluster runs beside them.
COMPILED := $(wildcard tests/packaging/test_compiled.py tests/packaging/test_from_source.py)
# Of the clusters' tests what goes through every part of a transport, once more on the one that is not the default.
ON_BOTH := $(addprefix tests/integration/,test_serve.py test_bad_input.py test_watch.py)
# What notices first that a dependency behaves otherwise: all that runs without a cluster and without waiting, and one cluster.
QUICK := tests/unit tests/component tests/sim/directed tests/scripts $(wildcard tests/wire/test_tls_*.py tests/wire/test_interop_*.py) tests/integration/test_serve.py
# Whole machines, with systemd: they need root and namespaces, and are skipped elsewhere.
MACHINES := $(wildcard tests/systemd)
# What takes more than a second, and is part of `make test` all the same; of that, the clusters.
ESSENTIAL := $(shell grep -s '^tests/' tests/essential.txt)
ESSENTIAL_REAL := $(filter tests/integration/%,$(ESSENTIAL))
SHORT := -p tests.durations --within 1
# Where `make install` puts things, each below DESTDIR, and the interpreter that installed nodes run with.
DESTDIR ?=
appdir ?= /opt/kvnode
bindir ?= /usr/local/bin
unitdir ?= /usr/lib/systemd/system
sysusersdir ?= /usr/lib/sysusers.d
tmpfilesdir ?= /usr/lib/tmpfiles.d
examplesdir ?= /usr/share/kvnode/examples
SYSTEM_PYTHON ?= /usr/bin/python3
INSTALLER = "$(SYSTEM_PYTHON)" -B tools/install.py
DIRECTORIES := destdir appdir bindir unitdir sysusersdir tmpfilesdir examplesdir
destdir = $(DESTDIR)
WITHOUT = $(addprefix --ignore=,$(1))
# Tests start nodes and kvctl by the hundred: Python may keep what it compiled, whatever the caller's environment says.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.PHONY: help setup upgrade newest run demo test test-all stage check fmt lint type proto proto-check tidy unit unit-lowest packaging wheels install uninstall scripts fuzz fuzz-wire sim sim-replay sim-soak mutants nemesis integration systemd-test bench bench-wire curves prepare clean compiled interpreted quick durations oracle

help: ## Print this list.
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  %-13s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: $(STAMP) ## Make .venv with the server, the client, kvctl and the development tools; quick when nothing changed.

# A dependency without a wheel for this Python needs its own build requirements, so only our packages skip build isolation.
$(STAMP): constraints.txt pyproject.toml client/pyproject.toml
	@test -n "$(PYTHON)" || { echo "kvnode needs Python 3.11 or newer; none was found. Say PYTHON=/path/to/python3." >&2; exit 1; }
	@"$(PYTHON)" -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
		|| { echo "kvnode needs Python 3.11 or newer; $(PYTHON) is older. Say PYTHON=/path/to/python3.11." >&2; exit 1; }
	@test -x $(BIN)/pip || { $(VENV_OF_PYTHON); } \
		|| { rm -rf $(VENV); echo "An environment needs Python's venv module: on Debian, apt-get install python3-venv." >&2; exit 1; }
	$(BIN)/python -B -c 'from tools import wheels; print(*wheels.requirements("kvnode[dev]", "kvnode-client[cli]"), sep="\n")' \
		> $(VENV)/requirements.txt
	$(INSTALL) setuptools --requirement $(VENV)/requirements.txt
	$(INSTALL) --no-build-isolation --no-deps -e ./client -e .
	@touch $@

upgrade: setup ## Move constraints.txt to the newest versions that pyproject.toml allows, show what moved, and run all tests.
	$(BIN)/python tools/upgrade.py
	$(MAKE) --no-print-directory test-all

newest: ## Run the quick tests with the newest version of everything, whatever constraints.txt says, in .venv-newest.
	"$(PYTHON)" -m venv --clear .venv-newest
	.venv-newest/bin/python -m pip install --quiet --disable-pip-version-check -e "./client[cli]" -e ".[dev]"
	.venv-newest/bin/python -m pytest -q -n $(JOBS) --dist worksteal $(QUICK)

run: setup ## Run a one-node cluster in the foreground on 127.0.0.1:7401, for trying things out; data in build/local.
	$(BIN)/kvnode run --preset local --node.data_dir build/local

demo: setup ## Start three nodes, break things, and show what the cluster does about it; TRANSPORT=kvwire or grpcio.
	$(BIN)/kvctl demo $(if $(TRANSPORT),--transport $(TRANSPORT))

quick: setup ## Check types, and run what answers in two minutes: house rules, unit tests and dialogues, but for the slow ones.
	$(BIN)/mypy
	$(PYTEST) -q -p tests.durations --within 0.5 -n $(JOBS) --dist worksteal tests/tidy tests/unit tests/component tests/sim/directed tests/scripts

durations: setup ## Record how long the tests take that `make quick` and `make test` choose from.
	$(PYTEST) -q -p tests.durations --record -n $(JOBS) --dist worksteal $(COMPUTING)

test: export KVNODE_OPT_LEVEL = 0
test: ## Within ten minutes: `make check`, the tests that take under a second, and those of tests/essential.txt.
	$(MAKE) --no-print-directory --jobs 2 --output-sync=target stage check
	$(PYTEST) $(SHORT) -n 3 --dist worksteal $(filter-out tests/tidy,$(COMPUTING)) tests/nemesis $(call WITHOUT,$(ALONE) $(WAITING))
	$(PYTEST) $(SHORT) $(filter tests/wire/%,$(ALONE))
	$(PYTEST) $(SHORT) -n 4 --dist worksteal $(WAITING)
	$(PYTEST) -n 2 --dist worksteal $(filter-out tests/packaging/% $(ESSENTIAL_REAL),$(ESSENTIAL))
	PYTEST_ADDOPTS="$(SHORT)" $(PYTEST) $(filter tests/packaging/%,$(ESSENTIAL))
	KVNODE_TRANSPORT=other $(PYTEST) tests/integration/test_serve.py
	$(PYTEST) -n 3 --dist loadfile $(ESSENTIAL_REAL)

test-all: ## Check, and run all tests: about 45 minutes on two cores.
	$(MAKE) --no-print-directory --jobs 2 --output-sync=target prepare lint type proto-check
	$(PYTEST) -n 3 --dist worksteal $(COMPUTING) $(call WITHOUT,$(ALONE) $(WAITING))
	$(PYTEST) $(ALONE)
	$(PYTEST) -n 4 --dist worksteal $(WAITING)
	$(PYTEST) $(COMPILED)
	$(PYTEST) -n 3 --dist loadfile $(REAL) $(call WITHOUT,$(ALONE) $(COMPILED))
	KVNODE_TRANSPORT=other $(PYTEST) -n 2 --dist loadfile $(ON_BOTH)
	$(BIN)/python tools/lowest.py --quick
	$(PYTEST) -n 2 --dist loadfile $(MACHINES)

stage: ## Make the installation that tests need, in build/.
	"$(PYTHON)" -m tests.packaging.stage

prepare: stage setup ## Make that, and an environment with the lowest versions of all dependencies.
	$(BIN)/python tools/lowest.py --prepare

check: lint type proto-check tidy ## Everything that needs no running code: style, types, protos, house rules.

fmt: setup ## Format the code and sort its imports.
	$(BIN)/ruff check --quiet --fix-only .
	$(BIN)/ruff format .

lint: setup ## Look for mistakes and unformatted code.
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

type: setup ## Check types, strictly.
	$(BIN)/mypy

proto: setup ## Regenerate client/kvapi from protos/.
	$(BIN)/python tools/proto.py generate

proto-check: setup ## Check that client/kvapi is what protos/ generates; lint protos/ and look for breaking changes.
	$(BIN)/python tools/proto.py check

tidy: setup ## Check the house rules: banned imports, docstrings, leftovers.
	$(PYTEST) -q tests/tidy

unit: setup ## Run the unit tests.
	$(PYTEST) -q tests/unit

unit-lowest: setup ## Run the unit tests, and a cluster, with the lowest versions of all dependencies that pyproject.toml allows.
	$(BIN)/python tools/lowest.py

packaging: setup prepare ## Test the wheels, `make install` and `make uninstall`.
	$(PYTEST) -q tests/packaging

scripts: setup ## Run the golden dialogues of the protocols.
	$(PYTEST) -q tests/scripts

fuzz: setup ## Feed arbitrary and damaged bytes to all that reads from outside, EXAMPLES (10) times as often, for a round or SECONDS (60).
	$(BIN)/python -m tests.fuzz.run --seconds $(or $(SECONDS),60) --factor $(or $(EXAMPLES),10)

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

nemesis: setup ## Break real nodes for MINUTES (2) under load, and judge what clients saw; SEED=... repeats a run's choices.
	$(BIN)/python -m tests.nemesis.run --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

mutants: setup ## Put about a hundred known bugs into the product, or ONLY one, one at a time: the simulator must find 95 % of them.
	$(BIN)/python -m tests.sim.mutants $(if $(ONLY),--only $(ONLY))

integration: setup ## Run the tests with real processes and real disks; TRANSPORT=kvwire or grpcio carries gRPC in them.
	KVNODE_TRANSPORT=$(TRANSPORT) $(PYTEST) -q tests/integration

systemd-test: stage setup ## Run the tests of units on machines with a real systemd, made of namespaces; they need root.
	$(PYTEST) -q $(MACHINES)

oracle: setup ## Ask grpcio all that kvwire is asked, after a change of the tests or of grpcio; until then `make test` does it each time.
	WIRE_ORACLE=1 $(PYTEST) -q -n $(JOBS) --dist worksteal tests/wire
	$(BIN)/python -m tests.wire.oracle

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
	@$(INSTALLER) install $(foreach name,$(DIRECTORIES),--$(name)="$($(name))")

uninstall: ## Remove what `make install` put there; never configuration and data.
	@$(INSTALLER) uninstall $(foreach name,$(DIRECTORIES),--$(name)="$($(name))")

clean: ## Remove everything that is built, .venv too.
	rm -rf $(VENV) .venv-proto .venv-lowest .venv-newest build client/build dist *.egg-info client/*.egg-info
	rm -rf .mypy_cache .pytest_cache .ruff_cache .hypothesis
	find kvnode client tests tools -name __pycache__ -type d -prune -exec rm -rf {} +
