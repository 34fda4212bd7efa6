"""Tests for loading the configuration: precedence of sources, validation errors and derived values."""

from __future__ import annotations

import ast
import inspect
import itertools
import json
import random
import tomllib
from pathlib import Path

import pytest
from pydantic import ValidationError

from kvcommon.transport import TRANSPORTS
from kvnode.config.settings import Cluster, Config, ConfigError, Node
from kvnode.config.sources import _KUBERNETES_VARIABLE
from kvnode.process.command import main, split_settings
from tests.support.random_config import random_config

MEMBERS = {"n1": "127.0.0.1:7401", "n2": "127.0.0.1:7402", "n3": "127.0.0.1:7403"}
TOML = """
[node]
name = "n2"
listen = "127.0.0.1:7402"
data_dir = "data/n2"
[cluster]
id = "example"
[cluster.members]
n1 = "127.0.0.1:7401"
n2 = "127.0.0.1:7402"
n3 = "127.0.0.1:7403"
[election]
timeout_ms_min = 900
[storage]
segment_size_bytes = "1MiB"
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "kvnode.toml"
    path.write_text(TOML)
    return path


def problems(
    file: Path, flags: dict[str, str] | None = None, environ: dict[str, str] | None = None
) -> tuple[str, ...]:
    with pytest.raises(ConfigError) as caught:
        Config.load(file, flags or {}, environ or {})
    return caught.value.problems


def extended(file: Path, more: str) -> Path:
    file.write_text(TOML + more)
    return file


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_node_accepts_the_same_transport_names_as_the_sdk(file: Path, transport: str) -> None:
    assert Config.load(file, {"node.transport": transport}, {}).node.transport == transport


def test_settings_missing_from_the_file_get_defaults(file: Path) -> None:
    config = Config.load(file, {}, {})
    assert (config.node.name, config.node.advertise, config.node.data_dir) == (
        "n2",
        "127.0.0.1:7402",
        Path("data/n2"),
    )
    assert config.cluster.members == MEMBERS
    assert (config.election.timeout_ms_min, config.election.timeout_ms_max) == (900, 1600)
    assert config.storage.segment_size_bytes == 1024 * 1024
    assert config.failure_detection.heartbeat_interval_ms == 200


def test_flags_override_environment_which_overrides_the_file(file: Path) -> None:
    """Precedence applies to each field separately, and the origin of each value is recorded."""
    environ = {"KVNODE_ELECTION__TIMEOUT_MS_MIN": "1000", "KVNODE_ELECTION__TIMEOUT_MS_MAX": "2000"}
    config, origins = Config.load_with_origins(file, {"election.timeout_ms_min": "1100"}, environ)
    assert (config.election.timeout_ms_min, config.election.timeout_ms_max) == (1100, 2000)
    assert origins.origin("election.timeout_ms_min") == "flag --election.timeout_ms_min"
    assert origins.origin("election.timeout_ms_max") == "environment KVNODE_ELECTION__TIMEOUT_MS_MAX"
    assert origins.origin("storage.segment_size_bytes") == str(file)
    assert origins.origin("gossip.fanout") == "default"


def test_fault_injection_is_disabled_by_default(file: Path) -> None:
    assert Config.load(file, {}, {}).faults.enabled is False
    assert Config.load(file, {"faults.enabled": "true"}, {}).faults.enabled is True
    assert problems(file, {"faults.enabled": "perhaps"})[0].startswith("faults.enabled")


def test_push_after_ms_can_be_set_from_every_source(file: Path) -> None:
    assert Config.load(file, {}, {}).transactions.push_after_ms == 1000
    extended(file, "[transactions]\npush_after_ms = 300\n")
    assert Config.load(file, {}, {}).transactions.push_after_ms == 300
    environ = {"KVNODE_TRANSACTIONS__PUSH_AFTER_MS": "400"}
    assert Config.load(file, {}, environ).transactions.push_after_ms == 400
    assert Config.load(file, {"transactions.push_after_ms": "500"}, environ).transactions.push_after_ms == 500


def test_typo_in_the_transactions_section_gets_a_suggestion(file: Path) -> None:
    (problem,) = problems(extended(file, "[transactions]\npush_after = 300\n"))
    assert problem.startswith("transactions.push_after: unknown field")
    assert problem.endswith("did you mean push_after_ms?")


def test_members_from_all_sources_are_merged(file: Path) -> None:
    environ = {"KVNODE_CLUSTER__MEMBERS__N4": "127.0.0.1:7404"}
    config = Config.load(file, {"cluster.members.n5": "127.0.0.1:7405"}, environ)
    assert list(config.cluster.members) == ["n1", "n2", "n3", "n4", "n5"]


def test_seeds_are_peers_but_must_not_repeat_a_member(file: Path) -> None:
    config = Config.load(file, {"cluster.seeds.n4": "127.0.0.1:7404"}, {})
    assert list(config.peer_addresses) == ["n1", "n3", "n4"]
    with pytest.raises(ConfigError, match=r"cluster\.seeds\.n2: is also in cluster\.members"):
        Config.load(file, {"cluster.seeds.n2": "127.0.0.1:7404"}, {})


def test_misspelled_field_error_has_path_source_and_suggestion(file: Path) -> None:
    (problem,) = problems(extended(file, "[failure_detection]\nheartbeat_intervall_ms = 5\n"))
    assert problem.startswith("failure_detection.heartbeat_intervall_ms: unknown field")
    assert str(file) in problem
    assert problem.endswith("did you mean heartbeat_interval_ms?")


def test_field_in_the_wrong_section_error_names_the_right_section(file: Path) -> None:
    (problem,) = problems(extended(file, "[gossip]\nheartbeat_interval_ms = 5\n"))
    assert problem.endswith("heartbeat_interval_ms belongs to [failure_detection]")


def test_misspelled_section_is_rejected(file: Path) -> None:
    (problem,) = problems(extended(file, "[gosip]\nfanout = 2\n"))
    assert problem == f"gosip: unknown section (from {file}); did you mean gossip?"


def test_misspelled_environment_variable_is_rejected(file: Path) -> None:
    """Variables that do not look like kvnode settings are ignored."""
    assert problems(file, environ={"KVNODE_GOSIP__FANOUT": "2"})[0].startswith("gosip: unknown section")
    assert problems(file, environ={"KVNODE_GOSSIP__FANUOT": "2"})[0].endswith("did you mean fanout?")
    Config.load(file, {}, {"GOSIP__FANOUT": "2", "KVNODE_SOMETHING": "else"})


@pytest.mark.parametrize(
    ("name", "suggestion"),
    [
        ("KVNODE_LOG_LEVEL", "KVNODE_LOG__LEVEL"),
        ("KVNODE_ELECTION_TIMEOUT_MS_MI", "KVNODE_ELECTION__TIMEOUT_MS_MIN"),
    ],
)
def test_variable_with_a_single_underscore_gets_a_suggestion(file: Path, name: str, suggestion: str) -> None:
    """Without the error, the variable would be silently ignored."""
    (problem,) = problems(file, environ={name: "1"})
    assert problem.startswith(f"{name}: unknown variable;")
    assert problem.endswith(f"did you mean {suggestion}?")


def test_variable_for_a_whole_section_must_be_json(file: Path) -> None:
    """Any other value is probably a mistake, so the error shows how to name a single field."""
    assert problems(file, environ={"KVNODE_LOG": "debug"}) == (
        "KVNODE_LOG: [log] is a section, not a setting; write KVNODE_LOG__FIELD",
    )
    assert Config.load(file, {}, {"KVNODE_LOG": '{"level": "debug"}'}).log.level == "debug"


@pytest.mark.parametrize("service", ["KVNODE", "KVNODE_LOG", "KVNODE_NODE", "KVNODE__LOG"])
def test_kubernetes_service_variables_are_ignored(file: Path, service: str) -> None:
    """Kubernetes sets these variables in every container, and none of them collides with a setting."""
    url = "tcp://10.0.0.9:7401"
    names = ("PORT", "PORT_7401_TCP", "PORT_7401_TCP_PROTO", "PORT_7401_TCP_PORT", "PORT_7401_TCP_ADDR")
    variables = {
        f"{service}_{name}": url
        for name in (*names, "SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_LOG", "SERVICE_PORT_NODE")
    }
    assert Config.load(file, {}, variables) == Config.load(file, {}, {})
    settings = [f"{section}_{field}" for section, fields in Config.load(file, {}, {}) for field, _ in fields]
    assert not [setting for setting in settings if _KUBERNETES_VARIABLE.fullmatch(setting.upper())]


def test_file_with_a_byte_order_mark_is_accepted(file: Path) -> None:
    """Editors on Windows often write a byte order mark."""
    without = Config.load(file, {}, {})
    file.write_bytes(b"\xef\xbb\xbf" + file.read_bytes())
    assert Config.load(file, {}, {}) == without


def test_misspelled_flag_is_rejected(file: Path) -> None:
    (problem,) = problems(file, {"storage.quota_byte": "1"})
    assert (
        problem
        == "storage.quota_byte: unknown field (from flag --storage.quota_byte); did you mean quota_bytes?"
    )


def test_all_errors_are_reported_at_once(file: Path) -> None:
    found = problems(file, {"cluster.shards": "many", "log.level": "loud", "tracing.sample_ratio": "2"})
    assert [problem.partition(":")[0] for problem in found] == [
        "cluster.shards",
        "log.level",
        "tracing.sample_ratio",
    ]


def test_missing_required_field_error_says_how_to_set_it() -> None:
    with pytest.raises(ConfigError) as caught:
        Config.load(None, {}, {})
    assert [problem.partition(":")[0] for problem in caught.value.problems] == [
        "node.name",
        "node.data_dir",
        "cluster.id",
    ]
    assert "KVNODE_NODE__DATA_DIR, or as --node.data_dir" in caught.value.problems[1]


@pytest.mark.parametrize(
    ("flags", "path"),
    [
        ({"election.timeout_ms_min": "1600"}, "election.timeout_ms_min"),
        ({"election.timeout_ms_min": "200"}, "election.timeout_ms_min"),
        ({"failure_detection.heartbeat_interval_ms": "250"}, "failure_detection.timeout_ms_min"),
        ({"failure_detection.timeout_ms_max": "400"}, "failure_detection.timeout_ms_min"),
        ({"failure_detection.phi_failed": "4"}, "failure_detection.phi_suspected"),
        ({"node.name": "n9"}, "cluster.members"),
        ({"node.advertise": "10.0.0.1:7402"}, "node.advertise"),
        ({"node.listen": "0.0.0.0:7402"}, "node.advertise"),
        ({"cluster.members.n3": "127.0.0.1:7401"}, "cluster.members.n3"),
        ({"storage.quota_bytes": "1MiB"}, "storage.quota_bytes"),
        (
            {
                "storage.quota_bytes": "2MiB",
                "storage.segment_size_bytes": "1MiB",
                "storage.ballast_size_bytes": "0",
            },
            "storage.quota_bytes",
        ),
        ({"storage.store_size_bytes_max": "1MiB"}, "storage.store_size_bytes_max"),
    ],
)
def test_conflicting_settings_error_names_the_field_to_change(
    file: Path, flags: dict[str, str], path: str
) -> None:
    assert problems(file, flags)[0].startswith(f"{path}: ")


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("node.listen", "7402"),
        ("node.listen", "127.0.0.1:70000"),
        ("node.listen", "127.0.0.1:0"),
        ("node.listen", "http://127.0.0.1:7402"),
        ("node.name", "n 2"),
        ("node.name", ""),
        ("node.data_dir", ""),
        ("node.transport", "pigeon"),
        ("cluster.members.n1", "somewhere"),
        ("cluster.shards", "-1"),
        ("cluster.replication_factor", "8"),
        ("transactions.push_after_ms", "0"),
        ("transactions.push_after_ms", "3600001"),
        ("transactions.push_after_ms", "1.5"),
        ("storage.segment_size_bytes", "64MB"),
        ("storage.flush_interval_s", "nan"),
        ("storage.flush_interval_s", "0"),
        ("clock.drift_max", "0.5"),
        ("tracing.otlp_endpoint", "localhost:4317"),
        ("election.timeout_ms_min.x", "5"),
    ],
)
def test_invalid_value_error_names_the_setting(file: Path, setting: str, value: str) -> None:
    assert problems(file, {setting: value})[0].partition(":")[0] in (setting, setting.rpartition(".")[0])


def test_boolean_is_rejected_for_a_numeric_setting(file: Path) -> None:
    """Python would otherwise treat `true` as 1."""
    (problem,) = problems(extended(file, "[replication]\nentries_retained = true\n"))
    assert problem.startswith("replication.entries_retained: must be a number or a string, not True")


@pytest.mark.parametrize("text", ["[node", "name = 1", "\xff"])
def test_unreadable_file_error_names_the_file(tmp_path: Path, text: str) -> None:
    """The cases are invalid TOML, a setting outside any section, a wrong encoding and a missing file."""
    path = tmp_path / "broken.toml"
    path.write_bytes(text.encode("latin-1"))
    assert str(path) in problems(path)[0]
    assert "cannot be read" in problems(tmp_path / "absent.toml")[0]


def test_toml_dump_round_trips() -> None:
    config = Config.load(
        None, {"tracing.file": 'a "b"\\c\n', "cluster.members.n1": "127.0.0.1:7401"}, {}, "local"
    )
    again = Config.model_validate(tomllib.loads(config.to_toml()))
    assert again == config


def test_container_preset_rejects_members_from_any_source(file: Path) -> None:
    """Otherwise a cluster would inherit `allow_insecure` from the image's default command."""
    assert Config.load(None, {}, {}, "container").security.allow_insecure
    for path, environ in ((file, {}), (None, {"KVNODE_CLUSTER__MEMBERS__N2": "n2:7401"})):
        with pytest.raises(ConfigError, match=r"cluster\.members: cannot be set .* without --preset"):
            Config.load(path, {}, environ, "container")


