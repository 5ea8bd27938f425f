"""`shoal network`: manage overlay networks and node-local engine networks.

The API lists both together, distinguished by scope. A `swarm` network (overlay) is available to tasks on
every node. A `local` network exists only on the daemon's node.
"""

from collections.abc import Mapping
from typing import Any

from shoal.cli.cmdutil.batch import run_for_each
from shoal.cli.cmdutil.inspection import inspect_each
from shoal.cli.cmdutil.prune import FORCE, confirm, print_removed, read_prune_filters
from shoal.cli.formatting.render import (
    INSPECT_FORMAT,
    NO_TRUNC,
    QUIET,
    Listing,
    get_output_format,
    make_format_flag,
    print_listing,
)
from shoal.cli.framework.command import Command, CommandGroup
from shoal.cli.prompts import YES
from shoal.cli.session import Session
from shoal.client.connection.client import Json, encode_filters
from shoal.client.errors import ApiError, CliError
from shoal.client.flags import values
from shoal.client.flags.key_values import FILTER, LABELS, group_filters
from shoal.client.flags.parser import (
    COMMA_LIST,
    LIST,
    MAP,
    SWITCH,
    TEXT,
    Flag,
    Flags,
    FlagType,
    ParsedArguments,
)
from shoal.client.flags.subnets import build_ipam_pools
from shoal.client.util import humanize
from shoal.client.util.names import natural_sort_key, short_id
from shoal_common.text.escape import escape_control_chars

HEADERS = {"ID": "NETWORK ID", "Name": "NAME", "Driver": "DRIVER", "Scope": "SCOPE"}
EXTRA_HEADERS = {
    "CreatedAt": "CREATED AT",
    "IPv4": "IPV4",
    "IPv6": "IPV6",
    "Internal": "INTERNAL",
    "Labels": "LABELS",
}
RAW_FIELDS = {"network_id": "ID", "name": "Name", "driver": "Driver", "scope": "Scope"}
LISTING = Listing({**HEADERS, **EXTRA_HEADERS}, tuple(HEADERS), RAW_FIELDS)


# -- create --------------------------------------------------------------------------------------------------
def _create(session: Session, parsed: ParsedArguments) -> None:
    """Create a network and print its ID. The managers may return a warning, such as for IPv4-only tasks."""
    response = session.client.post("/networks/create", build_create_request(parsed.args[0], parsed.flags))
    if warning := response.get("Warning"):
        session.warn(escape_control_chars(f"WARNING: {warning}"))
    session.print_line(response["Id"])


def build_create_request(name: str, flags: Flags) -> dict[str, Any]:
    """Build the request body for `POST /networks/create`.

    --ipv4 and --ipv6 are sent only if specified, so that the engine's defaults apply otherwise.
    """
    try:
        config = build_ipam_pools(
            flags.get_list("subnet"),
            flags.get_list("ip-range"),
            flags.get_list("gateway"),
            values.parse_key_values(flags.get_list("aux-address")),
        )
    except ValueError as error:
        raise CliError(str(error)) from None
    ipam = {
        "Driver": flags.text("ipam-driver", "default"),
        "Options": values.parse_key_values(flags.get_list("ipam-opt")),
        "Config": config,
    }
    request: dict[str, Any] = {
        "Name": name,
        "Driver": flags.text("driver", "bridge"),
        "Options": values.parse_key_values(flags.get_list("opt")),
        "IPAM": ipam,
        "Scope": flags.text("scope"),
        "Labels": values.parse_key_values(flags.get_list("label")),
    }
    for flag, field in (
        ("internal", "Internal"),
        ("attachable", "Attachable"),
        ("ingress", "Ingress"),
        ("config-only", "ConfigOnly"),
    ):
        request[field] = flags.is_enabled(flag)
    for flag, field in (("ipv4", "EnableIPv4"), ("ipv6", "EnableIPv6")):
        if flag in flags:
            request[field] = flags.is_enabled(flag)
    if flags.text("config-from"):
        request["ConfigFrom"] = {"Network": flags.text("config-from")}
    return request


