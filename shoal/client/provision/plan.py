"""Pure decisions for setting up a host: whether it may become a node, which steps it needs, and its address.

Each run plans from what it finds on the host, so repeating a command resumes it without any saved progress.
"""

import enum
from collections.abc import Collection, Iterator, Mapping, Sequence
from ipaddress import ip_address, ip_network
from typing import Any, NamedTuple

from shoal.client.errors import CliError
from shoal_common.api.external_addresses import parse_public_address
from shoal_common.api.network.address_pools import (
    find_hidden_network,
    format_renumbering_advice,
    guess_private_networks,
)
from shoal_common.api.network.wireguard import (
    is_hostname,
    is_private_address,
    is_public_address,
    parse_endpoint_host,
)
from shoal_common.text.firewall_advice import format_firewall_commands
from shoal_common.text.suggestion import Suggestion
from shoal_common.version import parse_release

JOIN_PORT_OFFSET = 5569
"""A manager serves joins on its listen port plus this offset."""
DEFAULT_PORT = 2377
_PACKAGE_NAMES = {"nft": "nftables", "ip": "iproute2", "haproxy": "HAProxy"}
_PROXY_NETWORKS = (ip_network("198.18.0.0/15"), ip_network("240.0.0.0/4"))
"""Proxies on laptops answer DNS queries with placeholders from these ranges."""
_OPTIONAL_PROGRAMS = ("haproxy", "rsync", "restic")


class Blocked(CliError):
    """A problem that the user must fix before the command can continue."""

    def __init__(self, cause: str, fix: str) -> None:
        super().__init__(cause)
        self.fix = fix


class HostFacts(NamedTuple):
    """What the `inspect` step of packaging/provision.sh found."""

    kernel: str = "Linux"
    system: str = ""
    has_systemd: bool = True
    has_apt: bool = True
    engine: str = ""
    missing: Sequence[str] = ()
    """Programs that a node uses and the host lacks."""
    addresses: Sequence[str] = ()
    default_address: str = ""
    """The address of the interface that has the default route."""
    listening: Collection[int] = ()
    interfaces: Mapping[str, str] = {}
    """The interface of each address."""
    firewall: str = ""
    firewall_rules: Sequence[str] = ()
    """Each as the command that adds it."""
    firewall_services: Mapping[str, Sequence[str]] = {}
    """The ports, such as `80,443/tcp`, of the ufw applications or firewalld services in those rules."""
    default_zone: str = ""
    is_booting: bool = False
    """True while cloud-init is running."""
    is_docker_running: bool = False
    in_docker_swarm: bool = False
    cluster_state: str = ""
    """The state directory, if it belongs to a cluster member."""
    node_id: str = ""
    is_broken: bool = False
    """True if Shoal is installed but does not load, as after a change of the host's Python."""
    broken_version: str = ""
    has_socket: bool = False
    build_id: str = ""
    """Empty unless an installation from a client's wheel has completed."""
    swarm: Mapping[str, Any] | None = None
    """The `Swarm` section of the daemon's /info, or None if no daemon responds."""

    @property
    def is_member(self) -> bool:
        return self.needs_repair or (
            self.swarm is not None and self.swarm.get("LocalNodeState") != "inactive"
        )

    @property
    def needs_repair(self) -> bool:
        return self.is_broken and bool(self.cluster_state)


