"""One machine's daemon, through everything that can keep it from its place in a swarm: it lives, says why,
and takes its place when it can.

Two hosts: `one` founds swarms, `two` joins them. Each test begins and ends with both outside of any swarm.
"""

import json
import os
import shutil
import signal
import socket
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from manager.queries.availability.serving import SHUTDOWN_MESSAGE
from node_agent.membership.rejoin_hints import UNKNOWN_AFTER_RECOVERY
from testkit.api_client import send_request
from testkit.assertions import fails_with, mentions
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import CommandFailed
from testkit.host_state import containers, find_leftovers
from testkit.images import FOREVER
from testkit.kernel_mounts import silent_share
from testkit.waits import WAIT_TIMEOUT, wait_until
from worker.data_plane.peer_monitor import PROBE_TIMEOUT

pytestmark = [pytest.mark.root, pytest.mark.engine]
IMAGE = "shoal-lab"
NOWHERE = "SWMTKN-1-3pu6hszjas19xyp7ghgosyx9k8atbfcr8p2is99znpy26u2lkl-1awxwuwd3z9j1z3puu7rcgdbx"


@pytest.fixture(scope="module")
def cluster(archive: Path) -> Iterator[Cluster]:
    folder = Path(tempfile.mkdtemp(prefix="shoal-life-"))
    with Cluster("life", folder, network="10.97.1") as running:
        for daemon in [running.add(name).start(wait=False) for name in ("one", "two")]:
            daemon.wait_ready()
            daemon.import_image(IMAGE, archive, "ENV PATH=/bin")
        yield running
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture
def one(cluster: Cluster) -> Iterator[Daemon]:
    yield cluster.daemons["one"]
    outside(cluster.daemons["one"])


@pytest.fixture
def two(cluster: Cluster) -> Iterator[Daemon]:
    yield cluster.daemons["two"]
    outside(cluster.daemons["two"])


@pytest.fixture
def founded(one: Daemon) -> Daemon:
    one.enter_by_api("init", AdvertiseAddr=one.address)
    return one


def outside(daemon: Daemon) -> None:
    if daemon.process is None or daemon.process.poll() is not None:
        daemon.start()
    send_request(daemon, "POST", "/swarm/leave?force=1", timeout=300)  # refused if it has left already
    assert find_leftovers(daemon) == []


def swarm_of(daemon: Daemon) -> dict[str, object]:
    shown: dict[str, object] = daemon.get("/info")["Swarm"]
    return shown


def is_in(daemon: Daemon, state: str, *, because: str = "") -> bool:
    shown = swarm_of(daemon)
    return shown["LocalNodeState"] == state and because in str(shown["Error"])


def run_forever(manager: Daemon, on: str) -> None:
    manager.docker(
        *(
            "service",
            "create",
            "--detach",
            "--no-resolve-image",
            "--name",
            "web",
            "--constraint",
            f"node.hostname=={on}",
        ),
        IMAGE,
        *FOREVER,
    )
    manager.wait_running("web", 1)


def hang_up_after(daemon: Daemon, path: str, body: dict[str, object]) -> None:
    """Ask for something and leave before there is an answer."""
    content = json.dumps(body).encode()
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(daemon.socket))
        client.sendall(
            b"POST %s HTTP/1.1\r\nHost: d\r\nContent-Length: %d\r\n\r\n%s"
            % (path.encode(), len(content), content)
        )


@contextmanager
def taken(daemon: Daemon, port: int) -> Iterator[None]:
    """Another process listens on this port of the host."""
    with daemon.host.inside():
        listener = socket.create_server((daemon.address, port))
    try:
        yield
    finally:
        listener.close()


# -- founding, joining, leaving ------------------------------------------------------------------------------
def test_a_client_that_hangs_up_stops_neither_founding_nor_joining_half_way(one: Daemon, two: Daemon) -> None:
    hang_up_after(one, "/swarm/init", {"AdvertiseAddr": one.address, "ListenAddr": "0.0.0.0:2377"})
    wait_until(lambda: is_in(one, "active"), what="the swarm is founded")
    token = one.docker("swarm", "join-token", "-q", "worker")
    hang_up_after(
        two,
        "/swarm/join",
        {"JoinToken": token, "RemoteAddrs": [f"{one.address}:2377"], "AdvertiseAddr": two.address},
    )
    wait_until(lambda: is_in(two, "active"), what="it joined")
    wait_until(
        lambda: sorted(node["Status"]["State"] for node in one.get("/nodes")) == ["ready", "ready"],
        what="both are ready",
    )


