"""`node inspect`: show nodes as JSON or in human-readable form."""

from shoal.cli.cmdutil.inspection import INSPECT_FLAGS, inspect_each
from shoal.cli.formatting.render import format_page
from shoal.cli.framework.command import Command
from shoal.cli.session import Session
from shoal.cli.views.task_table import format_task_state, resolve_node_id
from shoal.client.connection.client import Json
from shoal.client.flags.parser import ParsedArguments
from shoal.client.util import humanize


def _inspect(session: Session, parsed: ParsedArguments) -> None:
    def fetch(name: str) -> Json:
        return session.client.get(
            f"/nodes/{resolve_node_id(session.client, name) if name == 'self' else name}"
        )

    inspect_each(session, parsed, fetch, kind="Node", pretty=format_node)


def format_node(node: Json) -> str:
    """Format a node for --pretty, with the same field order and labels as the Docker CLI."""
    spec, description, status = (
        node.get("Spec") or {},
        node.get("Description") or {},
        node.get("Status") or {},
    )
    lines = [f"ID:\t\t\t{node['ID']}"]
    if spec.get("Name"):
        lines.append(f"Name:\t\t\t{spec['Name']}")
    if labels := spec.get("Labels"):
        lines += ["Labels:", *(f" - {key}={value}" for key, value in sorted(labels.items()))]
    lines += [
        f"Hostname:\t\t{description.get('Hostname', '')}",
        f"Joined at:\t\t{humanize.format_go_time(node.get('CreatedAt', ''))}",
        "Status:",
        f" State:\t\t\t{format_task_state(status.get('State'))}",
    ]
    if status.get("Message"):
        lines.append(f" Message:\t\t{format_task_state(status['Message'])}")
    lines += [
        f" Availability:\t\t{format_task_state(spec.get('Availability'))}",
        f" Address:\t\t{status.get('Addr', '')}",
    ]
    if manager := node.get("ManagerStatus"):
        lines += [
            "Manager Status:",
            f" Address:\t\t{manager.get('Addr', '')}",
            f" Raft Status:\t\t{format_task_state(manager.get('Reachability'))}",
            f" Leader:\t\t{'Yes' if manager.get('Leader') else 'No'}",
        ]
    if wireguard := (node.get("Shoal") or {}).get("WireGuard"):
        lines += _format_wireguard(wireguard)
    return format_page([*lines, *_format_host(description), *_format_tls(description.get("TLSInfo") or {})])


def _format_wireguard(wireguard: Json) -> list[str]:
    """Format the node's WireGuard endpoints, driver and relays."""
    endpoints = ", ".join(wireguard["Endpoints"]) or "none, behind a NAT router"
    if router := wireguard.get("Router"):
        endpoints += f" at {router}"
    lines = ["WireGuard:", f" Endpoints:\t\t{endpoints}", f" Driver:\t\t{wireguard['Driver']}"]
    for relay in wireguard.get("Relays") or ():
        lines.append(f" Relay:\t\t\t{relay['Hostname']}, for traffic with {', '.join(relay['For'])}")
    return lines


def _format_host(description: Json) -> list[str]:
    """Format the node's platform, resources and engine details."""
    platform, resources, engine = (
        description.get(field) or {} for field in ("Platform", "Resources", "Engine")
    )
    lines = [
        "Platform:",
        f" Operating System:\t{platform.get('OS', '')}",
        f" Architecture:\t\t{platform.get('Architecture', '')}",
        "Resources:",
        # Rounded down to whole CPUs, as in the Docker CLI.
        f" CPUs:\t\t\t{(resources.get('NanoCPUs') or 0) // 1_000_000_000}",
        f" Memory:\t\t{humanize.format_binary_size(resources.get('MemoryBytes') or 0)}",
    ]
    plugins: dict[str, list[str]] = {}
    for plugin in engine.get("Plugins") or ():
        plugins.setdefault(plugin["Type"], []).append(plugin["Name"])
    if plugins:
        lines += ["Plugins:", *(f" {kind}:\t\t{', '.join(names)}" for kind, names in sorted(plugins.items()))]
    lines.append(f"Engine Version:\t\t{engine.get('EngineVersion', '')}")
    if labels := engine.get("Labels"):
        lines += ["Engine Labels:", *(f" - {key}={value}" for key, value in sorted(labels.items()))]
    return lines


def _format_tls(tls: Json) -> list[str]:
    """Format the node's trusted root CA."""
    if not tls:
        return []
    return [
        "TLS Info:",
        " TrustRoot:",
        *str(tls.get("TrustRoot", "")).split("\n"),
        f" Issuer Subject:\t{tls.get('CertIssuerSubject', '')}",
        f" Issuer Public Key:\t{tls.get('CertIssuerPublicKey', '')}",
    ]


inspect = Command(
    "inspect",
    _inspect,
    help="Show details of one or more nodes",
    arguments="self|NODE [NODE...]",
    flags=INSPECT_FLAGS,
    complete="node",
)
