"""Every nftables from the oldest that we promise to the newest takes all rules of ours, makes the kernel do
what they say, and lists them so that it takes them again.

People save their firewall with `nft list ruleset` and load it at the next boot. One table that cannot be
listed, or not be loaded again, costs them all of it.
"""

import re
import shutil
import socket
import subprocess
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from itertools import pairwise
from pathlib import Path

import pytest
from msgspec.structs import replace

from node_agent.process.memory import trim_heap
from shoal_common.api.network.addresses import derive_ipv6
from shoal_common.kernel.netns import enter_new_netns
from testkit.data_plane.plane_histories import NODE_ID, generate_history
from testkit.data_plane.plane_oracle import list_kernel_elements, list_planned_elements
from testkit.sampling import SEED
from worker.data_plane.kernel.elements import NFNL_SUBSYS_NFTABLES
from worker.data_plane.kernel.nft import open_ruleset
from worker.data_plane.kernel.probes import build_sample_node_table, build_sample_sandbox_table
from worker.data_plane.kernel.rulesets import diff_tables
from worker.data_plane.plan import egress
from worker.data_plane.plan.balancing import index_key
from worker.data_plane.plan.desired import EMPTY_KERNEL_PLAN, NodeRules, build_kernel_plan
from worker.data_plane.plan.isolation import (
    RELAY_COUNTERS,
    build_isolation_chains,
    build_isolation_sets,
    parse_relayed_bytes,
)
from worker.data_plane.plan.object_names import TABLE
from worker.data_plane.plan.published_ports import (
    PublishedPort,
    Topology,
    build_published_port_chains,
    build_published_port_sets,
)
from worker.data_plane.plan.service_state import ServiceTracker
from worker.data_plane.plan.tables import Table, render_hitless_replacement, render_replacement, render_update
from worker.data_plane.plan.vip import VipBackends, build_vip_table, build_vip_translation
from worker.engines.containerd.network_plan import HostPort, render_nft_rules
from worker.interfaces import BridgeNetwork

pytestmark = [pytest.mark.root]
UNPACKED = Path(__file__).parents[2] / ".engines"
PORT, TARGET = 8000, 80
NODE, VIP = "10.97.0.1", "10.97.0.100"
BACKENDS = tuple(f"10.97.0.{number}" for number in range(2, 7))
CLIENTS = tuple(f"10.97.1.{number}" for number in range(1, 41))
IPV6 = "fd00:97::/64"


@pytest.fixture(params=["installed", "nft-old", "nft-new"])
def nft(request: pytest.FixtureRequest) -> str:
    """The command. Those beside the installed one come from `packaging/engines.sh`."""
    command = "nft" if request.param == "installed" else str(UNPACKED / request.param / "bin" / "nft")
    if shutil.which(command) is None:
        pytest.skip(f"needs another nftables: packaging/engines.sh {request.param}")
    return command


def run(*command: str, told: str = "") -> str:
    done = subprocess.run(command, input=told, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}: {done.stderr[:2000] or done.returncode}"
    return done.stdout


def listed(nft: str, *transactions: str) -> str:
    """Load these one after the other, in a new namespace, and return what `nft list ruleset` prints then."""
    with enter_new_netns():
        for text in transactions:
            run(nft, "-f", "-", told=text)
        run(nft, "-j", "list", "ruleset")
        return run(nft, "list", "ruleset")


def node_table(*ports: PublishedPort, nodes: int = 0) -> Table:
    """With so many other nodes on the link."""
    places = Topology(
        mesh_address_by_number={
            number: f"10.96.{number >> 8}.{number & 255}" for number in range(2, nodes + 2)
        }
    )
    return NodeRules(topology=places).build_table(ports)


def large_node() -> Table:
    remote = {f"10.96.0.{number}": 3 for number in range(2, 12)}
    return node_table(
        *(PublishedPort(protocol="udp", port=port, target=80, remote=remote) for port in range(1000, 1200)),
        nodes=1000,
    )


def large_sandbox() -> Table:
    many = tuple(f"10.1.{number >> 8}.{number & 255}" for number in range(2, 300))
    services = {
        f"10.0.{number >> 8}.{number & 255}": VipBackends(ready=many[:3]) for number in range(2, 1500)
    }
    choices = services | {
        "10.2.0.2": VipBackends(ready=many),
        "10.2.0.3": VipBackends(ready=many, has_affinity=True),
    }
    return build_vip_table({vip: build_vip_translation(vip, choice) for vip, choice in choices.items()})


