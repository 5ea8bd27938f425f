"""What the doctor makes of a host's facts."""

import socket
from pathlib import Path
from threading import Thread

import msgspec
import pytest
from msgspec.structs import replace

from node_agent.config import Config
from node_agent.host.disks import probe_write_error
from node_agent.host_tools.doctor import host_checks, kernel_checks, network_checks, swarm_checks
from node_agent.host_tools.doctor.command import CHECKS, format_findings, run_checks
from node_agent.host_tools.doctor.facts import (
    DaemonFacts,
    Disk,
    EngineFacts,
    HostFacts,
    HttpIngressFacts,
    MemberFacts,
    PortConflict,
    SnapshotFacts,
)
from node_agent.host_tools.doctor.findings import FAIL, OK, WARN, Finding, fail, ok
from node_agent.host_tools.doctor.firewall_checks import (
    check_firewall,
    check_ineffective_rules,
    check_web_ports,
)
from node_agent.host_tools.doctor.gather import inspect_disks
from node_agent.host_tools.doctor.gather_mesh import HOST_UNREACHABLE, MESH_UNREACHABLE
from node_agent.host_tools.doctor.gather_swarm import probe_managers
from node_agent.host_tools.doctor.host_checks import check_software
from node_agent.host_tools.doctor.leftovers import check_leftovers
from node_agent.host_tools.doctor.network_checks import check_haproxy_version
from node_agent.host_tools.doctor.socket_check import check_docker_socket
from shoal_common.api.network.endpoint import EndpointUpdate, OverlayNetwork, Peer, ServiceEndpoint
from shoal_common.api.specs import PortConfig
from shoal_common.kernel.routes import Route
from shoal_common.kernel.rtnetlink import Link
from testkit.assertions import GoldenTable
from testkit.waits import WAIT_TIMEOUT
from tests.firewalls.samples import FIREWALLD, HEALTHY, OPEN, UFW, Sample, after
from worker.data_plane.kernel.overlay import Underlay
from worker.data_plane.kernel.probes import NFT_VERSION_HINT
from worker.data_plane.plan import iptables_rules, nft_rules
from worker.data_plane.plan.host_firewall import HostTraffic, TaskBridge, analyze_firewall
from worker.data_plane.plan.node_state import EndpointView, LocalTask, NodeNetworkState, apply_endpoint_update
from worker.data_plane.plan.packet_filter import FirewallChain

GOLDEN = GoldenTable("doctor")

HOST = HostTraffic(
    bridges=(TaskBridge(name="sb-net100000000", subnet="10.50.1.0/24", gateway="10.50.1.1"),), uplink="eth0"
)
NET = "net1".ljust(25, "0")
NETWORK = OverlayNetwork(
    network_id=NET, name="shop_front", subnet="10.50.1.0/24", gateway="10.50.1.1", vni=4097
)
ME, OTHER = (
    Peer(node_id=name, number=number, addr=f"10.0.0.{number}", hostname=name)
    for number, name in ((1, "me"), (2, "other"))
)
WEB = ServiceEndpoint(
    service_id="web",
    name="web",
    ports=(PortConfig(protocol="tcp", published_port=8080, target_port=80, publish_mode="ingress"),),
)
DAY = 86400.0


def link(name: str, index: int, mtu: int = 1500) -> Link:
    return Link(index=index, name=name, mtu=mtu, up=True)


def known(*services: ServiceEndpoint) -> NodeNetworkState:
    update = EndpointUpdate(
        version=1,
        complete=True,
        peers=(ME, OTHER),
        networks=(NETWORK,),
        services=services,
        ingress_subnet="10.96.0.0/20",
    )
    task = LocalTask(task_id="t1", service_id="web", addresses={NET: "10.50.1.5"}, pid=7)
    return NodeNetworkState(view=apply_endpoint_update(EndpointView(), update), tasks={"t1": task})


