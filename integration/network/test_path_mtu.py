"""A path that silently drops large packets is either used correctly, or reported with a remedy that works."""

import json
import shlex
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.cluster_rig import Cluster, Daemon
from testkit.doctor import assert_doctor_is_clean, doctor_problems
from testkit.engine_choice import skip_without_dockerd
from testkit.netlab import engine_skip_reason
from testkit.waits import wait_until

IMAGE = "localhost/busybox"
PORT = 8070
SIZE = 50_000
ECHO = ("nc", "-ll", "-p", "7", "-e", "cat")
CREATE = ("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period", "0s")


@pytest.fixture
def cluster(archive: Path, tmp_path_factory: pytest.TempPathFactory, *, wireguard: bool) -> Iterator[Cluster]:
    """A manager with the service `client`, and a worker with the service `echo`."""
    if reason := engine_skip_reason():
        pytest.skip(reason)
    with Cluster("mtu", tmp_path_factory.mktemp("mtu")) as running:
        manager, worker = running.add("m1").start(), running.add("w1").start()
        manager.shoal(
            "swarm", "init", f"--wireguard={wireguard}".lower(), "--advertise-addr", manager.address
        )
        running.join(worker, manager, "worker")
        for daemon in (manager, worker):
            daemon.import_image(IMAGE, archive, "ENV PATH=/bin")
        manager.shoal("network", "create", "--driver", "overlay", "net")
        on = ("--network", "net", "--constraint")
        manager.shoal(*CREATE, "--name", "echo", *on, "node.hostname==w1", "-p", f"{PORT}:7", IMAGE, *ECHO)
        manager.shoal(*CREATE, "--name", "client", *on, "node.hostname==m1", IMAGE, "sleep", "1d")
        manager.wait_running("echo", 1)
        manager.wait_running("client", 1)
        yield running


def drop_larger_than(limit: int, *daemons: Daemon) -> None:
    """Make the link between the hosts drop large packets, without an ICMP error."""
    first, second = daemons
    for daemon, other in ((first, second), (second, first)):
        # Segmentation offload would hide the real packet sizes from the rule.
        daemon.host.run("ip", "link", "set", "eth0", "gso_max_segs", "1")
        daemon.host.run(
            "nft",
            "add table netdev narrow; "
            "add chain netdev narrow in { type filter hook ingress device eth0 priority 0; }; "
            f"add rule netdev narrow in ip saddr {other.address} ip length > {limit} drop",
        )


def can_upload(client, address: str) -> bool:
    with client.inside():
        connection = socket.socket()
    with connection:
        connection.settimeout(3)
        try:
            connection.connect((address, PORT))
            connection.sendall(bytes(SIZE))
            return len(connection.makefile("rb").read(SIZE)) == SIZE
        except OSError:
            return False


def tasks_can_upload(manager: Daemon, service: str) -> bool:
    (task,) = manager.wait_running("client", 1)
    script = f"(head -c {SIZE} /dev/zero; sleep 2) | timeout 5 nc {service} 7 | wc -c"
    container = task["Status"]["ContainerStatus"]["ContainerID"]
    return int(manager.engine("exec", container, "sh", "-c", script)) == SIZE


@pytest.mark.soak
@pytest.mark.parametrize(("wireguard", "limit"), [(True, 1380), (True, 1280), (False, 1380)])
def test_the_remedy_for_a_black_hole_works(cluster: Cluster, limit: int, *, wireguard: bool) -> None:
    manager, worker = cluster.daemons.values()
    client = cluster.client()
    wait_until(lambda: can_upload(client, manager.address), what="the upload works on a healthy path")
    drop_larger_than(limit, manager, worker)
    assert not can_upload(client, manager.address)

    (problem,) = wait_until(lambda: manager.problems("path_mtu_too_low"), what="status reports the path")
    (cure,) = (found["Cure"] for found in doctor_problems(manager) if "full-size" in found["Text"])
    command = shlex.split(cure.rpartition(": ")[2] if wireguard else cure.split("`")[1])
    if wireguard:
        assert shlex.split(problem["Cure"]["Command"]) == command
        manager.shoal(*command[1:])
    else:
        manager.host.run(*command)
        worker.host.run(*command)

    wait_until(lambda: can_upload(client, manager.address), what="the upload works again")
    wait_until(lambda: tasks_can_upload(manager, "echo"), what="running tasks exchange large packets")
    wait_until(lambda: not manager.get("/shoal/status")["Troubles"], what="status is clean")
    worker.stop()
    worker.start()
    if wireguard:
        # IPv6 needs more than the mesh carries now.
        manager.shoal("network", "create", "--driver", "overlay", "--ipv6", "six")
        manager.shoal(
            *CREATE, "--name", "six", "--network", "six", "--constraint", "node.hostname==w1", IMAGE, *ECHO
        )
        manager.shoal("service", "update", "--network-add", "six", "client")
        wait_until(lambda: tasks_can_upload(manager, "six"), what="tasks with IPv6 exchange large packets")
        assert_doctor_is_clean(manager, worker)
    wait_until(lambda: can_upload(client, manager.address), what="the setting survives a restart")