def test_a_failed_join_leaves_the_node_outside_and_clean(founded: Daemon, two: Daemon) -> None:
    token = founded.docker("swarm", "join-token", "-q", "worker")
    for remote, secret, words in (
        (f"{founded.address}:2377", NOWHERE, "remote CA does not match fingerprint"),
        (f"{founded.address}:2377", token[:-5] + "aaaaa", "A valid join token is necessary"),
        (f"{founded.address}:2999", token, r"port \d+/tcp"),
        (f"{founded.address}:2377", "SWMTKN-1-short", "invalid join token"),
    ):
        with pytest.raises(CommandFailed, match=words):
            two.docker("swarm", "join", "--advertise-addr", two.address, "--token", secret, remote)
        assert is_in(two, "inactive")
        assert find_leftovers(two) == []
    with taken(two, 2377), fails_with(2377, "--listen-addr"):
        two.docker(
            "swarm", "join", "--advertise-addr", two.address, "--token", token, f"{founded.address}:2377"
        )
    two.enter("join", "--advertise-addr", two.address, "--token", token, f"{founded.address}:2377")
    with pytest.raises(CommandFailed, match="already part of a swarm"):
        two.docker(
            "swarm", "join", "--advertise-addr", two.address, "--token", token, f"{founded.address}:2377"
        )


@pytest.mark.soak
def test_a_host_with_several_interfaces_joins_with_the_address_that_reaches_the_manager(
    founded: Daemon, two: Daemon
) -> None:
    two.host.run("ip", "link", "add", "a-public", "type", "bridge")
    try:
        two.host.run("ip", "address", "add", "198.51.100.7/24", "dev", "a-public")
        two.host.run("ip", "link", "set", "a-public", "up")
        token = founded.get("/swarm")["JoinTokens"]["Worker"]
        two.enter("join", "--token", token, f"{founded.address}:2377")
        assert founded.get("/nodes/two")["Status"]["Addr"] == two.address
    finally:
        two.host.run("ip", "link", "delete", "a-public")


def test_pending_join_completes_when_the_manager_responds(founded: Daemon, two: Daemon) -> None:
    token = founded.docker("swarm", "join-token", "-q", "worker")
    founded.pause()
    try:
        with fails_with("Timeout was reached", "7946/tcp"):
            two.docker("swarm", "join", "--advertise-addr", two.address, "--token", token, founded.address)
        assert is_in(two, "pending")
    finally:
        founded.resume()
    wait_until(lambda: is_in(two, "active"), what="the node joins by itself")


@pytest.mark.soak
def test_the_last_manager_stays_one(founded: Daemon) -> None:
    with pytest.raises(CommandFailed, match="attempting to demote the last manager of the swarm"):
        founded.docker("node", "demote", "one")
    with pytest.raises(
        CommandFailed, match="Removing the last manager erases all current state of the swarm"
    ):
        founded.docker("swarm", "leave")
    run_forever(founded, "one")
    assert len(containers([founded])) == 1
    founded.docker("swarm", "leave", "--force")
    assert is_in(founded, "inactive")
    assert find_leftovers(founded) == []


# -- what keeps a node from its place ------------------------------------------------------------------------
@pytest.mark.soak
def test_a_manager_whose_port_is_taken_says_so_and_takes_its_place_once_it_is_free(founded: Daemon) -> None:
    run_forever(founded, "one")
    before = containers([founded])
    founded.stop()
    with taken(founded, 2377):
        founded.start()
        wait_until(lambda: is_in(founded, "error", because="--listen-addr"), what="it says what is wrong")
        with fails_with(2377, "--listen-addr"):
            founded.docker("node", "ls")
        assert founded.docker("ps", "-q") != "", "the engine's part of the API is there"
    wait_until(lambda: is_in(founded, "active"), what="it takes its place")
    founded.wait_running("web", 1)
    assert containers([founded]) == before