def containerd_rules() -> str:
    """Where no dockerd makes the bridges."""
    networks = [
        BridgeNetwork(name="one", bridge="sb-one", subnet="10.0.1.0/24", gateway="10.0.1.1"),
        BridgeNetwork(name="two", bridge="sb-two", subnet="10.0.2.0/24", gateway="10.0.2.1", internal=True),
    ]
    everywhere = HostPort(container_id="a", protocol="tcp", published=80, address="10.0.1.2", target=80)
    at_one = HostPort(
        container_id="a", protocol="udp", published=80, address="10.0.1.2", target=80, host_ip="192.0.2.1"
    )
    return render_nft_rules(networks, [everywhere, at_one])


def with_ipv6() -> tuple[Table, Table]:
    """The tables of a node and of a task whose network has IPv6."""
    place = "10.96.0.2"
    port = PublishedPort(
        protocol="tcp",
        port=PORT,
        target=TARGET,
        local=BACKENDS,
        remote={place: 2},
        local_ipv6={address: derive_ipv6(IPV6, address) for address in BACKENDS},
        ipv6_nodes={place: 2},
    )
    by_client = replace(port, port=PORT + 1, affinity_backends={address: address for address in BACKENDS})
    places = Topology(
        mesh_address_by_number={2: place},
        node_by_mesh_address={place: NODE},
        ipv6_subnets=(IPV6,),
        ipv6_egress_subnets=(IPV6,),
    )
    rules = NodeRules(topology=places, bridges=("sb-one",), ipv6_relayed_ports=frozenset())
    _, node = rules.build_table((port, by_client)).families
    choices = {VIP: VipBackends(ready=BACKENDS), NODE: VipBackends(ready=BACKENDS, has_affinity=True)}
    vips = {vip: build_vip_translation(vip, choice, ipv6_subnet=IPV6) for vip, choice in choices.items()}
    return node, build_vip_table(vips, has_ipv6=True)


@pytest.mark.parametrize(
    "text",
    [
        render_replacement(table)
        for table in (build_sample_node_table(), build_sample_sandbox_table(), *with_ipv6())
    ]
    + [containerd_rules()],
    ids=["node", "sandbox", "node ipv6", "sandbox ipv6", "containerd"],
)
def test_what_is_loaded_can_be_listed_and_loaded_again(nft: str, text: str) -> None:
    saved = listed(nft, text)
    assert without_zones(listed(nft, saved)) == without_zones(saved)


@pytest.mark.parametrize(
    "nft",
    [
        pytest.param("installed", marks=pytest.mark.soak),
        "nft-old",
        pytest.param("nft-new", marks=pytest.mark.soak),
    ],
    indirect=True,
)
@pytest.mark.parametrize("build", [large_node, large_sandbox])
def test_a_large_table_can_be_listed_and_loaded_again(nft: str, build: Callable[[], Table]) -> None:
    saved = listed(nft, render_replacement(build()))
    assert without_zones(listed(nft, saved)) == without_zones(saved)


def without_zones(saved: str) -> str:
    """0.9.8 swaps the bytes of a connection tracking zone when it loads one.

    They differ from each other all the same, and need no more.
    """
    return re.sub(r"map zones \{.*?\}\n", "", saved, flags=re.DOTALL)


def test_a_table_becomes_another_one(nft: str) -> None:
    """By a change, by a replacement while a stand-in decides, and back."""
    for few, all_kinds in (
        (node_table(), build_sample_node_table()),
        (build_vip_table({}), build_sample_sandbox_table()),
    ):
        there_and_back = (
            render_replacement(few),
            render_update(few, all_kinds),
            render_update(all_kinds, few),
            *render_hitless_replacement(all_kinds),
        )
        assert sorted(listed(nft, *there_and_back)) == sorted(listed(nft, render_replacement(all_kinds)))


def commit(nft: str, before: Table | None, after: Table) -> bool:
    """Update the current namespace's table as the daemon does. Return True if that took only netlink."""
    delta = diff_tables(before, after)
    if isinstance(delta, str):
        run(nft, "-f", "-", told=delta)
    elif delta:
        with closing(open_ruleset(None)) as ruleset:
            ruleset.netlink.transact(NFNL_SUBSYS_NFTABLES, ruleset.read_generation(), delta)
    return not isinstance(delta, str)


