"""Lists the modules that mypyc compiles, and builds them as extension modules.

    python tools/compiled.py            # compile the modules in place
    python tools/compiled.py --clean    # remove the compiled modules

The listed modules are the hot paths of a busy node, and the same sources also run interpreted. They have no
coroutines and follow the rules in `tests/lint/compiled.py`, because mypyc changes the meaning of some valid
Python. See docs/adr/0011-compiled-by-mypyc.md.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
BUILD = "build/compiled"
"""The directory for generated C sources and object files, relative to each key of `PACKAGES`."""
SWITCH = "KVNODE_COMPILED"
"""The environment variable that makes a build compile the modules when it is set to 1."""
MYPYC = "mypy>=2.5,<2.6"
"""The additional build requirement of a compiled build."""
OPT_LEVEL = "KVNODE_OPT_LEVEL"
"""The environment variable for the C compiler's optimization level, which defaults to 2."""

CLIENT = (
    "kvclient/_backend/null_mutex.py",
    "kvclient/_batcher.py",
    "kvclient/_concurrency_limit.py",
    "kvclient/_health.py",
    "kvclient/_lanes.py",
    "kvclient/_routing.py",
    "kvclient/_session.py",
    "kvcommon/hashing.py",
    "kvcommon/histogram.py",
    "kvwire/client/connection.py",
    "kvwire/client/stream.py",
    "kvwire/core/callbacks.py",
    "kvwire/core/codes.py",
    "kvwire/core/compression.py",
    "kvwire/core/connection.py",
    "kvwire/core/frames.py",
    "kvwire/core/headers.py",
    "kvwire/core/hpack.py",
    "kvwire/core/large_messages.py",
    "kvwire/core/limits.py",
    "kvwire/core/memory_quota.py",
    "kvwire/core/metadata.py",
    "kvwire/core/rate_limits.py",
    "kvwire/core/receive_buffer.py",
    "kvwire/core/scheduler.py",
    "kvwire/core/stream.py",
    "kvwire/server/call.py",
    "kvwire/server/connection.py",
    "kvwire/server/dispatcher.py",
    "kvwire/server/method.py",
    "kvwire/server/request_validation.py",
    "kvwire/server/responses.py",
)
SERVER = (
    "kvnode/api/admission.py",
    "kvnode/api/auth/authorization.py",
    "kvnode/api/auth/authorizer.py",
    "kvnode/api/auth/kv_guard.py",
    "kvnode/api/auth/ownership.py",
    "kvnode/api/auth/policy.py",
    "kvnode/api/batch.py",
    "kvnode/api/client_calls.py",
    "kvnode/api/kv_service.py",
    "kvnode/api/methods.py",
    "kvnode/api/peer_streams.py",
    "kvnode/api/relayed.py",
    "kvnode/api/validation/kv.py",
    "kvnode/api/validation/lease.py",
    "kvnode/api/validation/peer.py",
    "kvnode/api/validation/txn.py",
    "kvnode/backup/shard_delta.py",
    "kvnode/backup/shard_snapshot.py",
    "kvnode/codec/messages.py",
    "kvnode/codec/protobuf.py",
    "kvnode/concurrency/lock_claims.py",
    "kvnode/concurrency/prepare_queue.py",
    "kvnode/etcd/calls.py",
    "kvnode/etcd/dispatch.py",
    "kvnode/etcd/encoding.py",
    "kvnode/etcd/operations.py",
    "kvnode/etcd/validation.py",
    "kvnode/etcd/watcher.py",
    "kvnode/invariant.py",
    "kvnode/limits.py",
    "kvnode/rules.py",
    "kvnode/memory_budget.py",
    "kvnode/observability/activity.py",
    "kvnode/observability/key_sample.py",
    "kvnode/observability/outcomes.py",
    "kvnode/observability/recorder.py",
    "kvnode/observability/rpc.py",
    "kvnode/observability/slow_log.py",
    "kvnode/observability/span_context.py",
    "kvnode/observability/spans.py",
    "kvnode/observability/stages.py",
    "kvnode/observability/tally.py",
    "kvnode/observability/token_bucket.py",
    "kvnode/observability/trace_selection.py",
    "kvnode/observability/tracing.py",
    "kvnode/observability/wal_timings.py",
    "kvnode/peer/append_pipeline.py",
    "kvnode/peer/fast_handler.py",
    "kvnode/peer/header.py",
    "kvnode/peer/heartbeats.py",
    "kvnode/peer/outbox.py",
    "kvnode/peer/relay.py",
    "kvnode/peer/relay_server.py",
    "kvnode/protocol/clock.py",
    "kvnode/protocol/counter_value.py",
    "kvnode/protocol/eventual/conflict.py",
    "kvnode/protocol/eventual/content.py",
    "kvnode/protocol/eventual/gaps.py",
    "kvnode/protocol/eventual/pending.py",
    "kvnode/protocol/eventual/seen.py",
    "kvnode/protocol/eventual/watermarks.py",
    "kvnode/protocol/eventual/write.py",
    "kvnode/protocol/lease_clock.py",
    "kvnode/protocol/raft/candidate.py",
    "kvnode/protocol/raft/configuration.py",
    "kvnode/protocol/raft/core.py",
    "kvnode/protocol/raft/decoded.py",
    "kvnode/protocol/raft/follower.py",
    "kvnode/protocol/raft/leader.py",
    "kvnode/protocol/raft/leader_history.py",
    "kvnode/protocol/raft/log.py",
    "kvnode/protocol/raft/messages.py",
    "kvnode/protocol/raft/progress.py",
    "kvnode/protocol/raft/quorum.py",
    "kvnode/protocol/raft/role.py",
    "kvnode/protocol/raft/validation.py",
    "kvnode/protocol/two_phase_commit/attempt.py",
    "kvnode/protocol/two_phase_commit/coordinator.py",
    "kvnode/protocol/two_phase_commit/lock_queue.py",
    "kvnode/protocol/two_phase_commit/locks.py",
    "kvnode/protocol/two_phase_commit/messages.py",
    "kvnode/protocol/two_phase_commit/participant.py",
    "kvnode/protocol/two_phase_commit/results.py",
    "kvnode/protocol/two_phase_commit/sorted_masks.py",
    "kvnode/routing/forwarder.py",
    "kvnode/routing/leader_client.py",
    "kvnode/routing/operation.py",
    "kvnode/routing/own_writes.py",
    "kvnode/routing/planner.py",
    "kvnode/routing/prefix_deletion.py",
    "kvnode/routing/proposer.py",
    "kvnode/routing/range_page.py",
    "kvnode/routing/range_read.py",
    "kvnode/routing/ranges.py",
    "kvnode/routing/read_index.py",
    "kvnode/routing/reads.py",
    "kvnode/routing/responses.py",
    "kvnode/routing/session.py",
    "kvnode/routing/shard_map.py",
    "kvnode/routing/shared_writes.py",
    "kvnode/routing/writes.py",
    "kvnode/runtime/call.py",
    "kvnode/runtime/clock.py",
    "kvnode/runtime/deadlines.py",
    "kvnode/runtime/driver.py",
    "kvnode/runtime/incarnations.py",
    "kvnode/runtime/next_iteration.py",
    "kvnode/runtime/prefetch.py",
    "kvnode/runtime/request_context.py",
    "kvnode/runtime/waiters.py",
    "kvnode/runtime/wal_batch.py",
    "kvnode/runtime/write_throttle.py",
    "kvnode/scheduling/fair_queue.py",
    "kvnode/scheduling/scheduler.py",
    "kvnode/scheduling/shared_limit.py",
    "kvnode/security/authenticator.py",
    "kvnode/shard/apply_result.py",
    "kvnode/shard/blocked_writes.py",
    "kvnode/shard/budget.py",
    "kvnode/shard/changed_keys.py",
    "kvnode/shard/client_sessions.py",
    "kvnode/shard/counters.py",
    "kvnode/shard/evaluate.py",
    "kvnode/shard/event_buffer.py",
    "kvnode/shard/eventual_writes.py",
    "kvnode/shard/expiry.py",
    "kvnode/shard/gc.py",
    "kvnode/shard/growth.py",
    "kvnode/shard/keyspace/change_index.py",
    "kvnode/shard/keyspace/commands.py",
    "kvnode/shard/keyspace/deletion.py",
    "kvnode/shard/keyspace/deletion_steps.py",
    "kvnode/shard/keyspace/evaluate.py",
    "kvnode/shard/keyspace/history.py",
    "kvnode/shard/keyspace/kinds.py",
    "kvnode/shard/keyspace/leases.py",
    "kvnode/shard/keyspace/request_limits.py",
    "kvnode/shard/keyspace/requests.py",
    "kvnode/shard/keyspace/view.py",
    "kvnode/shard/lease_commands.py",
    "kvnode/shard/leases.py",
    "kvnode/shard/pending_rows.py",
    "kvnode/shard/placement.py",
    "kvnode/shard/prefix_deletion.py",
    "kvnode/shard/prepared_transactions.py",
    "kvnode/shard/proposals.py",
    "kvnode/shard/quarantine.py",
    "kvnode/shard/read.py",
    "kvnode/shard/ready.py",
    "kvnode/shard/replica.py",
    "kvnode/shard/result_recorder.py",
    "kvnode/shard/row_layout.py",
    "kvnode/shard/row_spans.py",
    "kvnode/shard/row_validation.py",
    "kvnode/shard/row_writer.py",
    "kvnode/shard/rows.py",
    "kvnode/shard/sequencer.py",
    "kvnode/shard/sequences.py",
    "kvnode/shard/staleness.py",
    "kvnode/shard/split_rows.py",
    "kvnode/shard/state_machine.py",
    "kvnode/shard/superseded.py",
    "kvnode/shard/tombstone_archive.py",
    "kvnode/shard/transaction_requests.py",
    "kvnode/shard/transaction_table.py",
    "kvnode/shard/version.py",
    "kvnode/shard/waiters.py",
    "kvnode/space/accounting.py",
    "kvnode/space/admission.py",
    "kvnode/space/log_budget.py",
    "kvnode/space/measurements.py",
    "kvnode/space/peers.py",
    "kvnode/storage/checksums.py",
    "kvnode/storage/digests.py",
    "kvnode/storage/fragments.py",
    "kvnode/storage/frame.py",
    "kvnode/storage/live_records.py",
    "kvnode/storage/long_keys.py",
    "kvnode/storage/memtable.py",
    "kvnode/storage/page_cache.py",
    "kvnode/storage/records.py",
    "kvnode/storage/snapshot.py",
    "kvnode/storage/store_reader.py",
    "kvnode/storage/wal.py",
    "kvnode/storage/wal_index.py",
    "kvnode/transactions/collect.py",
    "kvnode/transactions/coordinators.py",
    "kvnode/transactions/decisions.py",
    "kvnode/transactions/participants.py",
    "kvnode/transactions/split.py",
    "kvnode/transactions/transaction.py",
    "kvnode/types.py",
    "kvnode/watch/event_batch.py",
    "kvnode/watch/filter.py",
    "kvnode/watch/output.py",
    "kvnode/watch/stream.py",
    "kvnode/watch/watcher.py",
    "kvnode/watch/watcher_group.py",
)
PACKAGES = {"client": CLIENT, ".": SERVER}
"""The compiled modules, by the directory that their paths are relative to."""
NO_COMPILER = (
    "cannot compile kvnode, because there is no C compiler or no Python.h."
    " On Debian, run: apt-get install gcc python3-dev"
)