def test_a_firewall_that_closes_everything_does_not_part_a_manager_from_its_own_node(founded: Daemon) -> None:
    """As one that is reloaded does for a moment: on a slow host that was long enough to lose the node, and
    restart all of its tasks.
    """
    closed = ("INPUT", "-j", "DROP")
    founded.host.run("iptables", "-I", *closed)
    try:
        run_forever(founded, "one")
    finally:
        founded.host.run("iptables", "-D", *closed)


def test_a_damaged_log_ends_nothing_and_comes_with_instructions(founded: Daemon) -> None:
    run_forever(founded, "one")
    before = containers([founded])
    founded.stop()
    log = founded.folder / "data" / "swarm" / "raft" / "log" / "data.mdb"
    log.write_bytes(b"x" * len(log.read_bytes()))
    founded.start()
    wait_until(lambda: is_in(founded, "error", because="Do not delete"), what="it says what to do")
    assert containers([founded]) == before
    with pytest.raises(CommandFailed, match="participating as a manager"):
        founded.docker("swarm", "leave")
    founded.docker("swarm", "leave", "--force")
    assert find_leftovers(founded) == []


def test_a_worker_without_managers_waits_says_why_and_its_task_goes_on(founded: Daemon, two: Daemon) -> None:
    Cluster.join(two, founded, "worker")
    run_forever(founded, "two")
    before = containers([two])
    founded.kill()
    two.stop()
    two.start()
    wait_until(
        lambda: is_in(two, "pending", because=f"{founded.address}:2377"),
        what="it says what it waits for",
    )
    assert is_in(two, "pending", because="shoald recover")
    assert containers([two]) == before
    founded.start()
    wait_until(lambda: is_in(two, "active") and not swarm_of(two)["Error"], what="it is one again")
    founded.wait_running("web", 1)
    assert containers([two]) == before


def test_a_worker_leaves_by_itself_when_no_manager_answers(founded: Daemon, two: Daemon) -> None:
    Cluster.join(two, founded, "worker")
    run_forever(founded, "two")
    founded.kill()
    two.docker("swarm", "leave")
    assert find_leftovers(two) == []


# -- what an operator is told to do --------------------------------------------------------------------------
def test_the_only_manager_of_a_swarm_moves_to_another_address(founded: Daemon) -> None:
    before = founded.address
    founded.stop()
    founded.host.move("10.97.1.77/24")
    try:
        founded.start()
        wait_until(
            lambda: "shoald rejoin --advertise-addr ADDRESS" in str(founded.get("/shoal/status")["Troubles"]),
            what="it says what to do",
        )
        founded.stop()
        founded.offline("rejoin", "--advertise-addr", founded.address)
        founded.start()
        wait_until(lambda: is_in(founded, "active"), what="it is there again")
        wait_until(
            lambda: founded.get("/nodes")[0]["Status"] == {"State": "ready", "Addr": founded.address},
            what="it is ready there",
        )
        assert f"{founded.address}:2377" in founded.docker("swarm", "join-token", "worker")
    finally:
        founded.host.move(f"{before}/24")


def test_what_a_removed_manager_held_can_be_had_back(founded: Daemon, two: Daemon) -> None:
    """It was off while the swarm was recovered without it, and it alone has what was acknowledged last."""
    Cluster.join(two, founded, "manager")
    wait_until(lambda: len(two.get("/nodes")) == 2, what="it knows the swarm")
    two.docker("config", "create", "precious", "-", stdin=b"x")
    two.stop()
    founded.docker("swarm", "init", "--force-new-cluster")
    founded.docker("config", "rm", "precious")
    founded.docker("node", "rm", "--force", "two")
    two.start()
    wait_until(
        lambda: UNKNOWN_AFTER_RECOVERY in two.get("/info")["Swarm"]["Error"],
        what="it hears that the recovered swarm lacks it",
    )
    assert str(two.folder / "data" / "aside") in two.docker("info", "--format", "{{.Warnings}}")
    two.stop()
    assert "only manager" in two.offline("quarantine", "restore")
    two.start()
    wait_until(lambda: is_in(two, "active"), what="it is a manager again")
    assert [config["Spec"]["Name"] for config in two.get("/configs")] == ["precious"]
    founded.stop()
    founded.offline("rejoin", two.address)
    founded.start()
    wait_until(
        lambda: sorted(node["Status"]["State"] for node in two.get("/nodes")) == ["ready", "ready"],
        what="the other follows",
    )
    assert "Deleted" in founded.offline("quarantine", "rm", "--yes")