# -- ls and inspect ------------------------------------------------------------------------------------------
def _ls(session: Session, parsed: ParsedArguments) -> None:
    networks = session.client.list("/networks", group_filters(parsed.flags.get_list("filter")))
    rows = [
        build_network_row(network, no_trunc=parsed.flags.is_enabled("no-trunc"))
        for network in sorted(networks, key=lambda network: natural_sort_key(network["Name"]))
    ]
    quiet, no_trunc = parsed.flags.is_enabled("quiet"), parsed.flags.is_enabled("no-trunc")
    print_listing(session, LISTING, rows, get_output_format(parsed.flags), quiet=quiet, no_trunc=no_trunc)


def build_network_row(network: Json, *, no_trunc: bool) -> Mapping[str, Any]:
    labels = network.get("Labels") or {}
    return {
        "ID": network["Id"] if no_trunc else short_id(network["Id"]),
        "Name": network["Name"],
        "Driver": network.get("Driver", ""),
        "Scope": network.get("Scope", ""),
        "IPv4": str(bool(network.get("EnableIPv4"))).lower(),
        "IPv6": str(bool(network.get("EnableIPv6"))).lower(),
        "Internal": str(bool(network.get("Internal"))).lower(),
        "CreatedAt": humanize.format_go_time(network.get("Created", "")),
        "Labels": ",".join(f"{key}={value}" for key, value in sorted(labels.items())),
        "Label": lambda key: labels.get(key, ""),
    }


def _inspect(session: Session, parsed: ParsedArguments) -> None:
    query = {"verbose": "true"} if parsed.flags.is_enabled("verbose") else None
    inspect_each(session, parsed, lambda name: session.client.get(f"/networks/{name}", query), kind="Network")


# -- rm, prune, connect and disconnect -----------------------------------------------------------------------
def _rm(session: Session, parsed: ParsedArguments) -> None:
    """Remove networks. With --force, missing networks are ignored, which makes the command idempotent."""

    def remove(name: str) -> None:
        try:
            session.client.delete(f"/networks/{name}")
        except ApiError as error:
            if error.status != 404 or not parsed.flags.is_enabled("force"):
                raise

    run_for_each(session, parsed.args, remove)


def _prune(session: Session, parsed: ParsedArguments) -> None:
    confirm(session, parsed, "network", "This will remove all networks that are not used by any container.")
    report = session.client.post("/networks/prune", query=encode_filters(read_prune_filters(session, parsed)))
    print_removed(session, "Deleted Networks:", report.get("NetworksDeleted") or ())


def _connect(session: Session, parsed: ParsedArguments) -> None:
    """Connect a container to a network. Accepts the same settings as `run --network name=...`."""
    flags, (network, container) = parsed.flags, parsed.args
    addresses = {
        "IPv4Address": flags.text("ip"),
        "IPv6Address": flags.text("ip6"),
        "LinkLocalIPs": flags.get_list("link-local-ip"),
    }
    endpoint = {
        "IPAMConfig": {field: value for field, value in addresses.items() if value},
        "Aliases": flags.get_list("alias"),
        "Links": flags.get_list("link"),
        "DriverOpts": values.parse_key_values(flags.get_list("driver-opt")),
        "GwPriority": flags.value("gw-priority", 0),
    }
    session.client.post(f"/networks/{network}/connect", {"Container": container, "EndpointConfig": endpoint})


def _disconnect(session: Session, parsed: ParsedArguments) -> None:
    network, container = parsed.args
    session.client.post(
        f"/networks/{network}/disconnect", {"Container": container, "Force": parsed.flags.is_enabled("force")}
    )