def test_members_default_to_the_node_itself() -> None:
    config = Config.load(None, {}, {}, "local")
    assert config.cluster.members == {"n1": "127.0.0.1:7401"}


def test_replication_factor_may_exceed_the_member_count(file: Path) -> None:
    """Nodes can then be added later without a change to the configuration."""
    assert Config.load(None, {"cluster.replication_factor": "3"}, {}, "local").cluster.replication_factor == 3
    found = Config.load(file, {"cluster.replication_factor": "5"}, {})
    assert found.cluster.replication_factor == 5 > len(found.cluster.members)


def test_config_is_immutable() -> None:
    """Threads share the configuration without a lock."""
    config = Config.load(None, {}, {}, "local")
    with pytest.raises(ValidationError):
        config.election.timeout_ms_min = 1  # type: ignore[misc]


def test_randomized_config_is_valid_deterministic_and_varied() -> None:
    node = Node(name="n1", data_dir=Path("d"))
    cluster = Cluster(id="c", members=MEMBERS)
    drawn = [random_config(random.Random(seed), node=node, cluster=cluster) for seed in range(200)]
    assert drawn[7] == random_config(random.Random(7), node=node, cluster=cluster)
    assert len({config.election.timeout_ms_min for config in drawn}) > 10


@pytest.mark.parametrize(
    ("members", "replication_factor", "shards", "expected"),
    [(1, 3, 0, 1), (3, 3, 0, 1), (5, 5, 0, 1), (4, 3, 0, 8), (3, 1, 0, 6), (3, 3, 8, 8), (6, 3, 1, 1)],
)
def test_new_cluster_has_one_shard_by_default_if_every_node_holds_all_data(
    members: int, replication_factor: int, shards: int, expected: int
) -> None:
    addresses = {f"n{number}": f"10.0.0.{number}:7401" for number in range(members)}
    cluster = Cluster(id="c", members=addresses, replication_factor=replication_factor, shards=shards)
    assert cluster.initial_shards == expected