def parse_facts(reported: Mapping[str, Sequence[str]]) -> HostFacts:
    def first(key: str) -> str:
        return next(iter(reported.get(key, ())), "")

    return HostFacts(
        kernel=first("kernel"),
        system=first("system"),
        has_systemd="systemd" in reported,
        has_apt="apt" in reported,
        engine=first("engine"),
        missing=reported.get("missing", ()),
        addresses=reported.get("address", ()),
        default_address=first("default_address"),
        listening={int(port) for port in reported.get("listening", ()) if port.isdecimal()},
        interfaces={line.split()[0]: line.split()[-1] for line in reported.get("interface", ())},
        firewall=first("firewall"),
        firewall_rules=reported.get("firewall_rule", ()),
        firewall_services={
            name: ports.split()
            for name, _, ports in (line.rpartition("=") for line in reported.get("firewall_service", ()))
        },
        default_zone=first("default_zone"),
        is_booting="booting" in reported,
        node_id=first("node_id"),
        is_broken="broken" in reported,
        broken_version=first("version"),
        is_docker_running="docker_running" in reported,
        in_docker_swarm="docker_swarm" in reported,
        cluster_state=first("cluster_state"),
        has_socket="socket" in reported,
        build_id=first("build_id"),
    )


# -- checks --------------------------------------------------------------------------------------------------
def check_new_host(facts: HostFacts, *, listen_port: int | None) -> None:
    """Raise Blocked unless Shoal can be installed on a host that is not a member.

    `listen_port` is None for a worker, which does not listen.
    """
    if facts.cluster_state and facts.swarm is None:
        raise Blocked(
            f"{facts.cluster_state} holds the state of a cluster member, and shoald is not responding",
            "Start it with `systemctl start shoald`. To delete that state instead, run `shoald purge` on the "
            "host",
        )
    if facts.in_docker_swarm:
        raise Blocked(
            "the host is a member of a Docker Swarm",
            "To migrate that swarm with its services, install Shoal manually and run `shoal swarm adopt "
            "plan` on a manager. To give it up, run `docker swarm leave` on the host",
        )
    if facts.is_docker_running and not facts.engine:
        raise Blocked(
            "Docker is running, but dockerd is not in a standard directory, as with the Docker snap. A "
            "second Docker would take over its socket",
            "Replace it with the distribution's or Docker's own packages",
        )
    if facts.kernel != "Linux":
        raise Blocked(f"the host runs {facts.kernel}", "Use a Linux host")
    if not facts.has_systemd:
        raise Blocked(
            "the host does not run systemd",
            "Install and start Shoal manually (docs/guides/install-manually.md)",
        )
    required = list_missing(facts._replace(missing=[p for p in facts.missing if p not in _OPTIONAL_PROGRAMS]))
    if required and not facts.has_apt:
        raise Blocked(
            f"the host lacks {', '.join(required)}, and Shoal installs packages only with apt",
            "Install them with the host's package manager",
        )
    for port in () if listen_port is None else (listen_port, listen_port + JOIN_PORT_OFFSET):
        if port in facts.listening:
            raise Blocked(
                f"port {port}/tcp is in use",
                "Stop the process that `ss -ltnp` shows for it, or choose another port with --listen-addr",
            )


def check_own_cluster(facts: HostFacts, *, has_context: bool) -> None:
    """Raise Blocked unless `cluster create` is being repeated on a member.

    The command saves its context before it initializes the cluster, so a repeated run always finds one.
    """
    if facts.needs_repair and not has_context:
        raise Blocked(
            "the host already belongs to a cluster, and Shoal no longer loads on it",
            f"To repair it, run `{Suggestion('node add USER@HOST')}` in that cluster's context. If it is the "
            "only manager, run `shoal context create NAME --docker host=ssh://USER@HOST` and try again",
        )
    swarm = facts.swarm or {}
    if has_context and swarm.get("LocalNodeState") == "locked":
        raise Blocked("the host is a locked manager", "Run `shoal swarm unlock` on the host")
    if not has_context or not (swarm.get("ControlAvailable") or facts.needs_repair):
        raise Blocked(
            "the host already belongs to a cluster",
            "To use that cluster, run `shoal context create NAME --docker host=ssh://MANAGER`. To start "
            "over, run `shoal swarm leave` on the host",
        )