def test_a_host_that_goes_off_ends_its_tasks_and_is_not_waited_for(founded: Daemon, two: Daemon) -> None:
    """Its tasks end by their own signal and in their own time, though their engine would let them run on."""
    Cluster.join(two, founded, "worker")
    program = "trap 'echo asked; sleep 1; echo saved; exit 0' USR1; echo ready; while :; do sleep 0.1; done"
    on_two = ("--constraint", "node.hostname==two", "--no-resolve-image", "--detach")
    founded.docker(
        "service", "create", "--name", "db", "--stop-signal", "SIGUSR1", *on_two, IMAGE, "sh", "-c", program
    )
    name = wait_until(lambda: two.engine("ps", "--quiet", "--filter", "name=db.1"), what="its task runs")
    wait_until(lambda: "ready" in two.engine("logs", name), what="it is ready for the signal")
    two.engine("run", "--detach", "--name", "not-ours", IMAGE, *FOREVER)
    assert two.process is not None
    two.process.send_signal(signal.SIGPWR)
    two.process.wait(WAIT_TIMEOUT)
    status = next(
        node["Status"] for node in founded.get("/nodes") if node["Description"]["Hostname"] == "two"
    )
    assert (status["State"], status["Message"]) == ("down", SHUTDOWN_MESSAGE)
    assert two.engine("logs", name).split() == ["ready", "asked", "saved"]
    assert two.engine("ps", "--format", "{{.Names}}") == "not-ours"
    two.engine("rm", "--force", "not-ours")
    founded.docker("service", "rm", "db")


def start_on_two(manager: Daemon, ledger: Path, **services: tuple[str, ...]) -> None:
    """Start services that add a line to their file in `ledger` at each start. They may move later."""
    manager.docker("node", "update", "--availability", "pause", "one")
    for name, flags in services.items():
        manager.docker(
            *("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period", "0s", *flags),
            *("--name", name, "--mount", f"type=bind,source={ledger},target=/ledger", IMAGE),
            *("sh", "-c", f"echo started >> /ledger/{name}; exec sleep 1d"),
        )
    wait_until(lambda: count_starts(ledger) == dict.fromkeys(services, 1), what="the tasks have started")
    wait_until(
        lambda: [task["Status"]["State"] for task in manager.get("/tasks")] == ["running"] * len(services),
        what="the manager knows that",
    )


def count_starts(ledger: Path) -> dict[str, int]:
    return {file.name: len(file.read_text().split()) for file in ledger.iterdir()}


@pytest.mark.parametrize(
    ("has_mesh", "wait_seconds"),
    [
        (True, 0),
        *(pytest.param(has_mesh, 3 * PROBE_TIMEOUT, marks=pytest.mark.soak) for has_mesh in (True, False)),
    ],
)
def test_an_only_writer_is_replaced_when_its_host_is_gone_but_not_when_its_daemon_is(
    cluster: Cluster, founded: Daemon, two: Daemon, tmp_path: Path, *, has_mesh: bool, wait_seconds: float
) -> None:
    if not has_mesh:
        founded.docker("network", "rm", "ingress", stdin=b"y\n")
    Cluster.join(two, founded, "worker")
    founded.set_down_after("5s")
    start_on_two(founded, tmp_path, store=())
    founded.docker("node", "update", "--availability", "active", "one")
    two.kill()
    wait_until(lambda: founded.get("/nodes/two")["Status"]["State"] == "down", what="the node is down")
    time.sleep(wait_seconds)
    assert "shoal node rm --force two" in founded.shoal("service", "why", "store")
    assert len(founded.problems("task_node_down")) == 1
    assert count_starts(tmp_path) == {"store": 1}

    cluster.lab.unplug("two")
    try:
        wait_until(lambda: count_starts(tmp_path) == {"store": 2}, what="the task fails over")
    finally:
        cluster.lab.plug("two")