def test_every_setting_has_a_docstring() -> None:
    undocumented = []
    for section, field in Config.model_fields.items():
        assert field.annotation is not None
        (definition,) = ast.parse(inspect.getsource(field.annotation)).body
        assert isinstance(definition, ast.ClassDef)
        for setting, text in itertools.pairwise([*definition.body, ast.Pass()]):
            if isinstance(setting, ast.AnnAssign):
                docstring = text.value if isinstance(text, ast.Expr) else None
                if not (isinstance(docstring, ast.Constant) and isinstance(docstring.value, str)):
                    undocumented.append(f"{section}.{ast.unparse(setting.target)}")
    assert undocumented == []


def test_split_settings_extracts_only_setting_flags() -> None:
    """Both `--a.b value` and `--a.b=value` work. Names may contain dashes, and values may start with one."""
    arguments = [
        "run",
        "--config",
        "a.toml",
        "--log.level",
        "debug",
        "--storage.quota-bytes=5",
        "--node.name",
        "-x",
    ]
    assert split_settings(arguments) == (
        ["run", "--config", "a.toml"],
        {"log.level": "debug", "storage.quota_bytes": "5", "node.name": "-x"},
    )
    with pytest.raises(ConfigError, match=r"log\.level: a value is missing"):
        split_settings(["run", "--log.level"])