def check_own_node(facts: HostFacts, nodes: Sequence[Mapping[str, Any]], *, as_manager: bool) -> None:
    """Raise Blocked unless a member is one of the cluster's `nodes`, and a manager if one was asked for."""
    node_id = facts.node_id if facts.needs_repair else (facts.swarm or {}).get("NodeID")
    node = next((node for node in nodes if node["ID"] == node_id), None)
    if node is None:
        raise Blocked(
            "the host belongs to another cluster, is locked, or was removed from this cluster",
            "Check it with `shoal info` on the host. To move it to this cluster, run `shoal swarm leave` "
            "there",
        )
    if as_manager and node["Spec"]["Role"] != "manager":
        raise Blocked(
            "the host is already a worker in this cluster", f"Run `{Suggestion('node promote', node_id)}`"
        )


def check_repair(facts: HostFacts, version: str) -> None:
    """Raise Blocked if this client's version might not open the member's state."""
    if facts.needs_repair and parse_release(version) < parse_release(facts.broken_version):
        raise Blocked(
            f"the host needs Shoal {facts.broken_version} or later, but this client is {version}",
            "Upgrade the client",
        )


def list_manager_addresses(nodes: Sequence[Mapping[str, Any]], *, uses_wireguard: bool) -> list[str]:
    """Return the addresses to join through. In a mesh, a manager behind 1:1 NAT has a private one too."""
    private, preferred = [], []
    for node in nodes:
        status = node.get("ManagerStatus") or {}
        if status.get("Reachability") == "reachable":
            port = status["Addr"].rpartition(":")[2]
            # Right after `swarm update --wireguard`, the status still has the private address.
            if uses_wireguard and (public := parse_public_address(node["Spec"].get("Labels") or {})):
                preferred.append(f"{public}:{port}")
            preferred.append(status["Addr"])
            mesh = (node.get("Shoal") or {}).get("WireGuard") or {}
            for endpoint in filter(is_private_endpoint, mesh.get("Endpoints", ())):
                private.append(f"{endpoint.rpartition(':')[0]}:{port}")
    return [*dict.fromkeys((*preferred, *private))]


def is_private_endpoint(endpoint: str) -> bool:
    host = parse_endpoint_host(endpoint)
    return not is_hostname(host) and is_private_address(host)


def list_required_ports(managers: Sequence[str], *, uses_wireguard: bool) -> dict[str, list[tuple[str, int]]]:
    """Return the TCP addresses that a joining host connects to, for each manager's address."""
    required = {}
    for manager in managers:
        host, _, port = manager.rpartition(":")
        # With WireGuard, everything but the join goes through the mesh.
        offsets = (JOIN_PORT_OFFSET,) if uses_wireguard else (0, JOIN_PORT_OFFSET)
        required[manager] = [(host.strip("[]"), int(port) + offset) for offset in offsets]
    return required


def list_overlay_subnets(networks: Sequence[Mapping[str, Any]]) -> dict[str, str]:
    """Return the name of each cluster network by its IPv4 subnet."""
    return {
        config["Subnet"]: network["Name"]
        for network in networks
        if network.get("Driver") == "overlay"
        for config in (network.get("IPAM") or {}).get("Config") or ()
        if "." in config.get("Subnet", "")
    }


def check_subnets(addresses: Sequence[str], subnets: Mapping[str, str], *, owner: str = "the host's") -> None:
    """Raise Blocked if one of the addresses is inside the subnet of a cluster network."""
    for subnet, name in subnets.items():
        for address in filter(None, addresses):
            if ip_address(address) in ip_network(subnet, strict=False):
                raise Blocked(
                    f"{owner} address {address} is inside subnet {subnet} of cluster network {name}, so "
                    "nodes cannot reach that address",
                    f"To free it, {format_renumbering_advice(addresses)}",
                )


def iter_subnet_warnings(facts: HostFacts, subnets: Mapping[str, str]) -> Iterator[str]:
    private = guess_private_networks(facts.addresses)
    if names := [
        f"{name} ({subnet})" for subnet, name in subnets.items() if find_hidden_network(subnet, private)
    ]:
        yield (
            f"cluster networks will hide a part of the host's private network: {', '.join(names)}. If you "
            f"use those addresses, {format_renumbering_advice(facts.addresses)}"
        )