def setup_arguments(packages: Mapping[str, Sequence[str]]) -> dict[str, Any]:
    """Return the arguments of `setup()`, which compile the modules if `SWITCH` is set to 1.

    Args:
        packages: The modules to compile, by their directory relative to setup.py.
    """
    arguments: dict[str, Any] = {"cmdclass": _commands()}
    setting = os.environ.get(SWITCH) or "0"
    if setting not in ("0", "1"):
        sys.exit(f"{SWITCH} is {setting!r}, but it must be 1 to compile, or 0 for pure Python")
    if setting == "0":
        return arguments
    if not can_compile():
        sys.exit(NO_COMPILER)
    # The installer first asks for the build requirements, so mypyc is not available in every call.
    arguments["setup_requires"] = [MYPYC] if "egg_info" in sys.argv else []
    if {"bdist_wheel", "build_ext"} & set(sys.argv):
        arguments["options"] = {"build_ext": {"parallel": os.cpu_count()}}
        arguments["ext_modules"] = [
            extension for directory, files in packages.items() for extension in _extensions(directory, files)
        ]
    return arguments


def _extensions(directory: str, modules: Sequence[str]) -> list[Any]:
    """Generate the C sources of `modules`, and return their extension modules for setuptools."""
    from mypyc.build import mypycify

    files = [f"--config-file={ROOT}/tools/mypyc.ini", *modules]
    # Build one library per top-level package, so that its modules call each other directly and share one copy
    # of mypyc's runtime.
    tops = sorted({module.split("/")[0] for module in modules})
    groups: list[tuple[list[str], str | None]] = [
        ([module for module in modules if module.startswith(f"{top}/")], f"{top}.compiled") for top in tops
    ]
    level = os.environ.get(OPT_LEVEL, "2")
    # Tracebacks show the paths that mypyc was given, and Python looks for them relative to sys.path.
    with contextlib.chdir(directory):
        extensions: list[Any] = mypycify(
            files, opt_level=level, debug_level="0", separate=groups, multi_file=True, target_dir=BUILD
        )
    for extension in extensions:
        # The extra include directory works around findings/mypyc_group_in_a_package.sh.
        includes = [*extension.include_dirs, f"{BUILD}/{extension.name.split('.')[0]}"]
        extension.include_dirs = [str(Path(directory, path)) for path in includes]
        extension.sources = [str(Path(directory, path)) for path in extension.sources]
        extension.depends = [str(Path(directory, path)) for path in extension.depends]
        extension.extra_compile_args = [*extension.extra_compile_args, "-fvisibility=hidden", "-fno-plt"]
        if extension.name.startswith("kvclient."):
            # This library calls kvcommon's, so it has to work around findings/mypyc_group_calls_group.sh.
            extension.extra_compile_args.append("-fcommon")
    return extensions


