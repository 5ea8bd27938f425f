"""Traffic between hosts with public addresses is encrypted, whichever client created the cluster.

Each host also has a private address, and a firewall that was written for Swarm.
"""

import json
import os
import shutil
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import product
from pathlib import Path

import pytest

from integration.conftest import IMAGE
from shoal_common.api.features import FEATURE_LEVEL
from testkit.assertions import fails_with
from testkit.cluster_rig import REPOSITORY, Daemon
from testkit.multi_site_rig import MultiSiteRig
from testkit.netlab import in_namespace_of, run_parallel
from testkit.packet_capture import PacketCapture, inject_frame
from testkit.releases import extract_release, level, restart_as, run_own_client
from testkit.waits import engine_start_lock, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
CARD = "4111-1111-1111-1111"
SERVER = f"mkdir /www; echo {CARD} >/www/index.html; exec httpd -f -h /www"
SWARM_RULES = (
    "-i lo",
    "-m conntrack --ctstate ESTABLISHED",
    "-p tcp -m multiport --dports 2377,7946",
    "-p udp -m multiport --dports 7946,4789",
)


@pytest.fixture(scope="module")
def rig(tmp_path_factory: pytest.TempPathFactory, archive: Path) -> Iterator[MultiSiteRig]:
    if shutil.which("wireguard-go") is None:
        pytest.skip("needs wireguard-go, as not every kernel has WireGuard")

    def prepare(daemon: Daemon) -> None:
        for rule in SWARM_RULES:
            daemon.host.run("iptables", "-A", "INPUT", *rule.split(), "-j", "ACCEPT")
        daemon.host.run("iptables", "-P", "INPUT", "DROP")
        daemon.start().import_image(IMAGE, archive, "ENV PATH=/bin")

    with MultiSiteRig("open", tmp_path_factory.mktemp("open")) as sites:
        for number, name in enumerate(("m1", "w1"), 1):
            sites.public(name, f"203.0.113.{number}/24", f"192.168.7.{number}/24")
        with engine_start_lock():
            run_parallel(prepare, sites.daemons.values())
        yield sites


@pytest.fixture
def hosts(rig: MultiSiteRig) -> Iterator[tuple[Daemon, Daemon]]:
    """Two hosts that belong to no cluster."""
    manager, worker = rig.daemons.values()
    yield manager, worker
    for daemon in (worker, manager):
        if daemon.get("/info")["Swarm"]["LocalNodeState"] != "inactive":
            daemon.docker("swarm", "leave", "--force")


def get_node_address(daemon: Daemon) -> str:
    return daemon.docker("info", "--format", "{{.Swarm.NodeAddr}}").strip()


def join(daemon: Daemon, manager: Daemon, *flags: str, role: str = "worker") -> None:
    token = manager.docker("swarm", "join-token", "-q", role).strip()
    daemon.enter("join", "--token", token, *flags, f"{get_node_address(manager)}:2377")


def deploy(manager: Daemon) -> None:
    """Run a server on each node, with an overlay network and a published port."""
    manager.docker("network", "create", "-d", "overlay", "back")
    for name, *flags in (("m1",), ("w1", "-p", "8090:80")):
        options = (
            "--name",
            f"on-{name}",
            "--constraint",
            f"node.hostname=={name}",
            "--network",
            "back",
            "--init",
        )
        manager.docker(
            "service", "create", "-d", "--no-resolve-image", *options, *flags, IMAGE, "sh", "-c", SERVER
        )
    for name in ("on-m1", "on-w1"):
        manager.wait_running(name, 1)


def find_container(daemon: Daemon) -> str:
    return daemon.docker("ps", "-q", "--filter", f"name=on-{daemon.name}").strip()


def request_card(daemon: Daemon, arguments: str) -> None:
    wait_until(
        lambda: CARD in daemon.host.run("sh", "-c", f"curl -sm3 {arguments} || true"), what="a response"
    )


def count_readable_frames(rig: MultiSiteRig) -> int:
    """Request the card number between two tasks and through the published port, and look for it on the wire."""
    manager = rig.daemons["m1"]
    wget = ("exec", find_container(manager), "timeout", "3", "wget", "-qO-", "on-w1")
    with PacketCapture(rig.internet) as capture:
        assert CARD in wait_until(partial(manager.docker, *wget), what="a response")
        request_card(manager, f"{manager.address}:8090")
    assert capture.frames
    return capture.saw(CARD.encode())


