"""Spec paths and value formatters for the `service update` options.

`SCALAR_OPTIONS` has single-valued options, and `LIST_OPTIONS` has those with one line per entry. Most entries
are derived from the CLI's flag tables, so new flags appear automatically.
"""

from __future__ import annotations

import csv
import io
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from shoal.client.flags.parser import BYTES, COMMAND, DECIMAL, DURATION, POSITIVE_DURATION, Flag
from shoal.client.flags.service import UPDATE
from shoal.client.services import create_spec, update_spec
from shoal_common.api.services import service_options as rows
from shoal_common.api.services.service_options import ValueSyntax
from shoal_common.text.images import without_digest
from shoal_common.text.units import format_cpus, format_go_duration
from stack_specs.bind_recursive import BIND_RECURSIVE_FIELDS
from stack_specs.options import autoscale, forward_auth, hooks, hot_reload, web
from stack_specs.options.option_values import format_gpus, format_host_device

Json = dict[str, Any]
Path = tuple[str, ...]
Formatter = Callable[[Any], str]
"""Formats a value in its flag's syntax."""

UPDATE_FLAGS_BY_NAME: Mapping[str, Flag] = {
    name: flag for flag in UPDATE for name in (flag.name, *flag.aliases)
}
CONTAINER_PATH = ("TaskTemplate", "ContainerSpec")
CREDENTIAL_SPEC_PATH = (*CONTAINER_PATH, "Privileges", "CredentialSpec")
DISABLED_HEALTHCHECK = "none"
"""Value that disables the image's health check."""


# -- formatters ----------------------------------------------------------------------------------------------
def _format_exact_size(number: int) -> str:
    """Format a byte count with the largest unit that divides it exactly, so that it round-trips."""
    for power, unit in ((4, "t"), (3, "g"), (2, "m"), (1, "k")):
        if number > 0 and number % 1024**power == 0:
            return f"{number // 1024**power}{unit}"
    return str(number)


def _format_csv(*fields: Any) -> str:
    """Join fields as a CSV row, quoting them as needed."""
    row = io.StringIO()
    csv.writer(row, lineterminator="").writerow(fields)
    return row.getvalue()


def _format_pairs(*pairs: tuple[str, Any]) -> str:
    """Format pairs as in type=volume,source=data, omitting empty values."""
    fields = []
    for key, value in pairs:
        if value is True:
            fields.append(f"{key}=true")
        elif value:
            fields.append(f"{key}={value}")
    return _format_csv(*fields)


def _expand_mapping(option: str, pairs: Mapping[str, Any] | None) -> list[tuple[str, str]]:
    """Expand a mapping into repeated fields, such as volume-label=KEY=VALUE."""
    return [(option, f"{key}={value}") for key, value in (pairs or {}).items()]


def format_mount(mount: Json) -> str:
    """Format a mount in --mount syntax."""
    volume = mount.get("VolumeOptions") or {}
    bind = mount.get("BindOptions") or {}
    tmpfs = mount.get("TmpfsOptions") or {}
    image = mount.get("ImageOptions") or {}
    driver = volume.get("DriverConfig") or {}
    # The API has a separate boolean for each value of bind-recursive.
    recursion = next((word for word, api_field in BIND_RECURSIVE_FIELDS.items() if bind.get(api_field)), "")
    return _format_pairs(
        ("type", mount.get("Type")),
        ("source", mount.get("Source")),
        ("target", mount.get("Target")),
        ("readonly", mount.get("ReadOnly")),
        ("consistency", mount.get("Consistency")),
        ("bind-propagation", bind.get("Propagation")),
        ("bind-recursive", recursion),
        ("bind-create-src", bind.get("CreateMountpoint")),
        ("volume-nocopy", volume.get("NoCopy")),
        ("volume-subpath", volume.get("Subpath")),
        *_expand_mapping("volume-label", volume.get("Labels")),
        ("volume-driver", driver.get("Name")),
        *_expand_mapping("volume-opt", driver.get("Options")),
        ("image-subpath", image.get("Subpath")),
        ("tmpfs-size", tmpfs.get("SizeBytes") and _format_exact_size(tmpfs["SizeBytes"])),
        ("tmpfs-mode", tmpfs.get("Mode") and f"{tmpfs['Mode']:o}"),
    )