def test_config_check_prints_a_summary_or_the_errors(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["config", "check", "--settings-only", "--config", str(file)]) == 0
    assert (
        capsys.readouterr().out
        == "ok: node n2 of cluster example, 3 members, 1 shard if the cluster is new\n"
    )
    assert main(["config", "check", "--config", str(file), "--log.level", "loud"]) == 1
    assert capsys.readouterr().err.startswith("kvnode: log.level: input should be 'debug'")


def test_config_dump_shows_the_origin_of_each_value(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["config", "dump", "--config", str(file), "--log.level=debug"]) == 0
    text = capsys.readouterr().out
    assert 'level = "debug"  # flag --log.level\n' in text
    assert f"timeout_ms_min = 900  # {file}\n" in text
    assert tomllib.loads(text)["cluster"]["members"] == MEMBERS
    assert main(["config", "dump", "--config", str(file), "-o", "json"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert document["config"]["election"]["timeout_ms_min"] == 900
    assert document["origins"]["election.timeout_ms_min"] == str(file)


def credentials(directory: Path, **texts: str) -> dict[str, str]:
    """Write systemd credentials and return the environment that points to them.

    In the name of a credential, "__" stands for a dot.
    """
    directory.mkdir(exist_ok=True)
    for name, text in texts.items():
        (directory / name.replace("__", ".")).write_text(text)
    return {"CREDENTIALS_DIRECTORY": str(directory)}


def test_credential_overrides_the_file_but_not_the_environment(file: Path, tmp_path: Path) -> None:
    environ = credentials(
        tmp_path / "c", tracing__otlp_headers="authorization=Bearer 1\n", election__timeout_ms_min="950"
    )
    config, origins = Config.load_with_origins(file, {}, environ)
    assert config.tracing.otlp_headers.get_secret_value() == "authorization=Bearer 1"
    assert config.election.timeout_ms_min == 950
    assert origins.origin("tracing.otlp_headers") == "credential tracing.otlp_headers"
    assert (
        Config.load(file, {}, {**environ, "KVNODE_ELECTION__TIMEOUT_MS_MIN": "970"}).election.timeout_ms_min
        == 970
    )


def test_credential_without_a_dot_in_its_name_is_ignored(file: Path, tmp_path: Path) -> None:
    """Such a credential belongs to another program of the unit. An unknown name with a dot is an error."""
    environ = credentials(tmp_path / "c", tlskey="\0\1")
    assert Config.load(file, {}, environ).node.name == "n2"
    found = problems(file, environ=credentials(tmp_path / "c", tracing__otlp_header="x"))
    assert len(found) == 1
    assert found[0].startswith(
        "tracing.otlp_header: unknown field (from credential tracing.otlp_header); did you mean otlp_headers"
    )


def test_config_check_without_credentials_does_not_read_them(
    file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The check that systemd runs for a reload may know the credentials' path but be unable to read them."""
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path / "not to be read"))
    assert main(["config", "check", "--config", str(file)]) == 1
    assert "the credential cannot be read" in capsys.readouterr().err
    assert main(["config", "check", "--settings-only", "--without-credentials", "--config", str(file)]) == 0


def test_secret_appears_in_no_dump_error_or_repr(
    file: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    extended(file, '[tracing]\notlp_headers = "authorization=Bearer hunter2"\n')
    for output in ("toml", "json"):
        assert main(["config", "dump", "--config", str(file), "-o", output]) == 0
    shown = capsys.readouterr().out
    assert "otlp_headers" in shown
    assert "hunter2" not in shown + repr(Config.load(file, {}, {}))
    found = problems(file, {"tracing.otlp_headers": "Bearer hunter2"})
    assert found == (
        'tracing.otlp_headers: must be empty or have the form "name=value,name=value" with lowercase names '
        "(from flag --tracing.otlp_headers)",
    )


def test_dump_with_a_secret_can_be_loaded_again(file: Path, tmp_path: Path) -> None:
    """The dump has a comment in place of the secret and keeps all other values."""
    extended(file, '[tracing]\notlp_headers = "authorization=Bearer hunter2"\nslow_ms = 5\n')
    dumped = tmp_path / "dumped.toml"
    dumped.write_text(Config.load(file, {}, {}).to_toml())
    again = Config.load(dumped, {}, {})
    assert again.tracing.slow_ms == 5
    assert not again.tracing.otlp_headers.get_secret_value()


@pytest.mark.parametrize(
    ("sampler", "argument", "expected"),
    [
        ("parentbased_traceidratio", "0.25", (0.25, True, 20)),
        ("TraceIdRatio", "", (1.0, False, 20)),
        ("parentbased_always_on", "0.25", (1.0, True, 20)),
        ("always_off", "", (0.0, False, 0)),
        ("traceidratio", "nan", (0.01, True, 20)),
        ("traceidratio", "half", (0.01, True, 20)),
        ("jaeger_remote", "", (0.01, True, 20)),
    ],
)
def test_opentelemetry_sampler_sets_the_sampling_unless_it_is_invalid(
    file: Path, sampler: str, argument: str, expected: tuple[float, bool, int]
) -> None:
    environ = {"OTEL_TRACES_SAMPLER": sampler, "OTEL_TRACES_SAMPLER_ARG": argument}
    tracing = Config.load(file, {}, environ).tracing
    assert (tracing.sample_ratio, tracing.parent_based, tracing.tail_samples_per_s_max) == expected


def test_sample_ratio_takes_precedence_over_the_whole_opentelemetry_sampler(file: Path) -> None:
    extended(file, "[tracing]\nsample_ratio = 0.5\n")
    assert Config.load(file, {}, {"OTEL_TRACES_SAMPLER": "always_off"}) == Config.load(file, {}, {})
