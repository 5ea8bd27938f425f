"""`docker run --network` on an attachable overlay, through the proxy of a manager and of a worker."""

import json
import os
import shutil
import signal
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

import dns.message
import dns.query
import pytest

from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import CommandFailed
from testkit.netlab import in_namespace_of
from testkit.waits import WAIT_TIMEOUT, wait_until
from worker.data_plane.plan.vip import ENGINE_RESOLVER
from worker.data_plane.runtime_files import STATE_FILE

pytestmark = [pytest.mark.root, pytest.mark.engine]
IMAGE = "shoal-lab"
SERVER = ("sh", "-c", "while true; do echo it is me | nc -l -p 8000; done")


@pytest.fixture(scope="module")
def swarm(archive: Path) -> Iterator[tuple[Daemon, Daemon]]:
    """A manager and a worker, an attachable network, a service on it."""
    folder = Path(tempfile.mkdtemp(prefix="shoal-joined-"))
    with Cluster("joined", folder, network="10.92.0") as cluster:
        manager = cluster.bring_up(managers=1, workers=1, archive=archive, image=IMAGE)
        worker = cluster.daemons["w1"]
        manager.docker("network", "create", "--driver", "overlay", "--attachable", "front")
        manager.docker("network", "create", "--driver", "overlay", "closed")
        server = ("sh", "-c", 'while true; do echo "hello from $HOSTNAME" | nc -l -p 8000; done')
        manager.docker(
            "service",
            "create",
            "--name",
            "web",
            "--replicas",
            "2",
            "--network",
            "front",
            "--detach",
            IMAGE,
            *server,
        )
        manager.wait_running("web", 2)
        yield manager, worker
    shutil.rmtree(folder, ignore_errors=True)


def joined(manager: Daemon) -> dict[str, str]:
    """Name -> address, as the network shows them beside the service's tasks."""
    shown = manager.get("/networks/front")["Containers"] or {}
    return {
        one["Name"]: one["IPv4Address"].partition("/")[0]
        for one in shown.values()
        if not one["Name"].startswith("web.")
    }


def asked(daemon: Daemon, container: str, name: str) -> str:
    return daemon.docker("exec", container, "sh", "-c", f"echo | nc -w 3 {name} 8000")


@pytest.mark.parametrize(
    "by", [pytest.param(0, marks=pytest.mark.soak), 1], ids=["on a manager", "on a worker"]
)
def test_a_container_reaches_services_by_name_and_gives_its_address_back(
    swarm: tuple[Daemon, Daemon], by: int
) -> None:
    manager, daemon = swarm[0], swarm[by]
    daemon.docker("run", "-d", "--name", "box", "--network", "front", IMAGE, "sleep", "1000")
    address = joined(manager)["box"]
    shown = json.loads(daemon.docker("inspect", "box"))[0]["NetworkSettings"]["Networks"]
    assert {name: one["IPAddress"] for name, one in shown.items()} == {"front": address}
    on_network = json.loads(daemon.docker("network", "inspect", "front"))[0]["Containers"] if by == 0 else {}
    assert by or set(on_network) == set(
        daemon.docker("ps", "-q", "--no-trunc", "--filter", "network=front").split()
    )
    for _ in range(4):
        wait_until(lambda: asked(daemon, "box", "web").startswith("hello from "), what="the service answers")

    daemon.docker("restart", "-t", "0", "box")
    assert joined(manager)["box"] == address
    wait_until(lambda: asked(daemon, "box", "web").startswith("hello from "), what="and after a restart")

    daemon.docker("rm", "-f", "box")
    wait_until(lambda: "box" not in joined(manager), what="the address is free again")


def test_a_container_is_reached_from_the_other_node_by_its_name(swarm: tuple[Daemon, Daemon]) -> None:
    """Also one that has a network of its own as well, as most Compose files behind a proxy do."""
    manager, worker = swarm
    server = ("sh", "-c", "while true; do echo it is me | nc -l -p 8000; done")
    worker.engine("network", "create", "own")
    worker.shoal("run", "-d", "--name", "served", "--network", "front", "--network", "own", IMAGE, *server)
    manager.docker(
        "run", "-d", "--name", "client", "--network", "front", "--ip", _free(manager), IMAGE, "sleep", "1000"
    )
    wait_until(lambda: asked(manager, "client", "served") == "it is me", what="the other container answers")
    assert joined(manager)["client"] == _free(manager)
    assert _is_known(manager, "client", "served")
    worker.docker("stop", "-t", "0", "served")
    wait_until(
        lambda: not _is_known(manager, "client", "served"),
        what="nobody finds it by its name once it has stopped",
    )
    worker.docker("start", "served")
    wait_until(lambda: asked(manager, "client", "served") == "it is me", what="it answers again")
    worker.docker("rm", "-f", "served")
    worker.engine("network", "rm", "own")
    manager.docker("rm", "-f", "client")
    wait_until(lambda: not joined(manager), what="both are gone")