# -- a narrow uplink -----------------------------------------------------------------------------------------
DOWNLOAD = "timeout 10 wget -qO- http://{address}:8000/file | wc -c"


@pytest.fixture
def narrow(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Daemon, str]]:
    """A host whose uplink has MTU 1450, and a script that downloads from a neighbor with MTU 1500.

    The switch drops larger frames without an ICMP error.
    """
    if reason := engine_skip_reason():
        pytest.skip(reason)
    folder = tmp_path_factory.mktemp("uplink")
    (folder / "file").write_bytes(bytes(SIZE))
    with Cluster("uplink", folder) as running:
        daemon, neighbor = running.add("m1"), running.client()
        daemon.host.run("ip", "link", "set", "eth0", "mtu", "1450")
        neighbor.run("ip", "link", "set", "eth0", "gso_max_segs", "1")
        neighbor.start("busybox", "httpd", "-f", "-p", "8000", "-h", str(folder), log=folder / "httpd.log")
        yield daemon, DOWNLOAD.format(address=neighbor.address)


def start_swarm(daemon: Daemon, archive: Path, *, without: str = "") -> None:
    daemon.start(without=without).import_image(IMAGE, archive, "ENV PATH=/bin")
    daemon.shoal("swarm", "init", "--advertise-addr", daemon.address)


def test_containers_outside_task_networks_download_over_a_narrow_uplink(
    narrow: tuple[Daemon, str], archive: Path, tmp_path: Path
) -> None:
    skip_without_dockerd()
    daemon, script = narrow
    start_swarm(daemon, archive)
    daemon.shoal(*CREATE, "--name", "bare", IMAGE, "sh", "-c", f"{script}; sleep 1d")
    daemon.wait_running("bare", 1)
    sizes = {"task": wait_until(lambda: daemon.shoal("service", "logs", "--raw", "bare"), what="it ends")}
    daemon.docker("network", "create", "local")
    for network in ("bridge", "local"):
        sizes[network] = daemon.docker("run", "--rm", "--network", network, IMAGE, "sh", "-c", script)
    (tmp_path / "Dockerfile").write_text(f"FROM {IMAGE}\nRUN {script} > /size\n")
    (tmp_path / "compose.yaml").write_text("services: {app: {build: ., image: localhost/built}}")
    daemon.shoal("project", "-f", str(tmp_path / "compose.yaml"), "-p", "built", "build")
    sizes["build"] = daemon.docker("run", "--rm", "localhost/built", "cat", "/size")

    assert {place: int(size) for place, size in sizes.items()} == dict.fromkeys(sizes, SIZE)
    assert_doctor_is_clean(daemon)


@pytest.mark.soak
def test_doctor_says_what_to_set_if_the_daemon_cannot_program_the_kernel(
    narrow: tuple[Daemon, str], archive: Path
) -> None:
    daemon, script = narrow
    start_swarm(daemon, archive, without="net_admin")
    assert int(daemon.docker("run", "--rm", IMAGE, "sh", "-c", script)) == 0

    (cure,) = (found["Cure"] for found in doctor_problems(daemon) if found["About"] == "mtu")
    setting = json.loads("{" + cure.removeprefix("set ").partition(" in ")[0] + "}")
    engine = daemon.host_engine
    assert engine is not None
    engine.stop()
    engine.config_file.write_text(json.dumps(json.loads(engine.config_file.read_text()) | setting))
    engine.start()

    assert int(daemon.docker("run", "--rm", IMAGE, "sh", "-c", script)) == SIZE
    assert not [found for found in doctor_problems(daemon) if found["About"] == "mtu"]
