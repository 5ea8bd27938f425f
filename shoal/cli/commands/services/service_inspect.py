"""`service inspect`: show services as JSON or in human-readable form.

The --pretty output matches the Docker CLI, because scripts parse it. Shoal extensions add lines only when
they are set.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from shoal.cli.cmdutil.inspection import INSPECT_FLAGS, inspect_each, is_pretty_requested
from shoal.cli.commands.services.service_list import format_service_mode
from shoal.cli.formatting.render import format_page
from shoal.cli.framework.command import Command, Names
from shoal.cli.session import Session
from shoal.client.connection.client import Json, get_or_none
from shoal.client.errors import ApiError, CliError
from shoal.client.flags.parser import ParsedArguments
from shoal.client.util import humanize
from shoal_common.api.services.service_options import OPTIONS, SUBOPTIONS, Option
from shoal_common.text.units import Duration
from stack_specs.options import autoscale, forward_auth, hooks, hot_reload
from stack_specs.options.export_options import export_options

_MAX_VALUE_LENGTH = 60


def _inspect(session: Session, parsed: ParsedArguments) -> None:
    """Inspect services. `insertDefaults` makes the daemon fill in unset fields, so that effective values are
    shown.
    """

    def fetch(name: str) -> Json:
        try:
            return session.client.get(f"/services/{name}", {"insertDefaults": "true"})
        except ApiError as error:
            if error.status == 404:
                raise CliError(f"Error: no such service: {name}") from error
            raise

    networks: dict[str, str] = {}
    # Only --pretty resolves network IDs to names.
    if is_pretty_requested(parsed):
        networks = {network["Id"]: network["Name"] for network in session.client.list("/networks")}

    def format_pretty(service: Json) -> str:
        container = (service["Spec"].get("TaskTemplate") or {}).get("ContainerSpec") or {}
        why = (
            get_or_none(session.client, f"/shoal/services/{service['ID']}/why")
            if container.get("Mounts")
            else None
        )
        return format_service(service, networks, [data["Message"] for data in (why or {}).get("Data") or ()])

    inspect_each(session, parsed, fetch, kind="Service", pretty=format_pretty)


def format_service(service: Json, networks: dict[str, str], data: Sequence[str] = ()) -> str:
    """Format a service for --pretty. `networks` maps network IDs to names, and `data` explains its mounts."""
    spec = service["Spec"]
    task = spec.get("TaskTemplate") or {}
    container = task.get("ContainerSpec") or {}
    extensions = service.get("Shoal") or {}

    lines = ["", f"ID:\t\t{service['ID']}", f"Name:\t\t{spec['Name']}"]
    lines += _format_section("Labels:", _format_sorted_pairs(" {}={}", spec.get("Labels")))
    lines += _format_mode(service)
    lines += _format_schedule(extensions)
    lines += _format_update_status(service)
    lines += ["Placement:", *_format_placement(task.get("Placement") or {})]
    for name in ("Update", "Rollback"):
        if config := spec.get(f"{name}Config"):
            lines += [f"{name}Config:", *_format_update_config(config, name)]
    lines += _format_canary(extensions)
    lines += _format_stateful(extensions)
    lines += _format_container_spec(container)
    lines += _format_section("Data:", [f" {line}" for line in data])
    if driver := task.get("LogDriver"):
        lines += ["Log Driver:", f" Name:\t\t{driver.get('Name', '')}"]
        lines += _format_section(" LogOpts:", _format_sorted_pairs("  {}:\t{}", driver.get("Options")))
    run_options = {field: _format_value(value) for field, value in (extensions.get("Run") or {}).items()}
    lines += _format_section("Run Options:", _format_sorted_pairs(" {}:\t{}", run_options))
    lines += ["Resources:", *_format_resources(task.get("Resources") or {})]
    # Older API versions put the networks outside the task template.
    if attachments := task.get("Networks") or spec.get("Networks"):
        names = [networks.get(attachment["Target"], attachment["Target"]) for attachment in attachments]
        lines.append(f"Networks: {' '.join(names)}")

    endpoint = service.get("Endpoint") or {}
    endpoint_spec = endpoint.get("Spec") or spec.get("EndpointSpec") or {}
    lines.append(f"Endpoint Mode:\t{endpoint_spec.get('Mode', 'vip')}")
    lines += _format_other_options(extensions)
    lines += _format_ports(endpoint.get("Ports") or ())
    lines += _format_hostnames(extensions)
    lines += _format_healthcheck(container.get("Healthcheck"))
    return format_page([*lines, ""])


def _format_value(value: Any) -> str:
    """Format an option value, truncating long ones such as seccomp profiles."""
    if isinstance(value, dict):
        return ", ".join(f"{name}={_format_value(part)}" for name, part in sorted(value.items()))
    if isinstance(value, list):
        return ", ".join(map(_format_value, value))
    if isinstance(value, bool):
        return str(value).lower()
    text = str(value)
    return text if len(text) <= _MAX_VALUE_LENGTH else f"{text[:_MAX_VALUE_LENGTH]}..."


# -- Shoal extensions ----------------------------------------------------------------------------------------
_IMAGE_SOURCE_LABELS = {
    "registry": "registry",
    "nodes": "nodes",
    "found": "nodes (not found in any registry)",
}


def _format_command(command: Sequence[str]) -> str:
    return " ".join(command[1:])  # without the leading CMD-SHELL


_CUSTOM_LINES: Mapping[str, tuple[str, Callable[[Any], object]]] = {
    "EndpointAffinity": ("Endpoint Affinity", str),
    "EndpointPreferLocal": ("Endpoint Prefer Local", _format_value),
    "UpdateProgressDeadline": ("Progress Deadline", Duration),
    "UpdateReserve": ("Update Reserve", _format_value),
    "UpdateNoReserve": ("Update No Reserve", _format_value),
    "ImageFrom": ("Image From", lambda source: _IMAGE_SOURCE_LABELS.get(source, source)),
    "FilesInPlace": ("Files In Place", hot_reload.format_reload_action),
    "SecretEnv": ("Secret Variables", lambda secrets: " ".join(map("=".join, secrets.items()))),
    "BackupSchedule": ("Backup Schedule", str),
    "BackupKeep": ("Backups Kept", str),
    "VolumeMoveCmd": ("Volume Move Command", _format_command),
    "BackupCmd": ("Backup Command", _format_command),
    "RestoreCmd": ("Restore Command", _format_command),
    "PreStart": ("Pre Start", hooks.describe_hooks),
    "PostStart": ("Post Start", hooks.describe_hooks),
    "PreStop": ("Pre Stop", hooks.describe_hooks),
}
"""The title and the formatter of each line that scripts may already parse, in the order of the output."""
_IN_SECTIONS = (
    "Autoscale",
    "MaxUnavailable",
    "OrderedStart",
    "Primary",
    "PublishPrimary",
    "Schedule",
    "Stateful",
    "UpdateCanary",
    "UpdatePromoteAfter",
    "Web",
)


def _format_canary(extensions: Json) -> list[str]:
    """Format the canary update settings."""
    count = extensions.get("UpdateCanary")
    promote_after = extensions.get("UpdatePromoteAfter")
    if not count:
        return [f"Update Promote After:\t{Duration(promote_after)}"] if promote_after else []
    promoted = f"after {Duration(promote_after)}" if promote_after else "manually"
    return [f"Update Canary:\t{count}, promoted {promoted}"]


def _format_stateful(extensions: Json) -> list[str]:
    """Format the options for replica identity, the disruption budget and roles."""
    lines = []
    if extensions.get("Stateful"):
        lines.append(f"Stateful:\ttrue{', ordered start' if extensions.get('OrderedStart') else ''}")
    if budget := extensions.get("MaxUnavailable") or int(bool(extensions.get("Stateful"))):
        lines.append(f"Max Unavailable:\t{budget}")
    if primary := extensions.get("Primary"):
        lines.append(f"Primary Check:\t{' '.join(primary.get('Test') or ())}")
        lines += _format_suboptions("readiness", primary, shown="Test")
    if ports := extensions.get("PublishPrimary"):
        lines.append(f"Primary Ports:\t{', '.join(ports)}")
    return lines


def _format_other_options(extensions: Json) -> list[str]:
    """Format each option that is set and has no section of its own, by default as in a stack file."""
    lines = []
    for field, (title, format_value) in _CUSTOM_LINES.items():
        if value := extensions.get(field):
            lines.append(f"{title}:\t{format_value(value)}")
    others = (option for option in OPTIONS if option.api_field not in {*_CUSTOM_LINES, *_IN_SECTIONS})
    return [*lines, *_format_options(others, extensions)]


def _format_suboptions(name: str, fields: Json, *, shown: str) -> list[str]:
    others = (option for option in SUBOPTIONS[name] if option.api_field != shown)
    return [f" {line}" for line in _format_options(others, fields)]


def _format_options(options: Iterable[Option], fields: Json) -> Iterator[str]:
    for option in options:
        for name, value in export_options([option], fields):
            yield f"{(option.flag or name).replace('-', ' ').title()}:\t{_format_value(value)}"


def _format_hostnames(extensions: Json) -> list[str]:
    """Format the service's HTTP ingress hostnames and options."""
    ports = extensions.get("HostNames")
    if not ports:
        return []
    lines = ["Host Names:", *(f" {name} -> {port}" for name, port in ports.items())]
    for field, value in (extensions.get("Web") or {}).items():
        if field == "Login":
            lines.append(f" Login:\t{forward_auth.format_forward_auth(value)}")
        elif field != "Routes":
            lines.append(f" {field}:\t{_format_value(value)}")
    return lines