def test_a_daemon_that_was_away_gives_back_what_went_meanwhile(swarm: tuple[Daemon, Daemon]) -> None:
    manager, worker = swarm
    worker.docker("run", "-d", "--name", "brief", "--network", "front", IMAGE, "sleep", "1000")
    assert "brief" in joined(manager)
    worker.kill()
    worker.engine("rm", "-f", "brief")
    worker.start()
    wait_until(lambda: "brief" not in joined(manager), what="the address is free again")


@pytest.mark.parametrize("by", [0, 1], ids=["on a manager", "on a worker"])
def test_what_cannot_be_joined_is_refused_in_dockers_words(swarm: tuple[Daemon, Daemon], by: int) -> None:
    daemon = swarm[by]
    with pytest.raises(CommandFailed, match="network closed not manually attachable"):
        daemon.docker("run", "--rm", "--network", "closed", IMAGE, "true")
    with pytest.raises(CommandFailed, match="network nowhere not found"):
        daemon.docker("run", "--rm", "--network", "nowhere", IMAGE, "true")


@pytest.mark.parametrize("times", [2, pytest.param(5, marks=pytest.mark.soak)])
def test_a_running_container_joins_and_leaves(swarm: tuple[Daemon, Daemon], times: int) -> None:
    manager, worker = swarm
    worker.docker("run", "-d", "--name", "late", IMAGE, "sleep", "1000")
    for _ in range(times):
        worker.docker("network", "connect", "front", "late")
        assert "late" in joined(manager)
        with pytest.raises(CommandFailed, match="late is already attached to network front"):
            worker.docker("network", "connect", "front", "late")
        worker.docker("network", "disconnect", "front", "late")
        # a worker forgets a network soon after its last container left it, as Docker's do
        with pytest.raises(CommandFailed, match=r"is not connected to network front|network front not found"):
            worker.docker("network", "disconnect", "front", "late")
        wait_until(lambda: "late" not in joined(manager), what="it left")
    worker.docker("rm", "-f", "late")


def test_a_container_that_joined_late_is_reached_from_the_other_node(swarm: tuple[Daemon, Daemon]) -> None:
    """Also after each restart, for which newer engines draw another hardware address; and if the daemon was
    away meanwhile.
    """
    manager, worker = swarm
    late = worker.docker(
        "run", "-d", "--name", "late", IMAGE, "sh", "-c", "while true; do echo it is me | nc -l -p 8000; done"
    )
    worker.docker("network", "connect", "--alias", "later", "front", late)
    manager.docker("run", "-d", "--name", "client", "--network", "front", IMAGE, "sleep", "1000")
    address = joined(manager)["late"]
    for name in (address, "late", "later"):
        wait_until(lambda: asked(manager, "client", name) == "it is me", what="it answers")  # noqa: B023
    worker.docker("restart", "-t", "0", "late")
    wait_until(lambda: asked(manager, "client", address) == "it is me", what="it answers after a restart")
    worker.kill()
    worker.engine("restart", "-t", "0", "late")
    worker.start()
    wait_until(
        lambda: asked(manager, "client", address) == "it is me",
        what="it answers after a restart that nobody saw",
    )

    def shown() -> str:
        return str(
            json.loads(worker.docker("inspect", "late"))[0]["NetworkSettings"]["Networks"]["front"][
                "MacAddress"
            ]
        )

    # a daemon that has just begun learns the networks' names from a manager
    assert wait_until(shown, what="the network is shown by its name") in worker.docker(
        "exec", "late", "ip", "link"
    )
    worker.docker("rm", "-f", "late")
    manager.docker("rm", "-f", "client")


def test_a_running_container_that_joins_finds_services_by_name_and_keeps_the_names_that_it_had(
    swarm: tuple[Daemon, Daemon],
) -> None:
    """Its resolv.conf names the engine's resolver, and so does a socket that it keeps, as nginx does."""
    _, worker = swarm
    worker.docker("network", "create", "side")
    for name in ("db", "late"):
        worker.docker("run", "-d", "--name", name, "--network", "side", IMAGE, "sleep", "1000")
    pid = int(worker.engine("inspect", "-f", "{{.State.Pid}}", "late"))

    def in_sandbox(*command: str) -> str:
        return worker.host.run("nsenter", f"--net=/proc/{pid}/ns/net", *command)

    with in_namespace_of(pid):
        kept = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with kept:
        kept.connect((ENGINE_RESOLVER, 53))
        own = addresses(kept, "db")
        assert own, "the engine answers"
        worker.docker("network", "connect", "front", "late")
        assert f"nameserver {ENGINE_RESOLVER}" in worker.docker("exec", "late", "cat", "/etc/resolv.conf")
        wait_until(
            lambda: asked(worker, "late", "web").startswith("hello from "),
            what="the service answers by its name",
        )
        vip = addresses(kept, "web")
        assert vip
        assert addresses(kept, "db") == own
        with in_namespace_of(pid):
            stream = socket.create_connection((ENGINE_RESOLVER, 53), timeout=WAIT_TIMEOUT)
        with stream:
            assert [addresses(stream, name) for name in ("web", "db")] == [vip, own]
        worker.docker("network", "disconnect", "front", "late")
        wait_until(
            lambda: "shoal" not in in_sandbox("nft", "list", "tables"), what="nothing of ours is left in it"
        )
        assert addresses(kept, "db") == own
    worker.docker("rm", "-f", "late", "db")
    worker.docker("network", "rm", "side")


