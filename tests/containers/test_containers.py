"""Tests the image and the compose file with Podman, in one file so that only one worker builds the image."""

from __future__ import annotations

import json
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yaml

from kvnode import __version__
from tests.containers.engine import Engine
from tests.containers.page import PAGE, follow
from tests.support import harness
from tests.support.programs import program
from tests.support.source_files import ROOT

# The first test also waits for debootstrap and the build.
pytestmark = pytest.mark.timeout(1800)

NODES = ("n1", "n2", "n3")
ENDPOINTS = "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403"
HEALTH = f"kvctl health --wait 120 --endpoints {ENDPOINTS} --credentials admin"
SHELL = "podman run --rm --network none --entrypoint sh"

# ---- the image ---------------------------------------------------------------------------------------------


@pytest.mark.smoke
def test_image_tags_name_the_current_version() -> None:
    for file in (PAGE, ROOT / "Containerfile", ROOT / "deploy/compose/compose.yaml"):
        assert set(re.findall(r"\bkvnode:(\d+\.[\w.]*\w)", file.read_text())) == {__version__}, file


@pytest.mark.smoke
def test_build_installs_the_wheel_that_fits(host: Engine, build_log: str) -> None:
    assert f"installing the compiled wheel dist/kvnode-{__version__}-cp314-" in build_log
    check = "/opt/kvnode/bin/python -c 'import kvnode; print(kvnode.is_compiled())'"
    assert host.run(f'{SHELL} kvnode -c "{check}"') == "True\n"


def test_build_without_a_wheel_installs_the_sources(
    host: Engine, clone: Path, build: str, tmp_path: Path
) -> None:
    """The secret pip.conf leaves out the dependencies, which saves time and shows that pip reads it."""
    fresh = shutil.copytree(clone, tmp_path / "clone", ignore=shutil.ignore_patterns("dist"))
    (pip_conf,) = re.findall(r"id=pip\.conf,src=(\S+)", build)
    (tmp_path / "pip.conf").write_text(f"{Path(pip_conf).read_text()}[install]\nno-deps = true\n")
    command = re.sub(r"( -t \S+)+", " --build-arg COMPILE=0 --target builder -t builder", build)
    log = host.run(command.replace(pip_conf, f"{tmp_path}/pip.conf"), fresh, online=True)
    assert "installing the sources as pure Python" in log
    packages = host.run(f"{SHELL} builder -c 'ls /opt/kvnode/lib/*/site-packages'").split()
    assert {"kvapi", "kvclient", "kvctl", "kvnode"} <= set(packages)
    assert "grpc" not in packages
    assert host.run(f"{SHELL} builder -c 'find /src -name secret.key'") == "", "the ignore file has no effect"


def test_image_has_pinned_dependencies_with_bytecode(host: Engine) -> None:
    files = set(host.run(f"{SHELL} kvnode -c 'find /opt/kvnode/lib'").splitlines())
    installed = {found for file in files for found in re.findall(r"packages/(\w+)-([^/]+)\.dist-info$", file)}
    pins = {line.split()[0] for line in (ROOT / "constraints.txt").read_text().splitlines()}
    assert {f"{name.lower().replace('_', '-')}=={version}" for name, version in installed} - pins == {
        f"kvnode=={__version__}"
    }
    sources = [Path(file) for file in files if file.endswith(".py")]
    assert {f"{file.parent}/__pycache__/{file.stem}.cpython-314.pyc" for file in sources} <= files


def test_image_has_no_build_tools_or_secrets(host: Engine) -> None:
    files = host.run(f"{SHELL} --user 0 kvnode -c 'find / -xdev'").splitlines()
    unwanted = re.compile(r".*/(bin/gcc|pip|pip-.*|pip\.conf|ca\.crt|install\.sh)")
    assert list(filter(unwanted.fullmatch, files)) == []


# ---- a single node -----------------------------------------------------------------------------------------


@pytest.mark.smoke
def test_page_runs_a_single_node(host: Engine, tmp_path: Path) -> None:
    program("grpcurl")
    follow("single", host, tmp_path)


def test_single_node_is_unprivileged_warns_and_stops_cleanly(host: Engine) -> None:
    host.run("podman run -d --name one --read-only --read-only-tmpfs=false --cap-drop ALL kvnode")
    host.until_succeeds("podman healthcheck run one")
    assert host.run("podman exec one stat -c %u:%g /proc/1") == "10001:10001\n"
    host.run("podman stop --time 60 one")
    assert host.run("podman inspect --format '{{.State.ExitCode}}' one") == "0\n"
    log = host.run("podman logs one")
    assert "insecure mode" in log
    assert "stopped" in log.splitlines()[-1]


def test_client_of_one_node_never_reaches_another_on_the_default_port(host: Engine) -> None:
    """If the second node advertised 127.0.0.1:7401, kvctl would back up the first instead."""
    for port in (7401, 7500):
        host.run(f"podman run -d -p 127.0.0.1:{port}:7401 kvnode")
    for port in (7401, 7500):
        host.run(f"kvctl health --wait 120 --endpoints 127.0.0.1:{port}")
    connect = "import kvclient; kv = kvclient.connect_sync('kv://127.0.0.1:7500?timeout=30')"
    host.run(f'python -c "{connect}; [kv.put(str(n), str(n)) for n in range(200)]"')
    count = "kvctl backup - --pause-ms 300 --endpoints 127.0.0.1:{} | kvctl backup verify -"
    assert "intact  200 keys" in host.run(count.format(7500))
    assert "intact  0 keys" in host.run(count.format(7401))