WELL = HostFacts(
    now=10 * DAY,
    member=MemberFacts(
        node_id="me",
        cluster_id="c",
        is_manager=True,
        listen_port=2377,
        own_addresses=("10.0.0.1",),
        managers=("10.0.0.2:2377",),
        certificate_not_before=0,
        certificate_not_after=90 * DAY,
    ),
    network_state=known(WEB),
    daemon=DaemonFacts(pid=99, descriptors=50, descriptor_limit=1 << 20, data_plane="nftables"),
    engine=EngineFacts(
        address="/var/run/docker.sock",
        version="28.0",
        api="1.48",
        cgroup_version="2",
        live_restore=True,
        networks={"shoal-net100000000": NET, "shoal_gw": "shoal_gw"},
        task_containers={"web.1.t1": "c"},
    ),
    settings={
        "net.ipv4.ip_forward": "1",
        "net.netfilter.nf_conntrack_count": "10",
        "net.netfilter.nf_conntrack_max": "1000",
    },
    links={
        one.name: one
        for one in (
            link("lo", 1),
            link("eth0", 2),
            link("sb-net100000000", 3, 1450),
            link("sv-net100000000", 4, 1450),
        )
    },
    addresses={"127.0.0.1": "lo", "10.0.0.1": "eth0"},
    underlay=Underlay(1500, "eth0"),
    routes=(Route(destination="0.0.0.0/0", device=2), Route(destination="10.0.0.0/24", device=2)),
    tables=("shoal", "shoal_anchor"),
    routing_rules=1,
    accepts_in=("DOCKER-USER",),
    skews={"10.0.0.2:2377": 0.2},
    snapshots=SnapshotFacts(directory="/var/backups/shoal", interval=DAY, newest=10 * DAY - 60),
    disks=(Disk(path="/var/lib/shoal", total=100 << 30, free=50 << 30, inodes=1000, inodes_free=900),),
)


def levels(found: list[Finding]) -> set[str]:
    return {one.level for one in found}


def test_a_healthy_member_has_nothing_to_complain_of() -> None:
    found = run_checks(WELL)
    assert [one for one in found if one.level != OK] == []
    assert {
        "daemon",
        "engine",
        "certificate",
        "clock",
        "disk",
        "kernel",
        "conntrack",
        "mtu",
        "left over",
        "firewall",
    } <= {one.subject for one in found}


def test_so_has_a_host_that_shoal_was_never_on() -> None:
    bare = HostFacts(engine=EngineFacts(startable=True), links={"lo": link("lo", 1)})
    assert levels(run_checks(bare)) == {OK}


def changed(**fields: object) -> HostFacts:
    return replace(WELL, **fields)