def _commands() -> dict[str, Any]:
    """Return the setuptools commands that replace the standard ones."""
    from setuptools.command.bdist_wheel import bdist_wheel
    from setuptools.command.build_ext import build_ext
    from setuptools.command.sdist import sdist

    class SdistWithBuildInputs(sdist):
        """An sdist command that adds the build's inputs.

        MANIFEST.in cannot list them, because they are outside the client's project directory.
        """

        def make_release_tree(self, base_dir: str, files: list[str]) -> None:
            super().make_release_tree(base_dir, files)
            Path(base_dir, "tools").mkdir(exist_ok=True)
            for name in ("tools/compiled.py", "tools/mypyc.ini"):
                Path(base_dir, name).unlink(missing_ok=True)  # It may be a hard link to the original.
                shutil.copy(ROOT / name, Path(base_dir, name))

    class CleanBdistWheel(bdist_wheel):
        """A bdist_wheel command that first removes the output of earlier builds.

        pip builds inside a clone, and setuptools would package the modules that have been deleted since.
        """

        def run(self) -> None:
            for directory in (self.get_finalized_command("build").build_lib, self.bdist_dir):
                shutil.rmtree(directory, ignore_errors=True)
            super().run()

    class ParallelBuildExt(build_ext):
        """A build_ext command that compiles the files of one library in parallel."""

        def build_extensions(self) -> None:
            compile_serially = self.compiler.compile
            with ThreadPoolExecutor(os.cpu_count()) as pool:

                def compile_in_parallel(sources: list[str], **options: Any) -> list[str]:
                    return list(pool.map(lambda source: compile_serially([source], **options)[0], sources))

                self.compiler.compile = compile_in_parallel
                super().build_extensions()

    return {"bdist_wheel": CleanBdistWheel, "build_ext": ParallelBuildExt, "sdist": SdistWithBuildInputs}