# -- command definitions -------------------------------------------------------------------------------------
create = Command(
    "create",
    _create,
    help="Create a network",
    arguments="NETWORK",
    flags=(
        Flag("attachable", SWITCH, "Allow standalone containers to attach"),
        Flag("aux-address", MAP, "Auxiliary addresses reserved for the network driver (NAME=ADDRESS)"),
        Flag("config-from", TEXT, "Network to copy the configuration from", complete="network"),
        Flag("config-only", SWITCH, "Create a configuration-only network for use with --config-from"),
        Flag(
            "driver",
            TEXT,
            "Network driver (use overlay for a cluster-wide network)",
            short="d",
            default='"bridge"',
            complete="overlay|bridge",
        ),
        Flag("gateway", COMMA_LIST, "Gateway address for each subnet"),
        Flag("ingress", SWITCH, "Create the routing mesh network for published ports"),
        Flag("internal", SWITCH, "Isolate the network from external traffic"),
        Flag("ip-range", COMMA_LIST, "Subnet ranges to allocate container addresses from"),
        Flag("ipam-driver", TEXT, "IP address management (IPAM) driver", default='"default"'),
        Flag("ipam-opt", MAP, "IPAM driver options"),
        Flag("ipv4", SWITCH, "Assign IPv4 addresses", default="true"),
        Flag("ipv6", SWITCH, "Assign IPv6 addresses"),
        Flag("label", LABELS, "Network labels"),
        Flag("opt", MAP, "Network driver options", short="o"),
        Flag("scope", TEXT, "Network scope: local or swarm", complete="local|swarm"),
        Flag("subnet", COMMA_LIST, "Subnets in CIDR notation (e.g. 10.1.2.0/24)"),
    ),
)
ls = Command(
    "ls",
    _ls,
    help="List networks",
    flags=(
        Flag("filter", FILTER, "Filter networks (e.g. driver=overlay)", short="f"),
        make_format_flag("networksFormat"),
        NO_TRUNC,
        QUIET,
    ),
    aliases=("list",),
    scope="cluster",
)
inspect = Command(
    "inspect",
    _inspect,
    help="Show details of one or more networks",
    arguments="NETWORK [NETWORK...]",
    flags=(INSPECT_FORMAT, Flag("verbose", SWITCH, "Include attached services and tasks", short="v")),
    complete="network",
    scope="cluster",
)
rm = Command(
    "rm",
    _rm,
    help="Remove one or more networks",
    arguments="NETWORK [NETWORK...]",
    flags=(Flag("force", SWITCH, "Ignore networks that do not exist", short="f"),),
    aliases=("remove",),
    complete="network",
)
prune = Command(
    "prune",
    _prune,
    help="Remove unused networks",
    flags=(Flag("filter", FILTER, "Filter the networks to remove (e.g. until=24h)"), FORCE, YES),
)
connect = Command(
    "connect",
    _connect,
    help="Attach a container to a network",
    arguments="NETWORK CONTAINER",
    flags=(
        Flag("alias", COMMA_LIST, "DNS aliases for the container on the network"),
        Flag("driver-opt", COMMA_LIST, "Network driver options"),
        Flag(
            "gw-priority",
            FlagType("int", values.parse_int),
            "Gateway priority (the network with the highest value provides the default gateway)",
        ),
        Flag("ip", TEXT, "Static IPv4 address (e.g. 172.30.100.104)"),
        Flag("ip6", TEXT, "Static IPv6 address (e.g. 2001:db8::33)"),
        Flag("link", LIST, "Containers to link to"),
        Flag("link-local-ip", COMMA_LIST, "Link-local addresses"),
    ),
    complete="network",
)
disconnect = Command(
    "disconnect",
    _disconnect,
    help="Detach a container from a network",
    arguments="NETWORK CONTAINER",
    flags=(Flag("force", SWITCH, "Detach even if the container no longer exists", short="f"),),
    complete="network",
)

group = CommandGroup(
    "network",
    {
        "connect": connect,
        "create": create,
        "disconnect": disconnect,
        "inspect": inspect,
        "ls": ls,
        "prune": prune,
        "rm": rm,
    },
    help="Manage networks",
    scope="node",
)
