"""Preflight checks for the privileges and kernel features that the kernel datapath needs.

The probes create realistic tables, devices and routes in a temporary network namespace. A simpler check, such
as `nft add table`, passes on hosts that reject half of Shoal's rules. The sample tables contain one rule of
each kind; a test compares them with the tables of random clusters to ensure that they are complete. Blocking.
"""

import os
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from pathlib import Path

from msgspec.structs import replace

from shoal_common.kernel.netlink import Netlink
from shoal_common.kernel.netns import enter_netns, enter_new_netns, get_netns_path
from shoal_common.kernel.rtnetlink import add_bridge, add_veth, set_bridge_port
from worker.data_plane.kernel.conntrack import has_conntrack_entries
from worker.data_plane.kernel.nft import NETLINK_NETFILTER, NftError, Ruleset, open_ruleset
from worker.data_plane.kernel.overlay import TunnelDevices
from worker.data_plane.kernel.return_paths import ReturnPaths
from worker.data_plane.plan.desired import NodeRules, Tunnel
from worker.data_plane.plan.object_names import ROUTING_MESH_DEVICE, ROUTING_MESH_VNI
from worker.data_plane.plan.published_ports import PortConflicts, PublishedPort, Topology
from worker.data_plane.plan.tables import Chain, Table, render_replacement
from worker.data_plane.plan.vip import VipBackends, build_vip_table, build_vip_translation

_REQUIRED_CAPABILITIES = {12: "CAP_NET_ADMIN", 21: "CAP_SYS_ADMIN"}
_PERMISSION_PROBE = "add table ip shoal_probe\ndelete table ip shoal_probe\n"
"""Checks privileges in the host namespace, where the daemon may have fewer than in a new one."""


def find_missing_capabilities(status: str) -> list[str]:
    """Return the required capabilities that are absent from `status`, the text of /proc/self/status."""
    effective = 0
    for line in status.splitlines():
        if line.startswith("CapEff:"):
            effective = int(line.split()[1], 16)
            break
    return [name for bit, name in _REQUIRED_CAPABILITIES.items() if not effective >> bit & 1]


def check_kernel_support(namespace: Path | None = None) -> str:
    """Return the reason that the kernel datapath cannot be used, or "" if it can."""
    missing = find_missing_capabilities(Path("/proc/self/status").read_text())
    if missing:
        return f"the daemon lacks {' and '.join(missing)}"
    try:
        with enter_netns(
            get_netns_path(os.getpid())
        ):  # Requires the same privileges as entering another namespace.
            pass
    except OSError as error:
        return f"the daemon cannot enter network namespaces: {error.strerror}"
    try:
        ruleset = open_ruleset(namespace)
    except OSError as error:
        return f"the daemon cannot use nftables: {error.strerror or error}"
    try:
        ruleset.run(_PERMISSION_PROBE)
    except (NftError, OSError) as error:
        return f"the daemon cannot use nftables: {str(error).splitlines()[0]}"
    finally:
        ruleset.close()
    # Any missing feature rules out the kernel datapath.
    for feature, reason in probe_kernel_features().items():
        return f"the daemon cannot use {feature}: {reason}"
    return ""


_KERNEL_ERROR_PREFIXES = ("Could not process rule", "cache initialization failed")
_SAMPLE_TUNNEL = Tunnel(
    key=ROUTING_MESH_DEVICE,
    device=ROUTING_MESH_DEVICE,
    vni=ROUTING_MESH_VNI,
    local="192.0.2.1",
    port=4789,
    mtu=1450,
    address="10.96.0.1",
    prefix=20,
    entries={"10.96.0.2": "192.0.2.2"},
)


def probe_kernel_features() -> dict[str, str]:
    """Run all probes in a temporary namespace. Return error messages, keyed by feature."""
    problems = {}
    try:
        with enter_new_netns(), closing(Netlink()) as netlink:
            for feature, probe in _PROBES.items():
                problem = _run_probe(probe, netlink)
                if problem:
                    problems[feature] = problem
    except OSError as error:
        return {"network namespaces": error.strerror or str(error)}
    return problems


def _run_probe(probe: Callable[[Netlink], None], netlink: Netlink) -> str:
    try:
        probe(netlink)
    except NftError as error:
        return str(error)
    except OSError as error:
        return error.strerror or str(error)
    return ""


# -- Probes --------------------------------------------------------------------------------------------------
def _probe_nftables(_: Netlink) -> None:
    ruleset = open_ruleset(None)
    try:
        for table in (build_sample_node_table(), build_sample_sandbox_table()):
            load_table(ruleset, table)
    finally:
        ruleset.close()


def load_table(ruleset: Ruleset, table: Table) -> None:
    """Load a table. Raises NftError that names the first rejected rule."""
    try:
        ruleset.run(render_replacement(table))
    except NftError as error:
        # nftables reports the wrong line for long input, so add the rules one at a time.
        empty = {name: Chain(hook=chain.hook) for name, chain in table.chains.items()}
        rule = ""
        try:
            # Create all chains first, because they are jump targets.
            ruleset.run(render_replacement(replace(table, chains=empty)))
            for name, chain in table.chains.items():
                for rule in chain.rules:
                    ruleset.run(f"add rule {table.family} {table.name} {name} {rule}")
        except NftError as rule_error:
            raise NftError(format_nft_error(str(rule_error), rule)) from error
        raise


def format_nft_error(output: str, rule: str) -> str:
    """Format an nftables error as one line.

    An error that does not come from the kernel means that the nftables userspace is too old for the rule.
    """
    line = output.splitlines()[0]
    reason = line.partition("Error: ")[2] or line
    message = f"{reason} ({rule})" if rule else reason
    if reason.startswith(_KERNEL_ERROR_PREFIXES):
        return message
    return f"{message}: {NFT_VERSION_HINT}"