def test_configured_cluster_does_not_inherit_insecure_mode(host: Engine) -> None:
    members = """-e 'KVNODE_CLUSTER__MEMBERS={"n1": "n1:7401", "n2": "n2:7401"}'"""
    start = f"podman run --rm --timeout 60 {members} -e KVNODE_NODE__ADVERTISE=n1:7401 kvnode"
    assert "Give the container the command `run`" in host.attempt(start)[1]
    flags = "--node.name n1 --node.listen 0.0.0.0:7401 --node.data_dir /var/lib/kvnode --cluster.id two"
    assert "but TLS is off" in host.attempt(f"{start} run {flags}")[1]


# ---- three nodes -------------------------------------------------------------------------------------------


def start_cluster(host: Engine, project: Path) -> None:
    host.run("docker compose up -d", project)
    host.run("docker compose run --rm -T certificates tar -C /pki -c admin | tar -x --no-same-owner", project)
    host.run(HEALTH, project)


def check_isolation(host: Engine, project: Path) -> None:
    """Check that the nodes require TLS and see only their own keys."""
    assert "requires TLS" in host.attempt("kvctl get greeting --endpoints 127.0.0.1:7401")[1]
    assert "insecure" not in host.run("docker compose logs", project)
    for node in NODES:
        (container,) = json.loads(host.run(f"podman inspect kvnode-{node}-1"))
        mounts = {mount["Name"]: mount["RW"] for mount in container["Mounts"]}
        assert mounts == {f"kvnode_{node}-data": True, f"kvnode_{node}-tls": False}
        assert container["HostConfig"]["ReadonlyRootfs"]
        files = host.run(f"podman exec kvnode-{node}-1 ls -A /etc/kvnode/tls")
        assert files.split() == ["ca.crt", "tls.crt", "tls.key"]


def test_page_runs_three_nodes(host: Engine, project: Path) -> None:
    follow("compose", host, project)
    assert host.run("podman ps --all --quiet; podman volume ls --quiet") == ""


def test_client_loses_no_write_through_a_kill_and_a_restart(host: Engine, project: Path) -> None:
    """Then n2 is killed, so that every write needs the restarted n1. Without n3, n1 is unhealthy."""
    start_cluster(host, project)
    check_isolation(host, project)
    written = project / "written"
    written.touch()
    command = (
        f"python {Path(__file__).with_name('writer.py')} 'kv://{ENDPOINTS}?credentials=admin&timeout=60'"
    )
    with ThreadPoolExecutor() as pool:
        writer = pool.submit(host.run, command, project)
        try:
            for step in (
                "true",
                "docker compose kill n1",
                f"docker compose up -d --no-deps --force-recreate n1; {HEALTH}",
                "docker compose kill n2",
            ):
                host.run(step, project)
                goal = written.read_text().count("\n") + 64
                harness.until(lambda goal=goal: writer.done() or written.read_text().count("\n") > goal, 120)
        finally:
            (project / "stop").touch()
        writer.result()

    host.until_succeeds("podman healthcheck run kvnode-n1-1")
    host.run("docker compose kill n3", project)
    harness.until(lambda: host.attempt("podman healthcheck run kvnode-n1-1")[0] == 1)
    assert "shard" in host.attempt("podman exec kvnode-n1-1 kvnode-ready")[1]


def test_ports_are_published_on_loopback_only(engine: Engine, project: Path) -> None:
    config = json.loads(engine.run("docker compose --profile '*' config --format json", project))
    ports = [port for service in config["services"].values() for port in service.get("ports", ())]
    assert {port.get("host_ip") for port in ports} == {"127.0.0.1"}
    mounts = [mount for service in config["services"].values() for mount in service["volumes"]]
    assert all(Path(mount["source"]).exists() for mount in mounts if mount["type"] == "bind")


def test_monitoring_profile_scrapes_all_nodes_and_loads_the_alerts(host: Engine, project: Path) -> None:
    """Debian's Prometheus stands in for its image. The other two services are replaced by idle containers."""
    services = yaml.safe_load((project / "compose.yaml").read_text())["services"]
    stand_ins = {
        "prometheus": 'COPY prometheus /usr/bin/\nENTRYPOINT ["prometheus"]',
        "grafana": 'ENTRYPOINT ["sh", "-c", "sleep infinity"]',
        "otel-collector": 'ENTRYPOINT ["sh", "-c", "sleep infinity"]',
    }
    context = project / "stand-in"
    context.mkdir()
    shutil.copy(program("prometheus"), context)
    for name, instructions in stand_ins.items():
        (context / "Containerfile").write_text(f"FROM base\n{instructions}\n")
        host.run(f"podman build -t {services[name]['image']} .", context)

    follow("monitoring", host, project)

    api = "curl -fsS http://127.0.0.1:9090/api/v1"
    host.until_succeeds(f"""{api}/query --data-urlencode 'query=sum(up{{job="kvnode"}})' | grep '"3"]'""")
    assert "KvnodeDown" in host.run(f"{api}/rules")
    settings = host.run("docker compose exec n1 kvnode config dump", project)
    assert 'otlp_endpoint = "http://otel-collector:4317"' in settings