def _format_port(port: Json) -> str:
    """Format a port in --publish syntax, using the short form if possible."""
    published, target = port.get("PublishedPort"), port["TargetPort"]
    protocol = port.get("Protocol") or "tcp"
    mode = port.get("PublishMode") or "ingress"
    if mode != "ingress":
        return _format_pairs(
            ("published", published),
            ("target", target),
            ("protocol", protocol),
            ("mode", mode),
            ("address", port.get("HostIP")),
        )
    short = ":".join(str(part) for part in (port.get("HostIP"), published, target) if part)
    return short if protocol == "tcp" else f"{short}/{protocol}"


def _format_network(network: Json) -> str:
    """Format a network attachment in --network syntax."""
    fields = [("alias", alias) for alias in network.get("Aliases") or ()]
    fields += _expand_mapping("driver-opt", network.get("DriverOpts"))
    if not fields:
        return str(network["Target"])
    return _format_pairs(("name", network["Target"]), *fields)


def _format_healthcheck(test: Sequence[str]) -> str:
    """Format a health check command. Exec-form (`CMD`) arguments are shell-quoted."""
    if test[0] == "NONE":
        return DISABLED_HEALTHCHECK
    if test[0] == "CMD-SHELL":
        return " ".join(test[1:])
    return shlex.join(test[1:])


def _make_readiness_formatter(kind: str) -> Formatter:
    """Return a formatter for one kind of readiness test. The kinds share a field, so others yield ""."""
    return lambda test: _format_healthcheck(test) if test[0].removesuffix("-SHELL") == kind else ""


def _format_credential_spec(spec: Json) -> str:
    """Format a Windows credential spec in --credential-spec syntax."""
    for kind in ("Config", "File", "Registry"):
        if source := spec.get(kind):
            name = source["ConfigName"] if isinstance(source, dict) else source
            return f"{kind.lower()}://{name}"
    return ""


def _format_generic(value: Any) -> str:
    """Default formatter for non-duration values. Lists and mappings become CSV."""
    if isinstance(value, Mapping):
        return _format_csv(*(f"{key}={part}" for key, part in value.items()))
    if isinstance(value, list):
        return _format_csv(*map(_format_list_entry, value))
    return str(value).lower() if isinstance(value, bool) else str(value)


def _format_list_entry(part: Any) -> Any:
    """Format a list entry, joining a mapping's values with colons, such as 8:16 for a device."""
    if not isinstance(part, Mapping):
        return part
    return ":".join(map(str, part.values()))


# -- scalar options ------------------------------------------------------------------------------------------
_FORMATTERS_BY_KIND: Mapping[Any, Formatter] = {
    BYTES: _format_exact_size,
    DECIMAL: format_cpus,
    COMMAND: shlex.join,
    DURATION: format_go_duration,
    POSITIVE_DURATION: format_go_duration,
}
_FORMATTERS_BY_OPTION: Mapping[str, Formatter] = {
    "image": without_digest,
    "health-cmd": _format_healthcheck,
    "credential-spec": _format_credential_spec,
}
"""Per-option overrides of _FORMATTERS_BY_KIND."""
_FORMATTERS_BY_SYNTAX: Mapping[ValueSyntax, Formatter] = {
    ValueSyntax.DURATION: format_go_duration,
    ValueSyntax.DURATION_OR_OFF: lambda length: format_go_duration(length) if length else "off",
    ValueSyntax.COMMAND: _format_healthcheck,
    ValueSyntax.FILES_IN_PLACE: hot_reload.format_reload_action,
    ValueSyntax.STEPS: hooks.describe_hooks,
    ValueSyntax.DEVICES: lambda devices: _format_csv(*map(format_host_device, devices)),
    ValueSyntax.GPUS: lambda requests: format_gpus(requests[0]),
    ValueSyntax.AUTOSCALE: autoscale.format_autoscale,
    ValueSyntax.LOGIN: forward_auth.format_forward_auth,
    ValueSyntax.TEST_COMMAND: _make_readiness_formatter("CMD"),
    ValueSyntax.TEST_HTTP: _make_readiness_formatter("HTTP"),
    ValueSyntax.TEST_TCP: _make_readiness_formatter("TCP"),
}
"""Formatters for Shoal extensions. Other syntaxes use `_format_generic`."""