def create_site(manager: Daemon) -> str:
    if shutil.which("haproxy") is None:
        pytest.skip("needs HAProxy")
    options = (
        "--name",
        "shop",
        "--network",
        "safe",
        "--constraint",
        "node.hostname==w1",
        "--web",
        "shop.test=80",
        "--init",
    )
    return run_own_client(
        manager, "service", "create", "-d", "--no-resolve-image", *options, IMAGE, "sh", "-c", SERVER
    )


def is_site_readable(rig: MultiSiteRig) -> bool:
    with PacketCapture(rig.internet) as capture:
        request_card(rig.daemons["m1"], "-H 'Host: shop.test' 127.0.0.1")
    assert capture.frames
    return bool(capture.saw(CARD.encode()))


def build_udp_frame(mac: str, source: str, destination: str, port: int, payload: bytes) -> bytes:
    addresses = socket.inet_aton(source) + socket.inet_aton(destination)
    header = struct.pack("!BBHIBBH", 0x45, 0, 28 + len(payload), 0, 64, socket.IPPROTO_UDP, 0) + addresses
    checksum = 0xFFFF - sum(struct.unpack("!10H", header)) % 0xFFFF
    ethernet = bytes.fromhex(mac.replace(":", "") + "020000000099" + "0800")
    udp = struct.pack("!4H", 40000, port, 8 + len(payload), 0)
    return ethernet + header[:10] + checksum.to_bytes(2) + header[12:] + udp + payload


def receives_forged_packet(rig: MultiSiteRig) -> bool:
    """Send VXLAN packets from the switch with each of the manager's addresses, and listen in the worker's task."""
    manager, worker = rig.daemons.values()
    pid = json.loads(worker.engine("inspect", find_container(worker)))[0]["State"]["Pid"]
    sender, address = (
        manager.tasks(name)[0]["NetworksAttachments"][-1]["Addresses"][0].partition("/")[0]
        for name in ("on-m1", "on-w1")
    )
    task_links = json.loads(worker.host.run("nsenter", "-t", str(pid), "-n", "ip", "-j", "address"))
    (task_mac,) = (link["address"] for link in task_links if address in str(link["addr_info"]))
    inner = build_udp_frame(task_mac, sender, address, 9999, b"forged")
    links = json.loads(worker.host.run("ip", "-j", "-d", "link"))
    (host_mac,) = (link["address"] for link in links if link["ifname"] == "eth0")
    vnis = [link["linkinfo"]["info_data"]["id"] for link in links if "vxlan" in str(link.get("linkinfo"))]
    sources, destinations = (
        {daemon.address, manager.get(f"/nodes/{daemon.name}")["Status"]["Addr"]}
        for daemon in (manager, worker)
    )
    with in_namespace_of(pid):
        listener = socket.socket(type=socket.SOCK_DGRAM)
    with listener, suppress(TimeoutError):
        listener.bind(("", 9999))
        listener.settimeout(1)
        for source, destination, vni in product(sources, destinations, vnis):
            vxlan = struct.pack("!II", 0x08 << 24, vni << 8) + inner
            inject_frame(
                rig.internet, build_udp_frame(host_mac, source, destination, 4789, vxlan), towards="w1"
            )
        return listener.recv(100) == b"forged"
    return False


def wait_for_move(manager: Daemon, *, into_mesh: bool) -> None:
    def has_moved() -> bool:
        status = manager.get("/shoal/status")
        codes = {note["Code"] for note in status["Notes"]}
        in_mesh = [not node["Status"]["Addr"].startswith(("203.", "192.")) for node in manager.get("/nodes")]
        return (
            set(in_mesh) == {into_mesh}
            and "wireguard_migration_pending" not in codes
            and not status["Troubles"]
        )

    wait_until(has_moved, what="the nodes have changed their addresses", every=0.5)


def test_the_docker_cli_gets_a_cluster_that_leaks_nothing_and_accepts_no_forgery(rig, hosts):
    manager, worker = hosts
    manager.enter("init", "--listen-addr", manager.address)
    join(worker, manager, "--advertise-addr", worker.address)
    assert [*map(get_node_address, hosts)] == [manager.address, worker.address]
    listeners = manager.host.run("ss", "-Htln", "sport = 2377 or sport = 7946")
    assert "*:" not in listeners.replace(":*", "")
    deploy(manager)
    assert (count_readable_frames(rig), receives_forged_packet(rig)) == (0, False)

    # The same observations find both faults without WireGuard.
    manager.shoal("swarm", "update", "--wireguard=false")
    wait_for_move(manager, into_mesh=False)
    assert count_readable_frames(rig)
    assert receives_forged_packet(rig)


