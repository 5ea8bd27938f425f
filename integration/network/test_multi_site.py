"""One swarm of hosts that are anywhere: a public one, two behind routers with the same private address, and one with
IPv6 only.
"""

import errno
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.api_client import send_request
from testkit.assertions import mentions
from testkit.cluster_rig import Daemon
from testkit.doctor import assert_doctor_is_clean, doctor_problems
from testkit.multi_site_rig import MultiSiteRig
from testkit.netlab import IMAGE, run_parallel
from testkit.waits import engine_start_lock, scale_for_load, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
PORT = 8090
VXLAN = 4789
WEB = "mkdir /www; hostname >/www/index.html; exec httpd -f -h /www"


@pytest.fixture(scope="module")
def places(tmp_path_factory: pytest.TempPathFactory, archive: Path) -> Iterator[MultiSiteRig]:
    """Four hosts in one swarm, each with a task of the service `web`."""
    if shutil.which("wireguard-go") is None:
        pytest.skip("needs wireguard-go, as not every kernel has WireGuard")
    with MultiSiteRig("far", tmp_path_factory.mktemp("far")) as there:
        first = there.public("m1", "203.0.113.1/24", "2001:db8::1/64")
        others = [
            there.home("h1", outside="203.0.113.21/24"),
            there.home("h2", outside="203.0.113.22/24"),
            there.public("v6", "2001:db8::6/64"),
        ]

        close(first, "-p udp --dport 7946", "-p tcp --dport 7946")
        close(others[0])

        def ready(daemon: Daemon) -> None:
            daemon.start()
            daemon.import_image(IMAGE, archive, "ENV PATH=/bin")

        with engine_start_lock():
            run_parallel(ready, (first, *others))
        first.shoal("swarm", "init", "--wireguard")
        token = first.shoal("swarm", "join-token", "-q", "worker").strip()
        for host in others:
            entrance = "[2001:db8::1]:2377" if host.name == "v6" else "203.0.113.1:2377"
            host.shoal("swarm", "join", "--token", token, entrance)
        first.docker("network", "create", "-d", "overlay", "front")
        service = ("--name", "web", "--mode", "global", "--network", "front", "-p", f"{PORT}:80")
        first.docker("service", "create", "-d", "--no-resolve-image", *service, IMAGE, "sh", "-c", WEB)
        first.wait_running("web", 4)
        yield there


def close(host: Daemon, *but: str) -> None:
    """Drop what comes in unasked, as many hosts do."""
    for rule in ("-i lo", "-m conntrack --ctstate ESTABLISHED", *but):
        host.host.run("iptables", "-A", "INPUT", *rule.split(), "-j", "ACCEPT")
    host.host.run("iptables", "-P", "INPUT", "DROP")


def served(host: Daemon) -> set[bytes]:
    """Return the tasks that answer twelve requests at this host's published port. Each has to be answered."""
    found = set()
    for _ in range(12):
        with host.host.inside():
            client = socket.socket()
        with client:
            client.settimeout(scale_for_load(1.0))
            client.connect(("127.0.0.1", PORT))
            client.sendall(b"GET / HTTP/1.0\r\n\r\n")
            answer = b""
            while piece := client.recv(4096):
                answer += piece
        found.add(answer.rpartition(b"\n\n")[2] or answer.rpartition(b"\r\n\r\n")[2])
    return found


def wait_served(places: MultiSiteRig, what: str) -> None:
    """Wait until tasks on all hosts answer at every host."""

    def everywhere() -> bool:
        return all(len(served(host)) > 1 for host in places.daemons.values())

    wait_until(everywhere, what=what)


def test_every_host_reaches_every_task(places: MultiSiteRig) -> None:
    """Two at home have no common way at first, and the others no common version of IP."""
    wait_served(places, "all tasks answer everywhere")
    wait_until(lambda: places.daemons["m1"].get("/shoal/status")["Troubles"] == [], what="nothing is wrong")
    assert_doctor_is_clean(places.daemons["m1"], places.daemons["h1"], places.daemons["v6"])