def _probe_conntrack(_: Netlink) -> None:
    with closing(Netlink(NETLINK_NETFILTER)) as netlink:
        has_conntrack_entries(netlink)


def _probe_vxlan(netlink: Netlink) -> None:
    for problem in (
        TunnelDevices(netlink).apply({_SAMPLE_TUNNEL.device: _SAMPLE_TUNNEL}, recheck=True).values()
    ):
        raise OSError(problem)


def _probe_policy_routing(netlink: Netlink) -> None:
    ReturnPaths(netlink).apply({2: "10.96.0.2"}, mark_base=20, recheck=True)


def _probe_bridging(netlink: Netlink) -> None:
    """Create a bridge with a veth port, as engines do, and set the hairpin and isolation flags.

    Raises OSError if the kernel does not support them.
    """
    netlink.execute(add_bridge("bridge"))
    netns_fd = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        bridge = socket.if_nametoindex("bridge")
        netlink.execute(
            add_veth(
                "port", master=bridge, mtu=0, peer="eth0", peer_mac="02:42:0a:00:01:02", namespace_fd=netns_fd
            )
        )
    finally:
        os.close(netns_fd)
    netlink.execute(set_bridge_port(socket.if_nametoindex("port"), hairpin=True, isolated=True))


_PROBES: Mapping[str, Callable[[Netlink], None]] = {
    "nftables": _probe_nftables,
    "connection tracking": _probe_conntrack,
    "VXLAN": _probe_vxlan,
    "policy routing": _probe_policy_routing,
    "bridging": _probe_bridging,
}


NFT_VERSION_HINT = "nftables 0.9.8 or later is required"
"""Names the oldest nftables version that all tables are tested against."""
_LOCAL_BACKENDS, _REMOTE_WEIGHTS = ("10.0.1.2", "10.0.1.3"), {"10.96.0.2": 2, "10.96.0.3": 1}
_AFFINITY_BACKENDS = {"a": "10.0.1.2", "b": "10.96.0.2", "c": "10.96.0.3"}


# -- Sample tables -------------------------------------------------------------------------------------------
def build_sample_node_table() -> Table:
    """Return a representative table for the node's namespace."""
    return NodeRules(
        mark_base=20,
        vxlan_port=4789,
        vnis=(ROUTING_MESH_VNI, ROUTING_MESH_VNI + 1),
        crypt_port=4790,
        nodes=("192.0.2.1", "192.0.2.2"),
        bridges=("sb-one", "sb-two"),
        topology=Topology(
            mesh_address_by_number={2: "10.96.0.2", 3: "10.96.0.3"},
            node_by_mesh_address={"10.96.0.2": "192.0.2.2", "10.96.0.3": "192.0.2.3"},
            subnets=("10.0.1.0/24", "10.0.2.0/24"),
            egress_subnets=("10.0.1.0/24",),
            internal_bridges=("sb-two",),
            gateways={"10.0.1.1": "sb-one", "10.0.2.1": "sb-two"},
            non_mesh_nodes=("192.0.2.4",),
            mesh_subnet="10.96.0.0/20",
        ),
        conflicts=PortConflicts(in_use_at=frozenset({("127.0.0.53", "udp", 8000)})),
    ).build_table(tuple(_sample_ports()))


def _sample_ports() -> Iterator[PublishedPort]:
    """Yield one published port of each kind."""
    # Load balanced.
    for protocol in ("tcp", "udp", "sctp"):
        yield PublishedPort(
            protocol=protocol, port=8000, target=80, local=_LOCAL_BACKENDS, remote=_REMOTE_WEIGHTS
        )
    # Client IP affinity.
    yield PublishedPort(
        protocol="tcp",
        port=8001,
        target=80,
        local=_LOCAL_BACKENDS[:1],
        remote=_REMOTE_WEIGHTS,
        affinity_backends=_AFFINITY_BACKENDS,
    )
    # Tasks on a node outside the routing mesh, without and with local tasks.
    non_mesh_node = "192.0.2.4"
    non_mesh_port = PublishedPort(
        protocol="tcp",
        port=8004,
        target=80,
        remote={non_mesh_node: 1},
        non_mesh_nodes=frozenset({non_mesh_node}),
    )
    yield non_mesh_port
    yield replace(non_mesh_port, port=8005, local=_LOCAL_BACKENDS)
    # Bound to one host address.
    yield PublishedPort(protocol="tcp", port=8002, target=80, local=_LOCAL_BACKENDS[:1], host_ip="192.0.2.1")
    # HTTP ingress with session affinity.
    yield PublishedPort(
        protocol="tcp",
        port=8003,
        target=80,
        local=_LOCAL_BACKENDS[:1],
        remote=_REMOTE_WEIGHTS,
        host_ip="127.0.0.1",
        web=True,
        sticky_slots={1: _LOCAL_BACKENDS[0], 2: "10.96.0.2"},
    )


def build_sample_sandbox_table() -> Table:
    """Return a representative table for a task's namespace."""
    choices = {
        "10.0.1.100": VipBackends(ready=_LOCAL_BACKENDS),
        "10.0.1.101": VipBackends(ready=_LOCAL_BACKENDS, has_affinity=True),
        "10.0.1.102": VipBackends(ready=_LOCAL_BACKENDS[:1]),
        "10.0.1.103": VipBackends(),
    }
    return build_vip_table(
        {vip: build_vip_translation(vip, choice) for vip, choice in choices.items()}, dns_server="10.0.1.1"
    )