# -- mode, updates and placement -----------------------------------------------------------------------------
def _format_mode(service: Json) -> list[str]:
    modes = service["Spec"].get("Mode") or {}
    lines = [f"Service Mode:\t{format_service_mode(modes).title()}"]
    if (replicated := modes.get("Replicated")) is not None:
        lines.append(f" Replicas:\t{replicated.get('Replicas', 1)}")
    if scaling := (service.get("Shoal") or {}).get("Autoscale"):
        lines.append(f" Autoscale:\t{autoscale.format_autoscale(scaling)}")
    if (job := modes.get("ReplicatedJob")) is not None:
        lines += [
            f" Max Concurrent:\t{job.get('MaxConcurrent', 1)}",
            f" Total Completions:\t{job.get('TotalCompletions', 1)}",
        ]
    return lines


def _format_schedule(extensions: Json) -> list[str]:
    """Format the schedule and the last and next run. Empty unless the service is a scheduled job."""
    runs = extensions.get("Runs")
    if runs is None:
        return []
    lines = ["Schedule:"]
    if schedule := extensions.get("Schedule"):
        lines.append(f" Expression:\t{schedule['Expression']}")
        lines += _format_suboptions("schedule", schedule, shown="Expression")
    if "Next" in runs:
        lines.append(f" Next Run:\t{humanize.format_time_in_zone(runs['Next'], runs['Timezone'])}")
    if last := runs.get("Last"):
        number = f" ({last['Run']})" if "Run" in last else ""
        lines.append(f" Last Run:\t{last['State']}{number}")
    return lines