SICK = {
    "no root": (host_checks.check_daemon, changed(is_root=False), FAIL),
    "dead daemon": (host_checks.check_daemon, changed(daemon=DaemonFacts()), FAIL),
    "few descriptors": (
        host_checks.check_daemon,
        changed(daemon=DaemonFacts(pid=1, descriptors=9, descriptor_limit=1024)),
        WARN,
    ),
    "no descriptors left": (
        host_checks.check_daemon,
        changed(daemon=DaemonFacts(pid=1, descriptors=900, descriptor_limit=1024)),
        FAIL,
    ),
    "another daemon": (host_checks.check_daemon, changed(daemon=replace(WELL.daemon, other_pids=(7,))), FAIL),
    "no engine": (host_checks.check_engine, changed(engine=EngineFacts()), FAIL),
    "a silent engine": (
        host_checks.check_engine,
        changed(engine=EngineFacts(address="/d.sock", problem="timed out")),
        FAIL,
    ),
    "an engine on tcp": (
        host_checks.check_engine,
        changed(engine=replace(WELL.engine, address="tcp://h:1")),
        FAIL,
    ),
    "swarm mode": (host_checks.check_engine, changed(engine=replace(WELL.engine, in_swarm=True)), FAIL),
    "an old engine": (host_checks.check_engine, changed(engine=replace(WELL.engine, api="1.22")), FAIL),
    "cgroups v1": (host_checks.check_engine, changed(engine=replace(WELL.engine, cgroup_version="1")), WARN),
    "no live-restore": (
        host_checks.check_engine,
        changed(engine=replace(WELL.engine, live_restore=False)),
        WARN,
    ),
    "live-restore gone": (
        host_checks.check_engine,
        changed(engine=replace(WELL.engine, config_without_live_restore="/etc/docker/daemon.json")),
        FAIL,
    ),
    "expired": (host_checks.check_node_certificate, changed(now=91 * DAY), FAIL),
    "not renewed": (host_checks.check_node_certificate, changed(now=80 * DAY), WARN),
    "API ends": (
        host_checks.check_api_certificates,
        changed(api_certificates={"/etc/shoal/server.pem": WELL.now + 3 * DAY}),
        WARN,
    ),
    "API ended": (
        host_checks.check_api_certificates,
        changed(api_certificates={"/etc/shoal/server.pem": WELL.now - 3 * DAY}),
        FAIL,
    ),
    "clock off": (host_checks.check_clock, changed(skews={"m:2377": -60.0}), WARN),
    "clock far off": (host_checks.check_clock, changed(skews={"m:2377": 7300.0}), FAIL),
    "no snapshot yet": (
        swarm_checks.check_snapshots,
        changed(snapshots=SnapshotFacts(directory="/b", interval=3600, newest=None)),
        WARN,
    ),
    "an old snapshot": (
        swarm_checks.check_snapshots,
        changed(snapshots=SnapshotFacts(directory="/b", interval=3600, newest=7 * DAY)),
        WARN,
    ),
    "little room": (host_checks.check_disks, changed(disks=(replace(WELL.disks[0], free=5 << 30),)), WARN),
    "no room": (host_checks.check_disks, changed(disks=(replace(WELL.disks[0], free=1 << 20),)), FAIL),
    "no inodes": (host_checks.check_disks, changed(disks=(replace(WELL.disks[0], inodes_free=10),)), WARN),
    "no inodes at all": (
        host_checks.check_disks,
        changed(disks=(replace(WELL.disks[0], inodes_free=0),)),
        FAIL,
    ),
    "a read-only disk": (
        host_checks.check_disks,
        changed(unwritable={"/var/lib/shoal": "Read-only file system"}),
        FAIL,
    ),
    "a firewall on the way": (
        network_checks.check_mesh_connectivity,
        changed(unreachable_nodes={"other (10.0.0.2)": MESH_UNREACHABLE}),
        WARN,
    ),
    "two hosts without a way": (
        network_checks.check_mesh_connectivity,
        changed(unreachable_nodes={"other (10.0.0.2)": HOST_UNREACHABLE}),
        WARN,
    ),
    "a narrow way": (
        network_checks.check_mesh_connectivity,
        changed(black_holes={"other (10.0.0.2)": 1380}),
        WARN,
    ),
    "no vxlan": (
        kernel_checks.check_features,
        changed(missing_features={"VXLAN": "Unknown device type."}),
        FAIL,
    ),
    "old nft": (
        kernel_checks.check_features,
        changed(missing_features={"nftables": f"syntax error (accept): {NFT_VERSION_HINT}"}),
        FAIL,
    ),
    "no nft": (
        kernel_checks.check_features,
        changed(missing_features={"nftables": "sh: 1: nft: not found"}),
        FAIL,
    ),
    "bridge filter": (
        kernel_checks.check_sysctls,
        changed(settings={"net.bridge.bridge-nf-call-iptables": "1"}),
        WARN,
    ),
    "no forwarding": (kernel_checks.check_sysctls, changed(settings={"net.ipv4.ip_forward": "0"}), FAIL),
    "strict paths": (
        kernel_checks.check_sysctls,
        changed(
            settings={"net.ipv4.conf.all.rp_filter": "1", "net.ipv4.conf.sb-net100000000.rp_filter": "0"}
        ),
        FAIL,
    ),
    "many connections": (
        kernel_checks.check_conntrack,
        changed(
            settings={"net.netfilter.nf_conntrack_count": "850", "net.netfilter.nf_conntrack_max": "1000"}
        ),
        WARN,
    ),
    "too many": (
        kernel_checks.check_conntrack,
        changed(
            settings={"net.netfilter.nf_conntrack_count": "990", "net.netfilter.nf_conntrack_max": "1000"}
        ),
        FAIL,
    ),
    "address gone": (
        network_checks.check_address,
        changed(addresses={"127.0.0.1": "lo", "10.0.0.7": "eth0"}),
        FAIL,
    ),
    "small mtu": (
        network_checks.check_mtu,
        changed(
            network_state=NodeNetworkState(view=WELL.network_state.view),
            links={},
            underlay=Underlay(1300, "eth0"),
        ),
        WARN,
    ),
    "smaller than a network": (network_checks.check_mtu, changed(underlay=Underlay(1400, "eth0")), WARN),
    "an engine bridge is larger than the uplink": (
        network_checks.check_engine_mtu,
        changed(
            daemon=DaemonFacts(pid=1, data_plane="userspace, because it lacks CAP_NET_ADMIN"),
            links={"eth0": link("eth0", 2, 1450), "docker0": link("docker0", 3)},
        ),
        WARN,
    ),
    "a narrow path": (network_checks.check_mtu, changed(narrow_paths={"10.0.0.2": 1420}), WARN),
    "a route": (
        network_checks.check_subnet_overlap,
        changed(routes=(Route(destination="10.50.0.0/16", device=2),)),
        FAIL,
    ),
    "a port": (
        network_checks.check_port_conflicts,
        changed(
            port_conflicts=(
                PortConflict(protocol="tcp", port=8080, service="web", process="nginx (process 4)"),
            )
        ),
        FAIL,
    ),
    "a port for names": (
        network_checks.check_http_ingress,
        changed(http_ingress=HttpIngressFacts(count=2, port_conflicts={80: "nginx (process 4)"})),
        FAIL,
    ),
    "an old proxy": (
        network_checks.check_http_ingress,
        changed(http_ingress=HttpIngressFacts(count=1, version_problem="HAProxy 2.2 is too old")),
        FAIL,
    ),
    "no proxy": (
        network_checks.check_http_ingress,
        changed(http_ingress=HttpIngressFacts(count=1, has_proxy=False)),
        FAIL,
    ),
    "a bridge": (
        check_leftovers,
        changed(links={**WELL.links, "sb-old000000000": link("sb-old000000000", 9)}),
        WARN,
    ),
    "another swarm's task": (
        check_leftovers,
        changed(engine=replace(WELL.engine, task_containers={"db.1.x": "another"})),
        WARN,
    ),
}