def _iter_docker_options() -> Iterator[tuple[str, Path]]:
    """Yield (option, path) for the fields of Docker's service spec, based on the CLI's flag tables."""
    yield "replicas", ("Mode", "Replicated", "Replicas")
    yield "max-concurrent", ("Mode", "ReplicatedJob", "MaxConcurrent")
    yield from update_spec.SCALAR_FLAG_PATHS.items()
    health = ("Test", "Interval", "Timeout", "Retries", "StartPeriod", "StartInterval")
    restart = ("Condition", "Delay", "MaxAttempts", "Window")
    rollout = create_spec.ROLLOUT_FIELDS
    for path, flags, api_fields in (
        ((*CONTAINER_PATH, "Healthcheck"), create_spec.HEALTH_FLAGS, health),
        (("TaskTemplate", "RestartPolicy"), create_spec.RESTART_FLAGS, restart),
        (("UpdateConfig",), create_spec.get_rollout_flags("update"), rollout),
        (("RollbackConfig",), create_spec.get_rollout_flags("rollback"), rollout),
    ):
        for flag, api_field in zip(flags, api_fields, strict=True):
            yield flag, (*path, api_field)
    yield "log-driver", ("TaskTemplate", "LogDriver", "Name")
    yield "credential-spec", CREDENTIAL_SPEC_PATH


def _iter_extension_options() -> Iterator[tuple[str, tuple[Path, Formatter]]]:
    """Yield (option, (path, formatter)) for Shoal extensions."""
    api_fields = {option.name: option.api_field for option in rows.OPTIONS}
    for flag, (name, *parts), row in rows.iter_option_flags((*rows.OPTIONS, *rows.RUN_OPTIONS)):
        if flag == "web":
            continue  # a list option, with one line per route
        path: Path = ("Shoal",)
        if parts:
            path = ("Shoal", api_fields[name])
        elif name not in api_fields:
            # All `docker run` options are nested under one field.
            path = ("Shoal", "Run")
        yield flag, ((*path, row.api_field), _FORMATTERS_BY_SYNTAX.get(row.syntax, _format_generic))


def _build_scalar_options() -> dict[str, tuple[Path, Formatter]]:
    """Return the path and formatter of each scalar option."""
    options = {}
    for option, path in _iter_docker_options():
        default_formatter = _FORMATTERS_BY_KIND.get(UPDATE_FLAGS_BY_NAME[option].kind, _format_generic)
        options[option] = path, _FORMATTERS_BY_OPTION.get(option, default_formatter)
    return {**options, **dict(_iter_extension_options())}


SCALAR_OPTIONS: Mapping[str, tuple[Path, Formatter]] = _build_scalar_options()


# -- list options --------------------------------------------------------------------------------------------
class ListOption(NamedTuple):
    """An option with one line per entry.

    `name` and `text` extract an entry's name and value. If `keyed` is set, the flag takes NAME=TEXT.
    """

    path: Path
    name: Callable[[Any], str]
    text: Formatter
    keyed: bool = False


def _make_string_list_option(*path: str) -> ListOption:
    """Describe a list of unnamed strings."""
    return ListOption(path, lambda _: "", str)


def _make_map_option(*path: str) -> ListOption:
    """Describe a string-to-string map."""
    return ListOption(path, lambda pair: pair[0], lambda pair: pair[1], keyed=True)