def test_a_public_host_joins_a_private_cluster_only_after_a_decision(hosts):
    manager, worker = hosts
    manager.enter("init", "--advertise-addr", manager.address, "--data-path-addr", "192.168.7.1")
    assert "shoal_wg" not in manager.host.run("ip", "link")
    with fails_with(worker.address, "swarm update --wireguard`", "swarm update --wireguard=false`"):
        join(worker, manager, "--advertise-addr", "192.168.7.2", "--data-path-addr", worker.address)
    assert len(manager.get("/nodes")) == 1
    manager.shoal("swarm", "update", "--wireguard=false")
    join(worker, manager, "--advertise-addr", worker.address)


def test_a_server_without_wireguard_is_refused_until_it_opts_out(hosts, tmp_path, monkeypatch):
    manager, _ = hosts
    with suppress(RuntimeError):
        manager.host.run("sh", "-c", "ip link add probe type wireguard && ip link del probe")
        pytest.skip("this kernel has WireGuard")
    for directory in map(Path, os.get_exec_path()):
        for program in directory.glob("*"):
            if program.name != "wireguard-go" and not (tmp_path / program.name).is_symlink():
                (tmp_path / program.name).symlink_to(program)
    init = ("init", "--advertise-addr", manager.address)
    try:
        with monkeypatch.context() as patch:
            patch.setenv("PATH", str(tmp_path))
            patch.setattr(manager, "forks", False)
            restart_as(REPOSITORY, manager)
            with fails_with("install wireguard-go", "--wireguard=false", '"swarm-default-wireguard": false'):
                manager.enter(*init)
            manager.stop()
            manager.start("--no-swarm-default-wireguard").enter(*init)
        assert not manager.get("/shoal/status")["Troubles"]
    finally:
        restart_as(REPOSITORY, manager)


@pytest.mark.soak
def test_the_mesh_uses_the_data_path_and_managers_join_at_the_advertised_address(rig, hosts):
    manager, other = hosts
    manager.enter("init", "--listen-addr", "192.168.7.1", "--data-path-addr", manager.address)
    join(other, manager, "--listen-addr", "192.168.7.2", "--data-path-addr", other.address, role="manager")
    assert "192.168.7.2:2377" in wait_until(
        partial(other.docker, "swarm", "join-token", "worker"), what="a token"
    )
    deploy(manager)
    with PacketCapture(rig.internet) as capture:
        assert count_readable_frames(rig) == 0
    assert capture.datagrams(to=other.address, port=7946)
    assert not capture.datagrams(to="192.168.7.2", port=7946)

    manager.shoal("swarm", "update", "--wireguard=false")
    wait_until(lambda: "shoal_wg" not in other.host.run("ip", "link"), what="the mesh is gone")
    assert [*map(get_node_address, hosts)] == ["192.168.7.1", "192.168.7.2"]
    with PacketCapture(rig.internet) as capture:
        assert count_readable_frames(rig)
    assert capture.datagrams(to=other.address, port=4789)


@pytest.mark.soak
def test_a_site_on_an_encrypted_network_needs_wireguard(rig, hosts):
    manager, worker = hosts
    manager.enter("init", "--advertise-addr", "192.168.7.1")
    join(worker, manager, "--advertise-addr", "192.168.7.2")
    manager.docker("network", "create", "-d", "overlay", "--opt", "encrypted", "safe")
    with fails_with("shop.test", "safe", "swarm update --wireguard"):
        create_site(manager)
    manager.shoal("swarm", "update", "--wireguard")
    wait_until(partial(create_site, manager), what="the service is accepted", every=1)
    assert not is_site_readable(rig)


@pytest.mark.soak
def test_an_upgraded_cluster_reports_a_problem_until_it_is_encrypted(rig, hosts, tmp_path):
    manager, worker = hosts
    restart_as(extract_release("1.5.0", tmp_path / "old"), *hosts)  # the last that didn't encrypt by default
    manager.enter("init", "--advertise-addr", manager.address)
    join(worker, manager, "--advertise-addr", worker.address)
    deploy(manager)
    assert count_readable_frames(rig)
    assert receives_forged_packet(rig)
    manager.docker("network", "create", "-d", "overlay", "--opt", "encrypted", "safe")
    create_site(manager)
    assert is_site_readable(rig)

    restart_as(REPOSITORY, *hosts)
    wait_until(lambda: level(manager) == FEATURE_LEVEL, what="the new feature level")
    for code in ("traffic_unencrypted", "proxy_traffic_unencrypted"):
        (problem,) = manager.problems(code)
        assert problem["Cure"]["Details"] == {"Port": "7946/udp"}
    manager.shoal("swarm", "update", "--wireguard")
    wait_for_move(manager, into_mesh=True)
    assert (count_readable_frames(rig), receives_forged_packet(rig)) == (0, False)
    assert not is_site_readable(rig)
