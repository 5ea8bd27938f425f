"""The former managers of a swarm with a WireGuard mesh return to the swarm that is restored from a snapshot."""

import shutil

import pytest

from testkit.cluster_rig import Daemon
from testkit.multi_site_rig import MultiSiteRig
from testkit.netlab import run_parallel
from testkit.waits import engine_start_lock, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]


@pytest.fixture
def hosts(tmp_path_factory):
    """Three managers, and a host that is in no swarm."""
    if shutil.which("wireguard-go") is None:
        pytest.skip("needs wireguard-go, as not every kernel has WireGuard")
    with MultiSiteRig("back", tmp_path_factory.mktemp("back")) as sites:
        *managers, spare = (sites.public(f"m{number}", f"203.0.113.{number}/24") for number in range(1, 5))
        first, *others = managers
        with engine_start_lock():
            run_parallel(Daemon.start, managers)
        first.shoal("swarm", "init", "--wireguard")
        token = first.shoal("swarm", "join-token", "-q", "manager").strip()
        for other in others:
            other.shoal("swarm", "join", "--token", token, f"{first.address}:2377")
        wait_until(lambda: first.shoal("node", "ls").count("Reachable") == 2, what="three managers")
        yield first, others, spare


@pytest.mark.parametrize(
    "case",
    [
        "same-host",
        pytest.param("late-start", marks=pytest.mark.soak),
        pytest.param("new-host", marks=pytest.mark.soak),
    ],
)
def test_former_managers_with_quorum_join_the_restored_swarm(hosts, tmp_path, case):
    first, others, spare = hosts
    snapshot = str(tmp_path / "state.snap")
    first.shoal("config", "create", "early", "-", stdin=b"x")
    first.shoal("cluster", "snapshot", "save", snapshot)
    first.shoal("config", "create", "late", "-", stdin=b"x")
    run_parallel(Daemon.stop, (first, *others))

    if case == "new-host":
        restored = spare
        restored.offline("restore", snapshot, "--advertise-addr", restored.address)
        for other in others:
            other.offline("rejoin", restored.address)
    else:
        restored = first
        (first.folder / "data/swarm").rename(first.folder / "data/swarm.before")
        restored.offline("restore", snapshot, "--advertise-addr", restored.address, "--node", "m1")
    if case != "late-start":
        restored.start()
    run_parallel(Daemon.start, others)
    if case == "late-start":
        wait_until(lambda: "Leader" in others[0].shoal("node", "ls"), what="the old swarm has a leader")
        restored.start()

    def list_ready():
        nodes = restored.get("/nodes")
        return {node["Description"]["Hostname"] for node in nodes if node["Status"]["State"] == "ready"}

    def have_stepped_down():
        return not any(other.get("/info")["Swarm"]["ControlAvailable"] for other in others)

    wait_until(lambda: have_stepped_down() and list_ready() >= {"m2", "m3"}, what="the nodes return")
    restored.shoal("node", "promote", "m2", "m3")
    wait_until(lambda: restored.shoal("node", "ls").count("Reachable") == 2, what="three managers")
    for other in others:
        configs = wait_until(lambda other=other: other.get("/configs"), what="the manager responds")
        assert [config["Spec"]["Name"] for config in configs] == ["early"]