@pytest.mark.parametrize("case", SICK)
def test_what_is_wrong_is_found_with_a_cure(case: str) -> None:
    check, facts, level = SICK[case]
    wrong = [one for one in check(facts) if one.level != OK]
    assert [one.level for one in wrong] == [level]
    GOLDEN.check(case, wrong[0].text)
    assert wrong[0].remediation
    assert "\n" not in wrong[0].text + wrong[0].remediation


def test_each_check_fails_once() -> None:
    """In the table, or elsewhere: test_swarm_checks, test_socket_check, and the firewall's below."""
    elsewhere = {
        swarm_checks.check_swarm_status,
        swarm_checks.check_managers,
        check_docker_socket,
        check_firewall,
        check_web_ports,
        check_ineffective_rules,
    }
    assert {check for check, *_ in SICK.values()} | elsewhere | {
        check_software,
        check_haproxy_version,
    } == set(CHECKS)


def test_everything_of_ours_is_left_over_once_a_host_is_no_member() -> None:
    left = [
        one.text
        for one in check_leftovers(
            replace(
                WELL,
                member=None,
                network_state=NodeNetworkState(),
                daemon=DaemonFacts(),
                leftovers=("secrets",),
            )
        )
    ]
    GOLDEN.check("leftovers outside a swarm", left)


def test_a_small_share_of_a_large_disk_is_enough() -> None:
    large = replace(WELL.disks[0], total=20 << 40, free=400 << 30)
    assert levels(list(host_checks.check_disks(changed(disks=(large,))))) == {OK}