@pytest.mark.soak
def test_a_reboot_repeats_only_the_work_that_may_be_retried(
    founded: Daemon, two: Daemon, tmp_path: Path
) -> None:
    Cluster.join(two, founded, "worker")
    never = ("--restart-condition", "none")
    start_on_two(founded, tmp_path, once=never, job=(*never, "--mode", "replicated-job"), server=())
    assert two.process is not None
    two.process.send_signal(signal.SIGPWR)
    two.process.wait(WAIT_TIMEOUT)
    two.start()
    wait_until(lambda: count_starts(tmp_path)["server"] == 2, what="the server is back")
    for name in ("once", "job"):
        wait_until(lambda name=name: "not restarted" in founded.shoal("service", "why", name), what=name)
    assert count_starts(tmp_path) == {"once": 1, "job": 1, "server": 2}


@pytest.mark.soak
def test_a_silent_file_server_stops_only_the_tasks_that_use_it(one: Daemon, tmp_path: Path) -> None:
    create = ("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period", "0s")
    # The engine blocks while it looks up the device.
    options = f"volume-opt=type=ext4,volume-opt=device={tmp_path}/nas/disk"
    count = str(8 + 4 * (os.cpu_count() or 1))
    one.enter_by_api("init", AdvertiseAddr=one.address)
    with silent_share(tmp_path / "nas"):
        for name, target in (("created", "/bin"), ("started", "/media")):
            mount = f"source={name}-files,target={target},{options}"
            one.docker(*create, "--name", name, "--replicas", count, "--mount", mount, IMAGE, *FOREVER)
            wait_until(
                lambda name=name: f"volume {name}-files" in one.shoal("service", "why", name),
                what="the volume is named",
            )
            one.docker(*create, "--name", f"beside-{name}", IMAGE, *FOREVER)
            one.wait_running(f"beside-{name}", 1)
            assert f"volume {name}-files" in str(one.get("/shoal/status")["Troubles"])
            one.docker("service", "rm", name)


# -- a socket that outlives the daemon -----------------------------------------------------------------------
def test_a_socket_that_systemd_holds_works_for_containers_through_restarts(one: Daemon) -> None:
    one.stop()
    one.socket.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX) as held:
        held.bind(str(one.socket))
        held.listen(64)
        one.start(activated=held)
        one.docker(
            "run",
            "-d",
            "--name",
            "watcher",
            "-v",
            "/var/run/docker.sock:/var/run/docker.sock",
            IMAGE,
            "sleep",
            "1000",
        )
        inside = Path(
            f"/proc/{one.engine('inspect', '--format', '{{.State.Pid}}', 'watcher')}/root/var/run/docker.sock"
        )
        assert send_request(inside, "GET", "/_ping").body == "OK"
        one.kill()
        one.start(activated=held, wait=False)
        assert send_request(inside, "GET", "/_ping").body == "OK", "who asked meanwhile is answered"
        one.stop()
        assert one.process is not None
        assert one.process.returncode == 0, "nothing was cut off"
        one.start(activated=held)
        assert send_request(inside, "GET", "/_ping").body == "OK"
        one.docker("rm", "-f", "watcher")
        one.stop()
        assert one.socket.is_socket(), "whoever made the socket takes it away"
    one.start()


def test_a_socket_that_no_address_names_is_refused(one: Daemon, tmp_path: Path) -> None:
    one.stop()
    with socket.socket(socket.AF_UNIX) as held:
        held.bind(str(tmp_path / "other.sock"))
        held.listen()
        one.start(activated=held, wait=False)
        assert one.process is not None
        assert one.process.wait(WAIT_TIMEOUT) == 1
        assert mentions(one.tail(1), "ListenStream=", "shoald.socket", "-H")


def test_a_problem_that_was_fixed_outside_a_swarm_is_not_reported_in_the_next(founded: Daemon) -> None:
    def blames_firewall() -> bool:
        return "firewall" in json.dumps(founded.problems("node_error"))

    table = "inet office"
    founded.host.run(
        "nft", f"add table {table} {{ chain deny {{ type filter hook forward priority 0; policy drop; }}; }}"
    )
    try:
        founded.shoal("service", "create", "-d", "--no-resolve-image", "-p", "8080:80", IMAGE, *FOREVER)
        wait_until(blames_firewall, what="the firewall is reported")
        founded.docker("swarm", "leave", "--force")
    finally:
        founded.host.run("nft", f"delete table {table}")
    founded.enter_by_api("init", AdvertiseAddr=founded.address)
    wait_until(lambda: founded.get("/nodes")[0]["Status"]["State"] == "ready", what="the node is ready")
    assert not blames_firewall()