def select_managers(
    required: Mapping[str, Sequence[tuple[str, int]]],
    unreachable: Collection[tuple[str, int]],
    *,
    needs_all: bool,
    uses_wireguard: bool = False,
) -> list[str]:
    """Return the managers that the host can join through. Raises Blocked if there are too few."""
    usable = [manager for manager, ports in required.items() if not set(ports) & set(unreachable)]
    if not usable or (needs_all and len(usable) < len(required)):
        blocked = ", ".join(f"{host} port {port}/tcp" for host, port in sorted(unreachable))
        commands = format_firewall_commands(port for _, port in unreachable)
        fix = f"Allow those ports in the managers' host and cloud firewalls, for example with {commands}"
        if not uses_wireguard:
            fix += (
                ". If the host has no route to those addresses, run "
                f"`{Suggestion('swarm update --wireguard')}` (docs/guides/multi-site.md)"
            )
        elif all(map(is_private_endpoint, required)):
            label = Suggestion("node update --label-add io.shoal.public-address=ADDRESS NODE")
            fix += f". If the host is on another network, record each manager's public address with `{label}`"
        raise Blocked(f"the host cannot connect to the managers at {blocked}", fix)
    return usable


def iter_warnings(facts: HostFacts) -> Iterator[str]:
    """Yield the problems of a new host that don't prevent it from becoming a node."""
    for port in (80, 443):
        if port in facts.listening:
            yield f"port {port}/tcp is in use. Stop the process that listens on it before you use --web"
    if facts.missing and not facts.has_apt:
        yield f"install {', '.join(list_missing(facts))} for HTTP ingress, volume moves and backups"


# -- steps ---------------------------------------------------------------------------------------------------
class Step(enum.Enum):
    UPLOAD = enum.auto()
    PACKAGES = enum.auto()
    INSTALL = enum.auto()
    START = enum.auto()


def plan_installation(facts: HostFacts, build_id: str) -> list[Step]:
    """Return the steps that give the host a running daemon of this build.

    A working member is never reinstalled: that would be an upgrade, which must respect the quorum.
    """
    if facts.is_member and not facts.needs_repair:
        return []
    if facts.build_id == build_id and not (facts.has_apt and list_missing(facts)):
        # A daemon that is running may still be the one from before the installation.
        return [Step.START]
    return [Step.UPLOAD, *([Step.PACKAGES] if facts.has_apt else []), Step.INSTALL, Step.START]


def count_restored_managers(original: int, hosts: int) -> int:
    """Return the largest odd number of managers that exceeds neither the original's nor the hosts."""
    return max(0, min(original, hosts) - 1) // 2 * 2 + 1


def list_missing(facts: HostFacts) -> list[str]:
    """Return the names of the software that the host lacks."""
    names = [_PACKAGE_NAMES.get(program, program) for program in facts.missing]
    return names if facts.engine else [*names, "Docker"]


# -- addresses -----------------------------------------------------------------------------------------------
def choose_advertise_address(facts: HostFacts, preferred: str) -> str:
    """Return the address for other nodes to use, or an empty string to let the daemon choose.

    `preferred` is the address at which SSH reached a first manager, or from which a joining host reaches the
    managers. It is unusable if it is an IPv6 or loopback address, for example through a tunnel.
    """
    return preferred if preferred in facts.addresses else facts.default_address


def find_nat_address(facts: HostFacts, dialed: str) -> str:
    """Return the address that `ssh` dialed if it is public and not on the host, as on many cloud servers."""
    is_translated = dialed and facts.addresses and dialed not in facts.addresses
    is_proxy = is_translated and any(ip_address(dialed) in network for network in _PROXY_NETWORKS)
    return dialed if is_translated and is_public_address(dialed) and not is_proxy else ""