@pytest.mark.parametrize(("folder", "refused"), [("", False), ("/sys", True), ("/nowhere", True)])
def test_a_disk_is_written_to_and_keeps_nothing_of_that(tmp_path: Path, folder: str, refused: bool) -> None:
    assert bool(probe_write_error(Path(folder or tmp_path))) is refused
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "answer",
    [
        None,
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
    ],
)
def test_a_port_that_takes_connections_is_not_yet_a_manager_that_answers(answer: bytes | None) -> None:
    """As that of a daemon that hangs: its kernel takes connections all the same."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"

        def serve() -> None:
            with listener.accept()[0] as connection:
                connection.recv(1 << 12)
                connection.sendall(answer or b"")

        serving = Thread(target=serve, daemon=True)
        if answer is not None:
            serving.start()
        assert WELL.member is not None
        patience = 0.2 if answer is None else WAIT_TIMEOUT
        found = probe_managers(replace(WELL.member, managers=(address,)), None, timeout=patience)
        assert [*found.silent] == [address]
        GOLDEN.check(f"manager responds with {answer!r}", found.silent[address])


def test_a_disk_of_the_engines_own_is_looked_at_where_the_engine_has_it(tmp_path: Path) -> None:
    config = Config(data_root=str(tmp_path / "none"))
    assert [one.path for one in inspect_disks(config, EngineFacts(data_root=str(tmp_path)))] == [
        str(tmp_path)
    ]


def test_an_address_that_the_host_never_had_is_a_translators() -> None:
    assert WELL.member is not None
    facts = changed(member=replace(WELL.member, own_addresses=()), addresses={"10.0.0.7": "eth0"})
    assert levels(list(network_checks.check_address(facts))) == {OK}


def test_an_encrypted_network_has_less_room_in_a_packet() -> None:
    sealed = replace(NETWORK, options={"encrypted": ""}, mtu=1450)
    facts = changed(
        network_state=replace(
            WELL.network_state, view=replace(WELL.network_state.view, networks={NET: sealed})
        )
    )
    GOLDEN.check(
        "encrypted network MTU", [one.text for one in network_checks.check_mtu(facts) if one.level == WARN]
    )


def test_an_interface_of_the_operators_is_not_left_over() -> None:
    assert levels(
        list(
            check_leftovers(
                changed(links={**WELL.links, "sv-lan": link("sv-lan", 9), "sb-dmz": link("sb-dmz", 10)})
            )
        )
    ) == {OK}


def test_nothing_is_left_over_where_it_is_not_known_what_is_needed() -> None:
    unknown = (
        changed(network_state=NodeNetworkState()),
        changed(member=None, state_error="node.json cannot be read"),
        changed(engine=replace(WELL.engine, holder="process 9")),
    )
    assert [[one for one in check_leftovers(facts) if one.level != OK] for facts in unknown] == [[], [], []]
    assert (
        "node.json cannot be read"
        in next(
            host_checks.check_daemon(
                changed(member=None, state_error="node.json cannot be read", daemon=DaemonFacts())
            )
        ).text
    )


def test_containers_of_others_make_a_network_theirs() -> None:
    engine = replace(WELL.engine, standalone_containers={"shoal-net100000000": ("db",)}, task_containers={})
    facts = replace(
        WELL,
        member=None,
        network_state=NodeNetworkState(),
        engine=engine,
        tables=(),
        routing_rules=0,
        accepts_in=(),
    )
    assert [one.text for one in check_leftovers(facts)] == [
        "interface sv-net100000000",
        "engine network shoal_gw",
    ]


def test_what_is_left_over_is_purged_with_the_flags_that_name_its_folders() -> None:
    left = replace(
        WELL,
        member=None,
        network_state=NodeNetworkState(),
        daemon=DaemonFacts(command="shoald --data-root /srv/x"),
    )
    assert {one.remediation for one in check_leftovers(left)} == {"shoald --data-root /srv/x purge"}


@pytest.mark.parametrize(("rule", "closed"), [("", []), ("-A INPUT -j REJECT", [80, 443])])
def test_web_ports_are_reported_unless_the_daemon_will_open_them(rule, closed):
    facts = changed(firewalls=UFW.firewalls(f"*filter\n:INPUT DROP [0:0]\n{rule}\nCOMMIT\n"))
    fixes = [finding.remediation.partition(",")[0] for finding in check_web_ports(facts)]
    assert fixes == [f"iptables -I INPUT -p tcp --dport {port} -j ACCEPT" for port in closed]


def judged(sample: Sample, *rules: str) -> list[Finding]:
    """Of a host with this firewall and the daemon's rules in it. `rules`: what was typed after `iptables`."""
    saved = after(sample.snapshots, "\n".join(rules))
    saved = after(saved, analyze_firewall(saved, sample.others, HOST).restore_input)
    return list(check_firewall(changed(firewalls=sample.firewalls(saved))))


@pytest.mark.parametrize("sample", HEALTHY.values(), ids=HEALTHY.keys())
def test_the_firewall_of_a_healthy_host_is_well(sample: Sample) -> None:
    [found] = judged(sample)
    assert found.level == OK
    GOLDEN.check("healthy firewall", found.text)


