"""The Compose keys for the fields of a service spec, which people know better than the API's paths."""

import re
from collections.abc import Mapping

from shoal_common.text.units import format_cpus, format_go_duration
from stack_specs.writing.difference import FieldChange

_COMPOSE_KEYS: Mapping[str, str] = {
    "TaskTemplate.ContainerSpec.Args": "command",
    "TaskTemplate.ContainerSpec.CapabilityAdd": "cap_add",
    "TaskTemplate.ContainerSpec.CapabilityDrop": "cap_drop",
    "TaskTemplate.ContainerSpec.Command": "entrypoint",
    "TaskTemplate.ContainerSpec.DNSConfig": "dns",
    "TaskTemplate.ContainerSpec.Dir": "working_dir",
    "TaskTemplate.ContainerSpec.Env": "environment",
    "TaskTemplate.ContainerSpec.Groups": "group_add",
    "TaskTemplate.ContainerSpec.Hosts": "extra_hosts",
    "TaskTemplate.ContainerSpec.Mounts": "volumes",
    "TaskTemplate.ContainerSpec.OpenStdin": "stdin_open",
    "TaskTemplate.ContainerSpec.Privileges": "security_opt",
    "TaskTemplate.ContainerSpec.TTY": "tty",
    "TaskTemplate.LogDriver": "logging",
    "TaskTemplate.RestartPolicy": "restart",
    "Mode": "scale",
    "EndpointSpec.Mode": "endpoint_mode",
    "EndpointSpec.Ports": "ports",
    "Shoal.CompanionOf": "network_mode",
    "Shoal.DeviceRequests": "gpus",
    "Shoal.ImageFrom": "image",
    "Shoal.PublishOn": "ports",
    "Shoal.StickyPaths": "sticky paths",
    "Shoal.Web": "x-shoal.web",
    "Data": "content",
}
"""API paths whose Compose key has a different name. Longer paths must precede their prefixes."""
_DETAILED_KEYS: Mapping[str, str] = {
    "Mode.Replicated.Replicas": "replicas",  # precedes its prefix
    **_COMPOSE_KEYS,
    "TaskTemplate.RestartPolicy": "restart_policy",
    "Shoal.ImageFrom": "x-shoal.image_from",
    "Shoal.StickyPaths": "x-shoal.sticky_paths",
}
"""The keys for a change whose values are shown, where those of `_COMPOSE_KEYS` take other values."""
_RENAMED_FIELDS: Mapping[str, str] = {"MemoryBytes": "memory", "NanoCPUs": "cpus"}
_USER_KEYED_FIELDS = ("Env.", "Labels.", "Options.", "Sysctls.", "Headers.", "Annotations.", "StorageOpt.")
"""What follows these parts of a path is the user's own key."""
_FIELD = re.compile(r"\[[^]]*\]?|(?<=\.)[A-Z]\w*")
_SPEC_PREFIXES = ("TaskTemplate.ContainerSpec.", "TaskTemplate.", "Shoal.Run.", "Shoal.")
"""Spec path prefixes with no Compose counterpart."""
_DURATION = re.compile(
    r"(Shoal|UpdateConfig|RollbackConfig|TaskTemplate\.(RestartPolicy|ContainerSpec))"
    r"(\.(Healthcheck|Readiness|Primary|Run|Autoscale|Schedule))?"
    r"\.\w*(Backoff|Deadline|Delay|Interval|Monitor|Period|After|Timeout|Window)"
)
"""The paths whose numbers are nanoseconds."""
_DIGEST = re.compile(r"\b([0-9a-f]{12})[0-9a-f]{52}\b")


def describe_change(change: FieldChange, commits: tuple[str, str] = ("", "")) -> str:
    """Return a change for people: with its Compose key, the rest of its path, and short digests.

    `commits` are those of the old and the new image, if they were built.
    """
    path = change.path
    if (change.before, change.after) == ("(content)", "(new content)"):
        return f"{path}: different content"
    if " " not in path:
        path = _format_path(path)
    before, after = (_DIGEST.sub(r"\1", value) for value in (change.before, change.after))
    tags = before.partition("@")[0], after.partition("@")[0]
    if path == "image" and tags[0] != tags[1]:
        before, after = tags
    elif before == after:
        before, after = change.before, change.after
    before, after = (_format_value(change.path, value) for value in (before, after))
    old, new = (commit and f" ({commit})" for commit in commits)
    return str(FieldChange(path, before + old, after + new))


def _format_path(path: str) -> str:
    """Return a spec path as keys of the file, such as `healthcheck.start_period`."""
    key, rest = split_path(path, _DETAILED_KEYS)
    ends = (path.find(field) + len(field) for field in _USER_KEYED_FIELDS if field in path)
    own_key = path[min(ends, default=len(path)) :]
    fields = _FIELD.sub(lambda match: _to_key(match[0]), rest.removesuffix(own_key))
    return f"{key}{fields}{own_key if rest.endswith(own_key) else ''}"


def _to_key(field: str) -> str:
    """Turn StopGracePeriod into stop_grace_period. A list's `[key]` is the user's text, and stays."""
    if field.startswith("["):
        return field
    return _RENAMED_FIELDS.get(field) or re.sub(r"(?<=[a-z])(?=[A-Z])", "_", field).lower()


def _format_value(path: str, value: str) -> str:
    """Return a value in the units of the file."""
    if not value.isdecimal() or any(field in path for field in _USER_KEYED_FIELDS):
        return value
    number = int(value)
    if _DURATION.fullmatch(path):
        return format_go_duration(number)
    if path.endswith((".File.Mode", ".TmpfsOptions.Mode")):
        return f"0{number:03o}"
    if path.endswith("NanoCPUs"):
        return format_cpus(number)
    if number and path.endswith(("Bytes", "ShmSize", "MemoryReservation", "MemorySwap")):
        units = (("G", 1 << 30), ("M", 1 << 20), ("K", 1 << 10))
        return next((f"{number // size}{unit}" for unit, size in units if number % size == 0), value)
    return value


def split_path(path: str, keys: Mapping[str, str] = _COMPOSE_KEYS) -> tuple[str, str]:
    """Return the Compose key for a spec path, and the part of the path below that key."""
    for api_path, key in keys.items():
        if path == api_path or path.startswith((f"{api_path}.", f"{api_path}[")):
            return key, path.removeprefix(api_path)
    for prefix in _SPEC_PREFIXES:
        path = path.removeprefix(prefix)
    field = re.split(r"[.\[]", path)[0]
    return _to_key(field), path.removeprefix(field)