def _format_update_status(service: Json) -> list[str]:
    """Format the status of the latest update. Empty if the service was never updated."""
    status = service.get("UpdateStatus") or {}
    if not status.get("State"):
        return []
    lines = ["UpdateStatus:", f" State:\t\t{status['State']}"]
    now = humanize.utc_now()
    for field, title in (("StartedAt", "Started"), ("CompletedAt", "Completed")):
        if timestamp := status.get(field):
            lines.append(f" {title}:\t{humanize.format_time_ago(timestamp, now=now)}")
    return [*lines, f" Message:\t{status.get('Message', '')}"]


def _format_placement(placement: Json) -> list[str]:
    """Format the placement settings. As in the Docker CLI, the caller prints the heading even if no placement
    is set.
    """
    lines = []
    if constraints := placement.get("Constraints"):
        lines.append(f" Constraints:\t[{' '.join(constraints)}]")
    spreads = []
    for preference in placement.get("Preferences") or ():
        if spread := preference.get("Spread"):
            spreads.append(f"spread={spread['SpreadDescriptor']}")
    if spreads:
        lines.append(f" Preferences:\t[{' '.join(spreads)}]")
    if limit := placement.get("MaxReplicas"):
        lines.append(f" Max Replicas Per Node:\t{limit}")
    return lines


def _format_update_config(config: Json, name: str) -> list[str]:
    lines = [f" Parallelism:\t{config.get('Parallelism', 0)}"]
    if config.get("Delay"):
        lines.append(f" Delay:\t\t{Duration(config['Delay'])}")
    lines.append(f" On failure:\t{config.get('FailureAction', '')}")
    if config.get("Monitor"):
        lines.append(f" Monitoring Period: {Duration(config['Monitor'])}")
    lines.append(f" Max failure ratio: {config.get('MaxFailureRatio', 0):g}")
    return [*lines, f" {name} order:\t{config.get('Order', '')}"]