@pytest.mark.parametrize(
    ("rule", "cure"),
    [
        ("INPUT -p udp -m udp --dport 4789 -j DROP", "iptables -I INPUT -p udp --dport 4789"),
        ("INPUT -p tcp -m tcp --dport 2377 -j DROP", "iptables -I INPUT -p tcp"),
        ("INPUT -p tcp -m tcp --dport 7946 -j REJECT", "iptables -I INPUT -p tcp --dport 7946"),
        ("INPUT -i sb-+ -p udp -j DROP", "iptables -I INPUT -i sb-+ -p udp --dport 53"),
        ("FORWARD -i eth0 -j DROP", "iptables -I FORWARD -m connmark"),
        ("DOCKER-USER -i eth0 -j DROP", "iptables -I DOCKER-USER -m connmark"),
        ("INPUT -p udp -m limit --limit 1/s -j DROP", "iptables -I INPUT"),
    ],
)
def test_a_firewall_that_eats_our_traffic_is_found_with_its_rule(rule: str, cure: str) -> None:
    for name in ("Docker 20.10", "Docker 28.5"):
        found = judged(HEALTHY[name], f"-I {rule}")
        assert any(rule in one.text and one.remediation.startswith(cure) for one in found)
        GOLDEN.check(f"firewall: {rule} ({name})", [one.text for one in found])
        assert all(one.remediation and one.level != OK for one in found)


@pytest.mark.parametrize("count", [0, 1, 3])
def test_uncertain_rules_are_named_in_one_line(count: int) -> None:
    rules = [f"-A INPUT -p tcp -m tcp --dport 25 -j NFQUEUE --queue-num {queue}" for queue in range(count)]
    findings = judged(HEALTHY["Docker 28.5"], *rules)
    assert [finding.level for finding in findings] == [OK] * (2 if count else 1)
    assert ("--queue-num 0" in findings[0].text) == (count > 0)
    assert ("2 more" in findings[0].text) == (count == 3)


def test_an_encrypted_network_needs_a_port_of_its_own() -> None:
    saved = after(OPEN, "-I INPUT -p udp -m udp --dport 4790 -j DROP")
    facts = changed(firewalls=(iptables_rules.parse_filter_table(saved, tool="iptables"),))
    assert [one.level for one in check_firewall(facts)] == [OK]
    sealed = replace(NETWORK, network_id="sealed", options={"encrypted": ""})
    known = replace(
        WELL.network_state,
        view=replace(
            WELL.network_state.view, networks={**WELL.network_state.view.networks, "sealed": sealed}
        ),
    )
    (found,) = check_firewall(replace(facts, network_state=known))
    GOLDEN.check("firewall: encrypted network", found.text)


def test_the_cure_is_in_the_words_of_the_tool_that_keeps_the_firewall() -> None:
    """Each was typed on the host that the sample is of, and helped."""
    by_ufw = [one.remediation for one in judged(UFW)]
    assert by_ufw == [f"ufw prepend allow {port}" for port in ("4789/udp", "2377/tcp", "7946/tcp")]
    (table,) = FIREWALLD.others
    closed = replace(table, chains={**table.chains, "filter_IN_public_allow": FirewallChain()})
    by_firewalld = [one.remediation for one in check_firewall(changed(firewalls=(closed,)))]
    assert (
        by_firewalld[0]
        == "firewall-cmd --permanent --zone=public --add-port=4789/udp && firewall-cmd --reload"
    )
    (names,) = judged(FIREWALLD)
    assert names.remediation.startswith("firewall-cmd --permanent --zone=trusted --add-interface=sb-+ ")


def test_a_port_that_somebody_closed_on_purpose_is_told_and_is_no_fault() -> None:
    for rule in ("-p tcp -m conntrack --ctorigdstport 8080", "! -s 192.0.2.0/24"):
        about, others = judged(HEALTHY["Docker 28.5"], f"-I DOCKER-USER -i eth0 {rule} -j DROP")
        GOLDEN.check(f"firewall: DOCKER-USER {rule}", about.text)
        assert (about.level, others.level) == (OK, OK)


