"""`service ls` and the service table, which `stack services` also uses.

This is the most frequently used command, so it must start quickly. See docs/design/clients.md#cli.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any

from shoal.cli.formatting.render import QUIET, Listing, get_output_format, make_format_flag, print_listing
from shoal.cli.framework.command import Command
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.flags.key_values import FILTER, group_filters
from shoal.client.flags.parser import Flag, ParsedArguments
from shoal.client.util import humanize
from shoal.client.util.names import natural_sort_key, short_id
from shoal_common.text.humanize import humanize_duration
from shoal_common.text.images import without_digest

HEADERS = {
    "ID": "ID",
    "Name": "NAME",
    "Mode": "MODE",
    "Replicas": "REPLICAS",
    "Image": "IMAGE",
    "Ports": "PORTS",
}
LISTING = Listing(HEADERS, tuple(HEADERS), {field.lower(): field for field in HEADERS})
OPTIONAL_HEADERS = {"NextRun": "NEXT RUN", "HostNames": "HOST NAMES"}
"""Columns that are shown only if a service has a value for them."""
SERVICE_FILTER_FLAG = Flag("filter", FILTER, "Filter services (e.g. name=web or mode=global)", short="f")


def _ls(session: Session, parsed: ParsedArguments) -> None:
    # The API returns task counts only if `status` is set.
    services = session.client.list("/services", group_filters(parsed.flags.get_list("filter")), status=True)
    show_services(session, services, get_output_format(parsed.flags), quiet=parsed.flags.is_enabled("quiet"))


def show_services(session: Session, services: list[Json], output_format: str, *, quiet: bool) -> None:
    """Print the service table, sorted by name."""
    by_name = sorted(services, key=lambda service: natural_sort_key(service["Spec"]["Name"]))
    rows = [build_service_row(service) for service in by_name]
    headers = dict(HEADERS)
    # Without the optional columns, the table is identical to the Docker CLI's.
    for field, title in OPTIONAL_HEADERS.items():
        if field in output_format or any(row[field] for row in rows):
            headers[field] = title
    listing = LISTING._replace(headers=headers, default_fields=tuple(headers))
    print_listing(
        session,
        listing,
        [{field: row[field] for field in headers} for row in rows],
        output_format,
        quiet=quiet,
    )


def build_service_row(service: Json) -> Mapping[str, Any]:
    """Build the table row for a service. The image digest is omitted to save space."""
    spec, extensions = service["Spec"], service.get("Shoal") or {}
    image = ((spec.get("TaskTemplate") or {}).get("ContainerSpec") or {}).get("Image") or ""
    return {
        "ID": short_id(service["ID"]),
        "Name": spec["Name"],
        "Mode": format_service_mode(spec.get("Mode") or {}),
        "Replicas": format_replicas(service),
        "Image": without_digest(image),
        "Ports": format_published_ports((service.get("Endpoint") or {}).get("Ports") or ()),
        "NextRun": format_next_run(service),
        "HostNames": ", ".join(extensions.get("HostNames") or ()),
    }


def format_next_run(service: Json) -> str:
    """Format the time until a job's next scheduled run, such as "in 5 hours"."""
    runs = (service.get("Shoal") or {}).get("Runs") or {}
    if "Next" not in runs:
        return ""
    if runs.get("Paused"):
        return "after activation"
    remaining = datetime.fromisoformat(runs["Next"]) - humanize.utc_now()
    duration = humanize_duration(remaining)
    if remaining.total_seconds() < 1:
        return "now"
    return f"in {duration[0].lower()}{duration[1:]}"


def format_service_mode(spec: Mapping[str, Any]) -> str:
    """Return the Docker CLI's name for a service mode."""
    for field, label in (
        ("Replicated", "replicated"),
        ("Global", "global"),
        ("ReplicatedJob", "replicated job"),
        ("GlobalJob", "global job"),
    ):
        if spec.get(field) is not None:
            return label
    return ""


def format_replicas(service: Json) -> str:
    """Format the running and desired task counts, plus completions for a job.

    For global jobs, the API's desired count excludes completed tasks, so they are added to the total.
    """
    status, spec = service.get("ServiceStatus") or {}, service["Spec"]
    running, desired = status.get("RunningTasks", 0), status.get("DesiredTasks", 0)
    completed = status.get("CompletedTasks", 0)
    text = f"{running}/{desired}"

    modes = spec.get("Mode") or {}
    job = modes.get("ReplicatedJob")
    if job is not None:
        return f"{text} ({completed}/{job.get('TotalCompletions', 0)} completed)"
    if modes.get("GlobalJob") is not None:
        return f"{text} ({completed}/{desired + completed} completed)"
    limit = ((spec.get("TaskTemplate") or {}).get("Placement") or {}).get("MaxReplicas")
    if limit and modes.get("Replicated") is not None:
        return f"{text} (max {limit} per node)"
    return text


def format_published_ports(ports: Iterable[Mapping[str, Any]]) -> str:
    """Format ingress ports, such as *:8080->80/tcp or 10.0.0.1:8080->80/tcp.

    Consecutive ports are collapsed into ranges: *:80-82->80-82/tcp. Host-mode ports are published per task,
    so they appear in `service ps` instead.
    """
    port_ranges: list[list[Mapping[str, Any]]] = []
    for port in sorted(ports, key=_port_sort_key):
        if port.get("PublishMode", "ingress") != "ingress":
            continue
        if port_ranges and _is_next_in_range(port_ranges[-1], port):
            port_ranges[-1].append(port)
        else:
            port_ranges.append([port])
    texts = []
    for port_range in port_ranges:
        address, protocol = port_range[0].get("HostIP") or "*", port_range[0]["Protocol"]
        texts.append(
            f"{address}:{_format_port_range(port_range, 'PublishedPort')}->"
            f"{_format_port_range(port_range, 'TargetPort')}/{protocol}"
        )
    return ", ".join(texts)


def _port_sort_key(port: Mapping[str, Any]) -> tuple[str, str, int]:
    return str(port.get("Protocol")), str(port.get("HostIP") or ""), port.get("PublishedPort", 0)


def _is_next_in_range(port_range: list[Mapping[str, Any]], port: Mapping[str, Any]) -> bool:
    """Return True if the port extends the range, with either the next target port or a shared one."""
    first, last = port_range[0], port_range[-1]
    if (last["Protocol"], last.get("HostIP")) != (port["Protocol"], port.get("HostIP")):
        return False
    if port.get("PublishedPort", 0) - last.get("PublishedPort", 0) > 1:
        return False
    step = port.get("TargetPort", 0) - last.get("TargetPort", 0)
    has_shared_target = first.get("TargetPort", 0) == last.get("TargetPort", 0)
    return bool(step == 1 or (step == 0 and has_shared_target))


def _format_port_range(port_range: list[Mapping[str, Any]], field: str) -> str:
    first, last = port_range[0].get(field, 0), port_range[-1].get(field, 0)
    return str(first) if first == last else f"{first}-{last}"


ls = Command(
    "ls",
    _ls,
    help="List services",
    flags=(SERVICE_FILTER_FLAG, make_format_flag("servicesFormat"), QUIET),
    aliases=("list",),
)