# -- container spec ------------------------------------------------------------------------------------------
def _format_container_spec(spec: Json) -> list[str]:
    """Format the container spec, omitting unset fields."""
    lines = ["ContainerSpec:", f" Image:\t\t{spec.get('Image', '')}"]
    for field in ("Command", "Args", "Env"):
        if entries := spec.get(field):
            lines.append(f" {field}:\t\t{' '.join(entries)}")
    for title, field in (
        ("Dir", "Dir"),
        ("User", "User"),
        ("Hostname", "Hostname"),
        ("Stop Signal", "StopSignal"),
    ):
        if value := spec.get(field):
            lines.append(f" {title}:\t\t{value}")
    # If unset, the engine's default applies.
    if spec.get("Init") is not None:
        lines.append(f" Init:\t\t{str(spec['Init']).lower()}")

    capabilities = []
    for title, field in (("Add", "CapabilityAdd"), ("Drop", "CapabilityDrop")):
        if names := spec.get(field):
            capabilities.append(f" {title}: {', '.join(names)}")
    lines += _format_section("Capabilities:", capabilities)
    lines += _format_section("SysCtls:", _format_sorted_pairs(" {}: {}", spec.get("Sysctls")))
    limits = [f" {limit['Name']}: {limit['Soft']}:{limit['Hard']}" for limit in spec.get("Ulimits") or ()]
    lines += _format_section("Ulimits:", limits)

    mounts = []
    for mount in spec.get("Mounts") or ():
        mounts += _format_mount(mount)
    lines += _format_section("Mounts:", mounts)
    lines += _format_section("Configs:", _format_file_references("Config", spec.get("Configs") or ()))
    lines += _format_section("Secrets:", _format_file_references("Secret", spec.get("Secrets") or ()))
    return lines


def _format_file_references(kind: str, references: Iterable[Json]) -> list[str]:
    """Format the target and source of each secret or config that is mounted as a file."""
    lines = []
    for reference in references:
        if file := reference.get("File"):
            lines += [f" Target:\t{file['Name']}", f"  Source:\t{reference[f'{kind}Name']}"]
    return lines


def _format_mount(mount: Json) -> list[str]:
    return [
        f" Target:\t{mount.get('Target', '')}",
        f"  Source:\t{mount.get('Source', '')}",
        f"  ReadOnly:\t{str(bool(mount.get('ReadOnly'))).lower()}",
        f"  Type:\t\t{mount.get('Type', '')}",
    ]


def _format_resources(resources: Json) -> list[str]:
    """Format resource reservations and limits, converting NanoCPUs to CPUs."""
    lines: list[str] = []
    for field in ("Reservations", "Limits"):
        amounts: Json = resources.get(field) or {}
        entries = []
        if cpus := amounts.get("NanoCPUs"):
            entries.append(f"  CPU:\t\t{cpus / 1e9:g}")
        if memory := amounts.get("MemoryBytes"):
            entries.append(f"  Memory:\t{humanize.format_binary_size(memory)}")
        if pids := amounts.get("Pids"):
            entries.append(f"  PIDs:\t\t{pids}")
        for resource in amounts.get("GenericResources") or ():
            request = resource.get("DiscreteResourceSpec") or resource.get("NamedResourceSpec") or {}
            entries.append(f"  {request.get('Kind')}:\t\t{request.get('Value')}")
        lines += _format_section(f" {field}:", entries)
    return lines


# -- ports and health ----------------------------------------------------------------------------------------
def _format_ports(ports: Iterable[Json]) -> list[str]:
    lines = []
    for port in ports:
        lines += [
            f" PublishedPort = {port.get('PublishedPort', 0)}",
            f"  Protocol = {port.get('Protocol', 'tcp')}",
            f"  TargetPort = {port.get('TargetPort', 0)}",
            f"  PublishMode = {port.get('PublishMode', 'ingress')}",
        ]
        if address := port.get("HostIP"):
            lines.append(f"  HostIP = {address}")
    return _format_section("Ports:", lines)


def _format_healthcheck(check: Json) -> list[str]:
    """Format the health check. Empty if the service inherits it from the image."""
    if not check:
        return []
    return [
        " Healthcheck:",
        f"  Interval = {Duration(check.get('Interval') or 0)}",
        f"  Retries = {check.get('Retries') or 0}",
        f"  StartPeriod = {Duration(check.get('StartPeriod') or 0)}",
        f"  Timeout = {Duration(check.get('Timeout') or 0)}",
        *_format_section("  Tests:", [f"    Test = {word}" for word in check.get("Test") or ()]),
    ]


# -- formatting helpers --------------------------------------------------------------------------------------
def _format_section(title: str, lines: list[str]) -> list[str]:
    """Prepend a title to `lines`, or return an empty list if there are none."""
    return [title, *lines] if lines else []


def _format_sorted_pairs(template: str, pairs: Mapping[str, Any] | None) -> list[str]:
    """Format each key-value pair with `template`, sorted by key."""
    return [template.format(key, value) for key, value in sorted((pairs or {}).items())]


# -- command definition --------------------------------------------------------------------------------------
inspect = Command(
    "inspect",
    _inspect,
    help="Show details of one or more services",
    arguments="SERVICE [SERVICE...]",
    flags=tuple(
        flag._replace(config_key="serviceInspectFormat") if flag.name == "format" else flag
        for flag in INSPECT_FLAGS
    ),
    complete="service",
    names=Names("service", "resolve"),
)