def test_rules_that_close_nothing_are_told() -> None:
    """One behind the chain's end, and one about the bridge by which Docker Swarm's tasks went out."""
    saved = after(
        HEALTHY["Docker 20.10"].snapshots,
        "-A DOCKER-USER -j RETURN\n-A DOCKER-USER -i eth0 -j DROP\n-I DOCKER-USER -d 10.0.0.0/8 -i "
        "docker_gwbridge -j DROP",
    )
    dead, astray = check_ineffective_rules(
        changed(firewalls=(iptables_rules.parse_filter_table(saved, tool="iptables"),))
    )
    assert (dead.level, dead.remediation) == (WARN, "iptables -I DOCKER-USER -i eth0 -j DROP")
    assert astray.remediation == "iptables -I DOCKER-USER -d 10.0.0.0/8 -i sb-+ -j DROP (repeat for shoal_gw)"
    assert not list(check_ineffective_rules(changed(firewalls=HEALTHY["Docker 20.10"].firewalls())))


def test_the_cure_is_for_the_firewall_that_drops_it() -> None:
    """An accept in iptables changes nothing of what an nftables table drops."""

    def cure(table: str) -> str:
        family, _, name = table.partition(" ")
        chain = {"family": family, "table": name, "name": "through", "hook": "forward", "policy": "drop"}
        (found,) = check_firewall(
            changed(firewalls=nft_rules.parse_ruleset(msgspec.json.encode({"nftables": [{"chain": chain}]})))
        )
        return found.remediation

    GOLDEN.check("firewall: nftables remediation", cure("inet strict"))
    GOLDEN.check("firewall: Docker remediation", cure("ip docker-bridges"))


BALANCING = replace(
    WELL.daemon, data_plane="userspace, because the daemon runs without CAP_NET_ADMIN. Ports use a proxy"
)


def test_a_node_that_balances_in_userspace_is_told_what_it_lacks_and_not_what_its_kernel_does() -> None:
    facts = changed(daemon=BALANCING, missing_features={"VXLAN": "Operation not permitted"})
    assert [(one.subject, one.level) for one in kernel_checks.check_features(facts)] == [("data plane", WARN)]
    assert next(kernel_checks.check_features(facts)).text == f"running in {BALANCING.data_plane}"
    assert "data plane: userspace" in next(host_checks.check_daemon(facts)).text
    assert "CAP_NET_ADMIN" not in next(host_checks.check_daemon(facts)).text


@pytest.mark.parametrize(
    "rule",
    [
        "-A INPUT -p tcp -m tcp --dport 4789 -j DROP",
        "-A INPUT -p udp -m udp --dport 4789 -j DROP",
        "-A INPUT -p tcp -m tcp --dport 8080 -j DROP",
    ],
)
def test_nor_what_eats_traffic_that_it_does_not_have(rule: str) -> None:
    balances = replace(
        WELL.network_state,
        view=replace(
            WELL.network_state.view, peers={"me": replace(ME, in_routing_mesh=False), "other": OTHER}
        ),
    )
    saved = f"*filter\n:INPUT ACCEPT [0:0]\n:FORWARD DROP [0:0]\n{rule}\nCOMMIT\n"
    facts = changed(
        daemon=BALANCING,
        network_state=balances,
        firewalls=(iptables_rules.parse_filter_table(saved, tool="iptables"),),
    )
    GOLDEN.check(f"firewall, userspace: {rule}", [one.text for one in check_firewall(facts)])


def test_a_line_a_finding_and_under_it_its_cure() -> None:
    found = [ok("disk", "fine"), fail("certificate", "expired", "join again")]
    assert format_findings(found).splitlines() == [
        "ok    disk         fine",
        "fail  certificate  expired",
        "                   -> join again",
    ]


def test_what_others_called_their_programs_is_text() -> None:
    assert (
        format_findings([ok("daemon", "runs as a\x1b[2J\nok    daemon")])
        == "ok    daemon  runs as a\\x1b[2J\\nok    daemon"
    )


def test_the_versions_of_python_and_openssl_are_shown():
    facts = HostFacts(restic_version=(0, 14), python_version="3.15.3", openssl_version="OpenSSL 3.5.4")
    (finding,) = check_software(facts)
    assert (finding.text, finding.remediation) == ("Python 3.15.3 with OpenSSL 3.5.4", "")


def test_an_old_restic_and_a_prerelease_of_python_are_reported():
    facts = HostFacts(restic_version=(0, 12), python_version="3.15.0rc1", is_python_prerelease=True)
    python, restic = check_software(facts)
    assert "0.14" in restic.remediation
    assert "3.15.0rc1" in python.text
    assert "PYTHON" in python.remediation
