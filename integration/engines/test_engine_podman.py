"""The core on Podman 4.3, which `--engine auto` takes where it is what a host has: the service over two
nodes, its published port, names, commands, logs, secrets and health checks; updates; restarts of Podman's
service and of the daemon.
"""

import asyncio
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

import pytest

from integration.conftest import IMAGE
from node_agent.docker_api.uploads.archive import read_image
from shoal.client.context import ClientContext
from shoal.deploy.project.image_uploads import upload_builds
from shoal_common.aio.clock import SystemClock
from shoal_common.api.images.uploads import CLIENT_BUILDS_HEADER
from testkit.api_client import send_request
from testkit.assertions import mentions
from testkit.cluster_rig import Cluster, Daemon
from testkit.doctor import assert_doctor_is_clean
from testkit.engines.engine_conformance import assert_canceled_exec_leaves_no_processes
from testkit.engines.image_archives import pack, pack_image
from testkit.images import saved_image
from testkit.netlab import engine_skip_reason, run_parallel
from testkit.own_files import check_own_files
from testkit.podman import Podman, podman_skip_reason
from testkit.registry import push, serve_registry
from testkit.waits import engine_start_lock, wait_until
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.engine import DockerEngine

pytestmark = [pytest.mark.root, pytest.mark.engine]
SERVES = (
    "trap exit TERM; echo $HOSTNAME begins; while true; do echo $HOSTNAME $(cat /run/secrets/word) | nc "
    "-l -p 8000 & wait $!; done"
)


class Swarm(NamedTuple):
    cluster: Cluster
    engines: dict[str, Podman]

    @property
    def manager(self) -> Daemon:
        return self.cluster.daemons["m1"]


@pytest.fixture(scope="module")
def swarm(archive: Path) -> Iterator[Swarm]:
    """A manager and a worker with a task of `web` each."""
    if reason := engine_skip_reason() or podman_skip_reason():
        pytest.skip(reason)
    folder = Path(tempfile.mkdtemp(prefix="shoal-podman-"))
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster("podman", folder, network="10.92.0"))
        daemons = [cluster.add(name) for name in ("m1", "w1")]
        engines = {
            one.name: stack.enter_context(Podman(one.host, folder / f"{one.name}-podman")) for one in daemons
        }

        def ready(daemon: Daemon) -> None:
            engines[daemon.name].start()
            daemon.start("--engine", engines[daemon.name].address)
            daemon.import_image(IMAGE, archive, "ENV PATH=/bin")

        with engine_start_lock():
            run_parallel(ready, daemons)
        manager, worker = daemons
        manager.enter("init", "--advertise-addr", manager.address)
        cluster.join(worker, manager, "worker")
        manager.docker("network", "create", "--driver", "overlay", "front")
        manager.docker("secret", "create", "word", "-", stdin=b"hello")
        where = ("--mode", "global", "--network", "front", "--publish", "8080:8000", "--secret", "word")
        check = ("--health-cmd", "test -s /run/secrets/word", "--health-interval", "3s")
        manager.docker(
            "service",
            "create",
            "--detach",
            "--no-resolve-image",
            "--name",
            "web",
            *where,
            *check,
            IMAGE,
            "sh",
            "-c",
            SERVES,
        )
        manager.wait_running("web", 2)  # so their health checks have passed
        yield Swarm(cluster, engines)
    shutil.rmtree(folder, ignore_errors=True)


def tasks(swarm: Swarm) -> set[str]:
    """What they answer with."""
    found = swarm.manager.wait_running("web", 2)
    return {f"{task['Status']['ContainerStatus']['ContainerID'][:12]} hello" for task in found}


def wait_served(swarm: Swarm, client: str) -> None:
    """Every task answers at the published port of either node."""
    host = swarm.cluster.client(client)
    for daemon in swarm.cluster.daemons.values():
        ask = ("sh", "-c", f"echo | busybox nc -w 3 {daemon.address} 8080 || true")
        heard: set[str] = set()
        wait_until(
            lambda heard=heard, ask=ask: heard.add(host.run(*ask).strip()) or heard >= tasks(swarm),
            what="both answer",
        )


def test_client_predicts_the_name_of_an_upload_with_a_health_check(swarm: Swarm, tmp_path: Path) -> None:
    """Otherwise, a member who builds with Podman would upload the image at every deployment."""
    engine, build = swarm.engines["w1"], "localhost/checked:0123456789ab"
    config = {"Healthcheck": {"Test": ["CMD", "true"]}, "Shell": ["/bin/sh", "-ec"]}
    archive = pack_image(
        [pack({"file": b"text"})], tags=[build], config=config, created="2020-01-01T00:00:00Z"
    )
    assert send_request(engine.socket, "POST", "/images/load", archive).status == 200
    env = {"DOCKER_HOST": engine.address}
    with closing(ClientContext(host=swarm.manager.url, tls=None, env=env, config_dir=tmp_path)) as session:
        session.ping_headers = {CLIENT_BUILDS_HEADER.lower(): "1"}  # as for a team member
        predicted = upload_builds(session, "shop", {"app": build}, is_dry_run=True)
    with tempfile.TemporaryFile(buffering=0) as file:
        file.write(archive)
        assert predicted == {"app": read_image(file, "shop", time.time()).name}