@pytest.mark.parametrize(
    "seed", [3, *(pytest.param(SEED + n, marks=pytest.mark.nightly) for n in range(4, 10))]
)
@pytest.mark.parametrize("owner", ["node", "task"])
def test_kernel_has_the_planned_elements_after_random_changes(nft: str, owner: str, seed: int) -> None:
    tracker, plan, loaded, netlink_commits = ServiceTracker(), EMPTY_KERNEL_PLAN, None, 0
    with enter_new_netns():
        for state in generate_history(seed, 40):
            services = tracker.update(state, state.view.peers[NODE_ID])
            plan = build_kernel_plan(
                state,
                services,
                node_id=NODE_ID,
                underlay_mtu=1500,
                ipv6_relayed_ports=frozenset(),
                previous=plan,
            )
            table = plan.node_table
            if owner == "task":
                vips = (services.get_network(key).translations.resolved for key in state.networks)
                table = build_vip_table(*vips, has_ipv6=True)
            netlink_commits += commit(nft, loaded, table)
            loaded = table
        for family in loaded.families:
            actual = list_kernel_elements(None, family.family, nft)
            for name, elements in list_planned_elements(family).items():
                if name not in ("peers", "zones", "inside", "outbound", "same_bridge", "names"):
                    assert actual[name] == elements, name
    assert netlink_commits > 20


def answering(
    nft: str, tables: Sequence[Table], to: tuple[str, int], *, ipv6: bool = False
) -> dict[str, Counter[str]]:
    """Load the tables in turn, and send datagrams from each client's address. Returns which backends got them."""
    found: dict[str, Counter[str]] = {client: Counter() for client in CLIENTS}
    family = socket.AF_INET6 if ipv6 else socket.AF_INET
    own = {
        address: derive_ipv6(IPV6, address) if ipv6 else address for address in (NODE, *BACKENDS, *CLIENTS)
    }
    with enter_new_netns(), ExitStack() as stack:
        addresses = [f"address add {address} dev lo" for address in own.values()]
        run("ip", "-batch", "-", told="\n".join(("link set lo up", *addresses, f"route add {to[0]} dev lo")))
        assert [commit(nft, *pair) for pair in pairwise((None, *tables))] == [False, True][: len(tables)]
        backends = {
            address: stack.enter_context(socket.socket(family, socket.SOCK_DGRAM)) for address in BACKENDS
        }
        for address, backend in backends.items():
            backend.bind((own[address], TARGET))
            backend.setblocking(False)
        for client in CLIENTS * 5:
            with socket.socket(family, socket.SOCK_DGRAM) as sender:
                sender.bind((own[client], 0))
                sender.sendto(client.encode(), to)
        for address, backend in backends.items():
            with suppress(BlockingIOError):
                while True:
                    found[backend.recv(100).decode()][address] += 1
    return found


@pytest.mark.parametrize("affine", [False, True], ids=["balanced", "affinity"])
@pytest.mark.parametrize("by", ["vip", "port", "ipv6"])
@pytest.mark.parametrize("stages", [[BACKENDS], [BACKENDS[:1], BACKENDS]], ids=["nft", "netlink"])
def test_each_backend_gets_its_share_and_keeps_its_clients(
    nft: str, by: str, affine: bool, stages: list[tuple[str, ...]]
) -> None:
    """A number that one version writes in another byte order than the kernel draws it leads all connections
    to the first backend.
    """
    port, vip = [], []
    for ready in stages:
        places = {address: address for address in ready} if affine else {}
        port.append(
            node_table(
                PublishedPort(protocol="udp", port=PORT, target=TARGET, local=ready, affinity_backends=places)
            )
        )
        translation = build_vip_translation(
            VIP, VipBackends(ready=ready, has_affinity=affine), ipv6_subnet=IPV6
        )
        vip.append(build_vip_table({VIP: translation}, has_ipv6=by == "ipv6"))
    if by == "port":
        found = answering(nft, port, (NODE, PORT))
    elif by == "vip":
        found = answering(nft, vip, (VIP, TARGET))
    else:
        found = answering(nft, vip, (derive_ipv6(IPV6, VIP), TARGET), ipv6=True)
    assert [got.total() for got in found.values()] == [5] * len(CLIENTS)
    assert all(len(got) == 1 for got in found.values()) is affine
    shares = sum(found.values(), Counter())
    assert set(shares) == set(BACKENDS)
    assert max(shares.values()) < shares.total() * 0.6