def test_the_status_says_who_speaks_through_whom_and_how_much(places: MultiSiteRig) -> None:
    """The owner of a relay may pay for that traffic."""
    first = places.daemons["m1"]

    def relayed() -> bool:
        pairs = first.get("/shoal/status")["Relayed"]
        return any(
            pair["Nodes"] == ["h1", "v6"] and pair["Relay"] == "m1" and pair["BytesPerSecond"]
            for pair in pairs
        )

    wait_until(relayed, what="the traffic of h1 and v6 is counted")
    assert mentions(first.shoal("status"), "h1 and v6", "m1")
    metrics = send_request(first, "GET", "/metrics").body
    assert 'shoal_relayed_bytes_total{node="h1",other="v6"}' in metrics


@pytest.mark.soak
def test_a_volume_that_moves_between_two_homes_counts_as_relayed(places: MultiSiteRig) -> None:
    first, size = places.daemons["m1"], 20_000_000

    def relayed_bytes() -> float:
        metric = 'shoal_relayed_bytes_total{node="h1",other="h2"} '
        lines = send_request(first, "GET", "/metrics").body.splitlines()
        return sum(float(line.removeprefix(metric)) for line in lines if line.startswith(metric))

    mount = "source=data,target=/data,volume-label=io.shoal.sticky=true"
    script = f"[ -f /data/f ] || head -c {size} /dev/urandom >/data/f; touch /done; sleep 1d"
    first.shoal(
        *(
            "service",
            "create",
            "--no-resolve-image",
            "--name",
            "db",
            "--mount",
            mount,
            "--stop-grace-period",
            "0s",
        ),
        *("--constraint", "node.hostname==h1", "--health-cmd", "test -f /done", "--health-interval", "1s"),
        *(IMAGE, "sh", "-c", script),
    )
    first.shoal("service", "update", "--detach", "--constraint-rm", "node.hostname==h1", "db")
    before = relayed_bytes()
    first.shoal("volume", "move", "data", "h2")
    assert relayed_bytes() - before >= size
    wait_until(lambda: mentions(first.shoal("status"), "h1 and h2", "m1"), what="status lists the pair")
    first.shoal("service", "rm", "db")


@pytest.mark.soak
def test_doctor_names_only_the_wireguard_port_when_that_is_closed(places: MultiSiteRig) -> None:
    first, rule = places.daemons["m1"], ("INPUT", "-p", "udp", "--dport", "7946", "-j", "DROP")
    first.host.run("iptables", "-I", *rule)
    try:
        for daemon in (first, places.daemons["h1"]):
            cures = " ".join(problem["Cure"] for problem in doctor_problems(daemon))
            assert "7946" in cures
            assert not any(port in cures for port in ("2377", "4789", "4790", "allow the port")), cures
    finally:
        first.host.run("iptables", "-D", *rule)
    wait_served(places, "the port is open again")


def test_a_router_may_get_another_address(places: MultiSiteRig) -> None:
    """The other home has a direct way to the old one."""
    places.move("h1", "203.0.113.61/24")
    wait_served(places, "a router has another address")


def test_nothing_leaves_in_the_clear_while_the_tunnel_is_gone(places: MultiSiteRig) -> None:
    """By the default route, packets to other nodes would leave as they are."""
    daemon = places.daemons["h1"]
    home = daemon.host
    [manager] = daemon.get("/info")["Swarm"]["RemoteManagers"]
    with home.inside():
        wire = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(0x0800))
    with wire:
        wire.bind(("eth0", 0))
        wire.setblocking(False)
        daemon.pause()  # it would make the tunnel again at once
        home.run("ip", "link", "del", "shoal_wg")
        with home.inside(), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            with pytest.raises(OSError) as refused:
                sender.connect((manager["Addr"].partition(":")[0], VXLAN))
            assert refused.value.errno == errno.EHOSTUNREACH
        daemon.resume()
        wait_served(places, "the tunnel was made again")
        seen = set()
        while True:
            try:
                packet = wire.recv(2048)
            except BlockingIOError:
                break
            header = (packet[0] & 0x0F) * 4
            if packet[9] == socket.IPPROTO_UDP:
                seen.add(int.from_bytes(packet[header + 2 : header + 4], "big"))
    assert seen
    assert VXLAN not in seen


def test_a_host_that_leaves_keeps_nothing_of_the_tunnel(places: MultiSiteRig) -> None:
    home = places.daemons["h2"]
    assert "shoal_wg" in home.host.run("ip", "route")
    home.shoal("swarm", "leave")
    assert "shoal_wg" not in home.host.run("ip", "-o", "link")
    assert "unreachable" not in home.host.run("ip", "route")
