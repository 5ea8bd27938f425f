"""Human-readable summary of a swarm export, without secret values."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime

from node_agent.host_tools.adoption.old_swarm import OldSwarm
from shoal_common.api.specs import PREDEFINED_NETWORKS, SECOND
from shoal_common.api.values import Value
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import format_count


class ExportSummary(Value, frozen=True, kw_only=True, omit_defaults=False):
    """Contents of a swarm export."""

    taken_at: str
    cluster_id: str
    engine: str
    """Docker version of the manager that the export was taken from."""
    nodes: tuple[str, ...]
    services: Mapping[str, int]
    """Number of running tasks by service name."""
    networks: tuple[str, ...]
    secrets: Mapping[str, int | None]
    """Size in bytes by secret name, or None if the data could not be read."""
    configs: tuple[str, ...]
    registry_credentials: tuple[str, ...]
    """Names of the services that have registry credentials."""
    is_locked: bool
    """True if autolock is enabled. The export then includes the unlock key."""
    missing: tuple[str, ...]


def summarize_export(swarm: OldSwarm) -> ExportSummary:
    running = Counter(task.get("ServiceID") for task in swarm.tasks if task["Status"]["State"] == "running")
    services = {service["ID"]: service["Spec"]["Name"] for service in swarm.services}
    secrets = {secret["Spec"]["Name"]: swarm.secrets_data.get(secret["ID"]) for secret in swarm.secrets}
    names = [network["Name"] for network in swarm.networks]
    return ExportSummary(
        taken_at=datetime.fromtimestamp(swarm.taken_at // SECOND, UTC).isoformat(),
        cluster_id=swarm.swarm["ID"],
        engine=swarm.info["ServerVersion"],
        nodes=tuple(sorted(node["Description"]["Hostname"] for node in swarm.nodes)),
        services={name: running[service] for service, name in services.items()},
        networks=tuple(name for name in names if name not in PREDEFINED_NETWORKS),
        secrets={name: None if data is None else len(data) for name, data in secrets.items()},
        configs=tuple(config["Spec"]["Name"] for config in swarm.configs),
        registry_credentials=tuple(
            name for service, name in services.items() if service in swarm.registry_auths
        ),
        is_locked=bool(swarm.unlock_key),
        missing=tuple(swarm.warnings),
    )


def format_object_counts(summary: ExportSummary) -> str:
    """Return a one-line count of the objects of each kind."""
    counts = {
        "node": len(summary.nodes),
        "service": len(summary.services),
        "network": len(summary.networks),
        "secret": len(summary.secrets),
        "config": len(summary.configs),
    }
    return ", ".join(format_count(count, kind) for kind, count in counts.items())


def format_summary(summary: ExportSummary) -> Iterator[str]:
    """Yield one line per object kind, then one per item missing from the export."""
    services = [f"{name} ({tasks} running)" for name, tasks in summary.services.items()]
    secrets = []
    for name, size in summary.secrets.items():
        secrets.append(f"{name} (no data)" if size is None else f"{name} ({size} bytes)")
    yield f"Saved: {summary.taken_at}"
    yield f"Cluster ID: {summary.cluster_id}"
    yield f"Docker: {escape_control_chars(summary.engine)}"
    yield _format_line("Nodes", summary.nodes)
    yield _format_line("Services", services)
    yield _format_line("Networks", summary.networks)
    yield _format_line("Secrets", secrets)
    yield _format_line("Configs", summary.configs)
    yield _format_line("Registry credentials", summary.registry_credentials)
    if summary.is_locked:
        yield "Unlock key: included"
    for missing in summary.missing:
        yield f"Missing: {escape_control_chars(missing)}"


def _format_line(title: str, names: Sequence[str]) -> str:
    if not names:
        return f"{title}: 0"
    return f"{title}: {len(names)}: {escape_control_chars(', '.join(sorted(names)))}"