def _make_file_reference_option(kind: str) -> ListOption:
    """Describe a list of secret or config references.

    A reference with the default owner, mode and target is formatted as just its name.
    """

    def get_file_name(reference: Json) -> str:
        return str((reference.get("File") or {}).get("Name", ""))

    def format_reference(reference: Json) -> str:
        name = str(reference[f"{kind}Name"])
        defaults = {"Name": name, "UID": "0", "GID": "0", "Mode": 0o444}
        file = {**defaults, **(reference.get("File") or {})}
        if file == defaults:
            return name
        fields = [("source", name)]
        for field, api_field in (("target", "Name"), ("uid", "UID"), ("gid", "GID")):
            if file[api_field] != defaults[api_field]:
                fields.append((field, file[api_field]))
        if file["Mode"] != defaults["Mode"]:
            # The flag parses a mode as octal only if it starts with 0.
            fields.append(("mode", f"0{file['Mode']:o}"))
        return _format_pairs(*fields)

    return ListOption((*CONTAINER_PATH, f"{kind}s"), get_file_name, format_reference)


LIST_OPTIONS: Mapping[str, ListOption] = {
    "env": ListOption(
        (*CONTAINER_PATH, "Env"),
        lambda entry: entry.partition("=")[0],
        lambda entry: entry.partition("=")[2],
        keyed=True,
    ),
    "mount": ListOption((*CONTAINER_PATH, "Mounts"), lambda mount: mount["Target"], format_mount),
    "secret": _make_file_reference_option("Secret"),
    "config": _make_file_reference_option("Config"),
    "network": ListOption(("TaskTemplate", "Networks"), lambda network: network["Target"], _format_network),
    "publish": ListOption(
        ("EndpointSpec", "Ports"),
        lambda port: f"{port.get('PublishedPort') or 'any'}/{port.get('Protocol') or 'tcp'}",
        _format_port,
    ),
    "generic-resource": ListOption(
        ("TaskTemplate", "Resources", "Reservations", "GenericResources"),
        lambda resource: resource["DiscreteResourceSpec"]["Kind"],
        lambda resource: str(resource["DiscreteResourceSpec"]["Value"]),
        keyed=True,
    ),
    "placement-pref": ListOption(
        ("TaskTemplate", "Placement", "Preferences"),
        lambda _: "",
        lambda preference: f"spread={preference['Spread']['SpreadDescriptor']}",
    ),
    "web": ListOption(
        ("Shoal", "Web", "Routes"), web.format_route_address, web.format_route_target, keyed=True
    ),
    # The API uses "IP HOST", while the flag uses HOST:IP.
    "host": ListOption(
        (*CONTAINER_PATH, "Hosts"), lambda _: "", lambda line: ":".join(reversed(line.split(" ", 1)))
    ),
    "ulimit": ListOption(
        (*CONTAINER_PATH, "Ulimits"),
        lambda limit: limit["Name"],
        lambda limit: f"{limit['Soft']}:{limit['Hard']}",
        keyed=True,
    ),
    "label": _make_map_option("Labels"),
    "container-label": _make_map_option(*CONTAINER_PATH, "Labels"),
    "sysctl": _make_map_option(*CONTAINER_PATH, "Sysctls"),
    "log-opt": _make_map_option("TaskTemplate", "LogDriver", "Options"),
    "constraint": _make_string_list_option("TaskTemplate", "Placement", "Constraints"),
    "group": _make_string_list_option(*CONTAINER_PATH, "Groups"),
    "dns": _make_string_list_option(*CONTAINER_PATH, "DNSConfig", "Nameservers"),
    "dns-search": _make_string_list_option(*CONTAINER_PATH, "DNSConfig", "Search"),
    "dns-option": _make_string_list_option(*CONTAINER_PATH, "DNSConfig", "Options"),
    "cap-add": _make_string_list_option(*CONTAINER_PATH, "CapabilityAdd"),
    "cap-drop": _make_string_list_option(*CONTAINER_PATH, "CapabilityDrop"),
}
EDITABLE_OPTIONS: Mapping[str, bool] = {
    **dict.fromkeys(SCALAR_OPTIONS, False),
    **{option: entries.keyed for option, entries in LIST_OPTIONS.items()},
}
"""Maps each editable option to whether its lines are keyed (NAME=TEXT)."""