def test_options_of_run_are_given_where_podman_has_them_and_refused_where_not(swarm: Swarm) -> None:
    manager, begin = swarm.manager, ("service", "create", "--detach", "--no-resolve-image")
    manager.shoal(
        *begin,
        "--name",
        "large",
        "--shm-size",
        "200m",
        "--pid",
        "host",
        IMAGE,
        "sh",
        "-c",
        "df -k /dev/shm; exec sleep 100000",
    )
    manager.shoal(*begin, "--name", "other", "--runtime", "runsc", IMAGE, "sleep", "100000")
    wait_until(
        lambda: "204800" in manager.shoal("service", "logs", "--raw", "large"), what="it has its memory"
    )
    wait_until(
        lambda: mentions(manager.shoal("service", "why", "other"), "--runtime", "Podman"),
        what="the reason",
    )
    manager.shoal("service", "rm", "large", "other")


def test_both_nodes_serve_every_task_by_port_and_by_name(swarm: Swarm) -> None:
    wait_served(swarm, "client")
    for container in {task.split()[0] for task in tasks(swarm)}:
        asked = ("exec", container, "sh", "-c", "echo | nc -w 3 web 8000")
        wait_until(
            lambda asked=asked: swarm.manager.docker(*asked).strip() in tasks(swarm),
            what="it reaches the service by name",
        )
    said = swarm.manager.docker("service", "logs", "--raw", "web").splitlines()
    assert {f"{task.split()[0]} begins" for task in tasks(swarm)} <= set(said)


@pytest.mark.soak
def test_a_services_own_file_replaces_the_one_that_is_provided(swarm: Swarm, tmp_path: Path) -> None:
    check_own_files(swarm.manager, IMAGE, tmp_path, nodes=2)


def test_doctor_is_clean(swarm: Swarm) -> None:
    assert_doctor_is_clean(swarm.manager)


def test_a_task_that_speaks_at_once_reaches_a_virtual_address(swarm: Swarm) -> None:
    """Its process is quicker than the rules of its namespace, and nothing there tells of a connection that
    was tried before them.
    """
    manager = swarm.manager
    (front,) = manager.get("/services/web")["Endpoint"]["VirtualIPs"]
    asks = f"echo | nc -w 20 {front['Addr'].partition('/')[0]} 8000"
    once = ("--network", "front", "--restart-condition", "none")
    manager.docker(
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--name",
        "quick",
        *once,
        IMAGE,
        "sh",
        "-c",
        asks,
    )
    wait_until(
        lambda: manager.docker("service", "logs", "--raw", "quick").strip() in tasks(swarm),
        what="it has an answer",
    )


@pytest.mark.soak
def test_a_volume_is_copied_and_moves_with_its_task(swarm: Swarm) -> None:
    manager, flags = swarm.manager, ("--detach", "--no-resolve-image", "--stop-grace-period", "0s")
    mount = ("--mount", "type=volume,source=data,target=/data,volume-label=io.shoal.sticky=true")
    manager.docker(
        "service",
        "create",
        "--name",
        "db",
        *flags,
        *mount,
        IMAGE,
        "sh",
        "-c",
        "hostname >> /data/log; exec sleep 100000",
    )
    (before,) = manager.wait_running("db", 1)
    nodes = {daemon.get("/info")["Swarm"]["NodeID"]: name for name, daemon in swarm.cluster.daemons.items()}
    (target,) = nodes.keys() - {before["NodeID"]}
    copied = manager.shoal("volume", "copy", "--every", "5m", "data")
    assert mentions(copied, nodes[target], "5 minutes")
    assert manager.get("/shoal/volumes/data/copy")["StoodStill"] > 0
    manager.shoal("volume", "move", "data", nodes[target])
    (after,) = manager.wait_running("db", 1)
    container = after["Status"]["ContainerStatus"]["ContainerID"]
    wait_until(
        lambda: len(manager.docker("exec", container, "cat", "/data/log").split()) == 2,
        what="both tasks have written there",
    )
    assert after["NodeID"] == target
    manager.docker("service", "rm", "db")