def can_compile() -> bool:
    """Return whether this machine has a C compiler and the headers of this Python."""
    compiler = (os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc").split()
    include = sysconfig.get_path("include")
    with tempfile.TemporaryDirectory() as scratch:
        source = Path(scratch, "probe.c")
        source.write_text("#include <Python.h>\n")
        command = [*compiler, f"-I{include}", "-c", source, "-o", source.with_suffix(".o")]
        try:
            return (
                subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL).returncode == 0
            )
        except OSError:
            return False


def clean() -> None:
    """Remove the modules that were compiled in place, so that Python imports the sources again."""
    for package in PACKAGES:
        shutil.rmtree(ROOT / package / BUILD, ignore_errors=True)
        for directory in ROOT.joinpath(package).glob("kv*"):
            for library in directory.rglob("*.so"):
                library.unlink()


def main() -> int:
    """Compile the modules in place. With `--clean`, only remove the compiled modules."""
    clean()
    if sys.argv[1:] == ["--clean"]:
        return 0
    directories = [f"--build-temp={BUILD}/temp", f"--build-lib={BUILD}/lib"]
    command = [sys.executable, "setup.py", "--quiet", "build_ext", "--inplace", *directories]
    return subprocess.run(command, cwd=ROOT, env={**os.environ, SWITCH: "1"}).returncode


if __name__ == "__main__":
    sys.exit(main())