def test_stopped_container_never_returns_with_reassigned_address(swarm: tuple[Daemon, Daemon]) -> None:
    """It starts through the engine's own socket, and then resolves by all of its names."""
    manager, worker = swarm
    options = ("--name", "old", "--hostname", "host", "--network", "front", "--network-alias", "alias")
    container = worker.docker("run", "-d", *options, IMAGE, *SERVER)
    address = joined(manager)["old"]
    worker.docker("stop", "-t", "0", "old")
    manager.docker(
        "run", "-d", "--name", "heir", "--network", "front", "--ip", address, IMAGE, "sleep", "1000"
    )
    assert (
        worker.docker("ps", "-n", "1", "--filter", "network=front", "--format", "{{.Names}} {{.Networks}}")
        == "old front"
    )
    worker.engine("start", "old")
    assert f"{address}/" not in worker.engine("exec", "old", "ip", "addr")
    wait_until(lambda: asked(manager, "heir", "old") == "it is me", what="it is back on the network")
    worker.docker("rename", "old", "new")
    for name in ("new", "host", "alias", container[:12]):
        wait_until(lambda: asked(manager, "heir", name) == "it is me", what=name)  # noqa: B023
    assert joined(manager).keys() == {"heir", "new"}
    worker.docker("rm", "-f", "new")
    manager.docker("rm", "-f", "heir")


@pytest.mark.soak
def test_restart_policies_keep_addresses_through_engine_restart(swarm: tuple[Daemon, Daemon]) -> None:
    manager, worker = swarm
    policies = {"always": "always", "unless": "unless-stopped", "halted": "unless-stopped", "plain": "no"}
    for name, policy in policies.items():
        worker.docker("run", "-d", "--name", name, "--restart", policy, "--network", "front", IMAGE, *SERVER)
    before = joined(manager)
    worker.docker("stop", "-t", "0", "always", "halted", "plain")
    wait_until(lambda: joined(manager).keys() == {"always", "unless"}, what="two addresses are released")
    manager.docker(
        "run", "-d", "--name", "heir", "--network", "front", "--ip", before["plain"], IMAGE, "sleep", "1000"
    )

    # As in a reboot, the processes and the network state are lost.
    pid = int(worker.engine("inspect", "-f", "{{.State.Pid}}", "unless"))
    worker.kill()
    worker.kill_engine()
    os.kill(pid, signal.SIGKILL)
    [state_file] = worker.folder.glob(f"run/**/{STATE_FILE}")
    state_file.unlink()
    worker.start()
    for name in ("always", "unless"):
        wait_until(lambda: asked(manager, "heir", name) == "it is me", what=name)  # noqa: B023
        assert joined(manager)[name] == before[name]

    worker.kill()
    worker.engine("start", "plain")
    assert "eth" not in worker.engine("exec", "plain", "ls", "/sys/class/net")
    worker.start()
    wait_until(lambda: asked(manager, "heir", "plain") == "it is me", what="the daemon connects it")
    wait_until(lambda: asked(worker, "plain", "web").startswith("hello"), what="it reaches services")
    worker.docker("update", "--restart", "always", "halted")
    assert len(set(joined(manager).values())) == 5
    worker.docker("rm", "-f", *policies)
    manager.docker("rm", "-f", "heir")


def addresses(asking: socket.socket, name: str) -> set[str]:
    """What a name server says to a question over this socket; nothing if it does not answer."""
    query = dns.message.make_query(name, "A")
    try:
        if asking.type == socket.SOCK_STREAM:
            dns.query.send_tcp(asking, query)
            answer, _ = dns.query.receive_tcp(asking)
        else:
            asking.settimeout(WAIT_TIMEOUT)
            asking.send(query.to_wire())
            answer = dns.message.from_wire(asking.recv(4096))
    except OSError:
        return set()
    return {record.to_text() for rrset in answer.answer for record in rrset}


def _is_known(daemon: Daemon, container: str, name: str) -> bool:
    return (
        daemon.docker(
            "exec", container, "sh", "-c", f"nslookup -type=a {name} > /dev/null && echo known || true"
        )
        == "known"
    )


def _free(manager: Daemon) -> str:
    """An address of the network that is probably free."""
    subnet = manager.get("/networks/front")["IPAM"]["Config"][0]["Subnet"]
    return str(subnet.rpartition(".")[0]) + ".99"