@pytest.mark.soak
def test_commands_that_hang_leave_nothing_behind(swarm: Swarm) -> None:
    async def try_them() -> None:
        engine = DockerEngine(parse_engine_address(swarm.engines["m1"].address), clock=SystemClock())
        try:
            await assert_canceled_exec_leaves_no_processes(engine, IMAGE)
        finally:
            engine.close()

    asyncio.run(try_them())


@pytest.mark.soak
def test_tasks_outlive_podmans_service_and_the_daemon_and_an_update_replaces_them(swarm: Swarm) -> None:
    before, worker = tasks(swarm), swarm.cluster.daemons["w1"]
    podman = swarm.engines["w1"]
    podman.kill()
    worker.kill()
    podman.start()
    worker.start("--engine", podman.address)
    wait_served(swarm, "later")
    assert tasks(swarm) == before
    swarm.manager.docker(
        "service", "update", "--detach", "--no-resolve-image", "--force", "--update-parallelism", "0", "web"
    )
    wait_until(lambda: not tasks(swarm) & before, what="new tasks on both nodes")


@pytest.mark.soak
def test_of_a_service_that_is_removed_only_its_log_is_left(swarm: Swarm) -> None:
    manager = swarm.manager
    manager.shoal("swarm", "update", "--keep-logs", "1d")
    quick = ("--detach", "--no-resolve-image", "--stop-grace-period", "0s")
    manager.docker(
        "service", "create", *quick, "--name", "says", IMAGE, "sh", "-c", "echo bye; exec sleep 1000"
    )
    wait_until(lambda: "bye" in manager.docker("service", "logs", "says"), what="it has said that")
    manager.remove_services()
    wait_until(
        lambda: not any(podman.containers() for podman in swarm.engines.values()), what="they are gone"
    )
    assert "bye" in manager.shoal("service", "logs", "says")


@pytest.mark.soak
def test_an_image_that_one_node_has_runs_on_both(swarm: Swarm, archive: Path) -> None:
    manager, image = swarm.manager, "lab.invalid/only"
    manager.import_image(image, archive, "ENV PATH=/bin")
    manager.shoal(
        "service",
        "create",
        "--detach",
        "--name",
        "only",
        "--mode",
        "global",
        "--image-from",
        "nodes",
        image,
        "sleep",
        "100000",
    )
    manager.wait_running("only", 2)
    assert f"{image}:latest" in [
        name for one in swarm.cluster.daemons["w1"].get("/images/json") for name in one["RepoTags"] or ()
    ]


@pytest.mark.soak
def test_a_service_gets_a_new_version_of_its_image(swarm: Swarm, tmp_path: Path) -> None:
    manager, hosts = swarm.manager, [daemon.host for daemon in swarm.cluster.daemons.values()]
    with serve_registry(hosts, tmp_path / "registry") as registry:
        for version in ("1.0", "1.2"):
            image = saved_image(tmp_path, "site", {"Cmd": ["sleep", "1000"], "Env": [f"VERSION={version}"]})
            push(manager.host, image, f"site:{version}")
        create = ("service", "create", "--name", "site", "--auto-update", "minor")
        manager.shoal(*create, f"{registry}/site:1.0")
        manager.shoal("swarm", "update", "--auto-update-at", "@every 1s")
        try:
            wait_until(
                lambda: "site:1.2" in manager.docker("service", "ls"), what="the new version is chosen"
            )
        finally:
            manager.shoal("swarm", "update", "--auto-update-at", "off")
        wait_until(
            lambda: manager.runs_image("site", f"{registry}/site:1.2"),
            what="a task has replaced the old one",
        )
        manager.docker("service", "rm", "site")


def test_secret_variable_is_masked_and_a_remote_log_driver_falls_back(swarm):
    manager = swarm.manager
    manager.shoal(
        "swarm", "update", "--log-driver", "syslog", "--log-opt", "syslog-address=udp://127.0.0.1:514"
    )
    try:
        create = (
            "service create -d --no-resolve-image --name plain --secret-env WORD=word --stop-grace-period 0s"
        )
        manager.shoal(*create.split(), IMAGE, "sh", "-c", "echo $WORD there; exec sleep 1d")
        (task,) = manager.wait_running("plain", 1)
        wait_until(lambda: "hello there" in manager.shoal("service", "logs", "plain"), what="its local log")
        assert manager.problems("logs_not_shipped")
        container = manager.get(f"/containers/{task['Status']['ContainerStatus']['ContainerID']}/json")
        assert "WORD=(hidden)" in container["Config"]["Env"]
        assert manager.shoal("service", "run", "plain", "sh", "-c", "echo $WORD") == "hello"
    finally:
        manager.shoal("swarm", "update", "--log-driver", "")
        manager.shoal("service", "rm", "plain")