@pytest.mark.parametrize("to", [(NODE, PORT), (VIP, TARGET)], ids=["port", "vip"])
def test_packet_that_draws_a_removed_index_reaches_another_backend(nft: str, to: tuple[str, int]) -> None:
    """An in-flight packet can see the old number of backends and the new elements. Here, every packet does."""
    table = node_table(PublishedPort(protocol="udp", port=PORT, target=TARGET, local=BACKENDS[:2]))
    if to[0] == VIP:
        table = build_vip_table({VIP: build_vip_translation(VIP, VipBackends(ready=BACKENDS[:2]))})
    ((key, group),) = table.groups[0].items()
    elements = {
        name: dict.fromkeys(members, index_key(7)) if name.startswith("sizes") else members
        for name, members in group.elements.items()
    }
    found = answering(nft, [table.with_groups({key: replace(group, elements=elements)})], to)
    assert [got.total() for got in found.values()] == [5] * len(CLIENTS)


def test_what_a_relay_has_counted_is_saved_and_loaded_with_its_rules(nft: str) -> None:
    table = Table(
        family="ip",
        name=TABLE,
        chains=build_published_port_chains([], mark_base=20)
        | build_isolation_chains(vxlan_port=4789, vnis=(), wireguard_mark=1 << 20),
        sets=build_published_port_sets([], Topology(), mark_base=20)
        | build_isolation_sets(nodes=(), bridges=(), has_wireguard=True),
    )
    counted = (
        f"add element ip {TABLE} {RELAY_COUNTERS} {{ 10.9.0.1 . 10.9.0.2 counter packets 3 bytes 180 }}\n"
    )
    with enter_new_netns():
        run(nft, "-f", "-", told=render_replacement(table) + counted)
        saved = run(nft, "list", "ruleset")
        run(nft, "-f", "-", told=f"flush ruleset\n{saved}")
        listing = run(nft, "list", "set", "ip", TABLE, RELAY_COUNTERS)
    assert parse_relayed_bytes(listing) == {("10.9.0.1", "10.9.0.2"): 180}


def test_an_open_ruleset_keeps_no_cache_between_commands() -> None:
    """Each task has a ruleset, and the library's cache would cost more than 1 MiB for each."""

    def read_anonymous_kib() -> int:
        trim_heap()
        return int(Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0])

    count, script = 20, render_replacement(build_sample_sandbox_table())
    with enter_new_netns(), ExitStack() as stack:
        before = read_anonymous_kib()
        for _ in range(count):
            ruleset = stack.enter_context(closing(open_ruleset(None)))
            ruleset.run(script)
            assert TABLE in ruleset.run("list tables")
        assert read_anonymous_kib() - before < count * 200


def test_egress_rules_are_updated_in_place_and_saved_with_what_they_have_recorded(nft: str) -> None:
    entries = ("192.0.2.0/24", "192.0.2.7", "0.0.0.0/0:443", "[2001:db8::/32]:25", "::/0", "api.example.com")
    tasks = {
        egress.format_chain_name(key * 25): egress.TaskEgress(
            task_id=key * 25,
            macs=(egress.derive_gateway_mac(key), f"02:42:0a:00:00:0{key}"),
            entries=entries if key == "1" else ("none",),
            subnets=("10.0.0.0/24", IPV6),
            name_servers=("10.0.0.1",),
        )
        for key in "12"
    }
    first, second = tasks
    learned = [(address, port) for address in ("198.51.100.1", "2001:db8::1") for port in (0, 443)]
    blocked = f"add element {egress.TABLE_REF} {first}_deny_ip {{ 198.51.100.2 . tcp . 80 }}\n"

    def read_loaded() -> dict[str, list[str]]:
        return egress.parse_task_map(run(nft, "list", "map", *egress.TABLE_REF.split(), egress.TASK_MAP))

    with enter_new_netns():
        load = egress.render_base() + egress.render_changes({}, tasks, tasks)
        run(nft, "-f", "-", told=load + egress.render_learned(first, learned) + blocked)
        assert f"table {egress.TABLE_REF} {{" in run(nft, "list", "chains").splitlines()
        run(nft, "-j", "list", "ruleset")
        run(nft, "-f", "-", told=f"flush ruleset\n{run(nft, 'list', 'ruleset')}")
        assert {key: set(macs) for key, macs in read_loaded().items()} == {
            key: set(task.macs) for key, task in tasks.items()
        }
        del tasks[second]
        run(nft, "-f", "-", told=egress.render_base() + egress.render_changes(read_loaded(), tasks, tasks))
        listing = run(nft, "list", "ruleset")
    assert second not in listing
    assert "2001:db8::1 . 443" in listing
    assert "198.51.100.2 . tcp . 80" in listing
    assert listing.count("reject with tcp reset") == 1
