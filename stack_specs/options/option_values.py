"""Value parsers for Shoal's service options. `service_options` maps each option to its parser. No I/O.

Stack file values first go through `stringify_scalars`, so that one parser serves flags, labels and stack
files. Parsers raise ValueError with a message that shows the expected syntax.
"""

import csv
import json
import re
from collections.abc import Callable, Iterator, Mapping
from io import StringIO
from itertools import chain
from typing import Any

from shoal_common.text import units

_BOOLEANS = {"1": True, "t": True, "true": True, "0": False, "f": False, "false": False}
_CDI = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]*/[A-Za-z0-9][A-Za-z0-9_.-]*=.+")
_MAX_INT64 = 2**63 - 1


def stringify_scalars(value: Any) -> Any:
    """Recursively convert YAML numbers, booleans and nulls to strings.

    {"a": True, "b": [1.50, None]}      {"a": "true", "b": ["1.5", ""]}
    """
    if isinstance(value, Mapping):
        return {str(name): stringify_scalars(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [stringify_scalars(entry) for entry in value]
    if value is None:
        return ""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float):
        # 15 significant digits survive a float round trip, so 0.1 stays 0.1.
        return f"{value:.15g}"
    return str(value)


# -- scalars -------------------------------------------------------------------------------------------------
def parse_string(raw: Any) -> str:
    """Return a string unchanged. Rejects lists and mappings."""
    if not isinstance(raw, str):
        raise ValueError("expected a single value, not a list or mapping")
    return raw


def _normalize(raw: Any) -> str:
    """Strip and lowercase a string."""
    return parse_string(raw).strip().lower()


def parse_bool(raw: Any) -> bool:
    """Parse true, false, t, f, 1 or 0, ignoring case."""
    try:
        return _BOOLEANS[_normalize(raw)]
    except KeyError:
        raise ValueError(f"expected true or false, got {raw!r}") from None


def parse_int(raw: Any) -> int:
    """Parse a signed 64-bit integer. The manager validates which options may be negative."""
    number = parse_string(raw).strip()
    if not (number.isascii() and number.removeprefix("-").isdigit()):
        raise ValueError(f"expected an integer, got {raw!r}")
    if abs(int(number)) > _MAX_INT64:
        raise ValueError("value is out of range for a 64-bit integer")
    return int(number)


def parse_count(raw: Any) -> int:
    """Parse a non-negative integer. Also accepts `true` (1) and `false` (0), which some users write."""
    if _normalize(raw) in ("true", "false"):
        return int(parse_bool(raw))
    number = parse_int(raw)
    if number < 0:
        raise ValueError(f"must not be negative, got {raw!r}")
    return number


def parse_size(raw: Any) -> int:
    """Parse a size such as 64m into bytes."""
    try:
        return int(units.parse_size(parse_string(raw).strip()))
    except ValueError:
        raise ValueError(f"invalid size {raw!r}: expected a value such as 64m or 1g") from None


def parse_swap(raw: Any) -> int:
    """Parse a size, or -1 for unlimited."""
    if raw == "-1":
        return -1
    return parse_size(raw)


def parse_swappiness(raw: Any) -> int | None:
    """Parse a percentage. Returns None for -1, which selects the host's default."""
    percentage = parse_int(raw)
    return None if percentage == -1 else percentage


def parse_duration(raw: Any) -> int:
    """Parse a duration into nanoseconds."""
    return units.parse_non_negative_duration(parse_string(raw).strip())


def parse_duration_or_off(raw: Any) -> int:
    """Parse a duration into nanoseconds, or `off` as 0."""
    if _normalize(raw) in ("off", "none", "false"):
        return 0
    return parse_duration(raw)


def parse_text_or_off(raw: Any) -> str:
    """Return a string, restoring an `off` that YAML parsed as false."""
    return "off" if _normalize(raw) == "false" else parse_string(raw)


# -- collections ---------------------------------------------------------------------------------------------
def parse_list(raw: Any) -> list[str]:
    """Parse a list, or a string separated by commas or newlines, with CSV quoting.

    a,b         ["a", "b"]
    "a,b",c     ["a,b", "c"]
    """
    if isinstance(raw, Mapping):
        raise ValueError("expected a list or a comma-separated string")
    if isinstance(raw, list):
        return [parse_string(entry) for entry in raw if entry]
    try:
        # The csv module requires newline="" to preserve newlines inside quotes.
        rows = list(csv.reader(StringIO(raw, newline=""), skipinitialspace=True))
    except csv.Error as error:
        raise ValueError(f"invalid comma-separated list: {error}") from error
    fields = map(str.strip, chain.from_iterable(rows))
    return [field for field in fields if field]


def _split_entries(raw: Any, separator: str) -> Iterator[tuple[str, str]]:
    """Yield each entry split at its first separator."""
    for entry in parse_list(raw):
        name, _, value = entry.partition(separator)
        yield name, value


def parse_pairs(raw: Any) -> dict[str, str]:
    """Parse a mapping or a list of KEY=VALUE entries."""
    if isinstance(raw, Mapping):
        return {name: parse_string(value) for name, value in raw.items()}
    return dict(_split_entries(raw, "="))


def parse_port_addresses(raw: Any) -> dict[str, str]:
    """Parse the host address of each published port, from a mapping or a list. The protocol defaults to TCP.

    8080=10.0.0.1,53/udp=10.0.0.2
    """
    if not isinstance(raw, Mapping):
        for entry in parse_list(raw):
            if "=" not in entry:
                raise ValueError(f"invalid entry {entry!r}: expected PORT=ADDRESS, such as 8080/tcp=10.0.0.1")
    by_port = {}
    for port, address in parse_pairs(raw).items():
        full_port = port if "/" in port else f"{port}/tcp"
        by_port[full_port] = address
    return by_port


def parse_dependencies(raw: Any) -> list[dict[str, str]]:
    """Parse service dependencies and their conditions.

    db:service_healthy,cache                flag or label
    [db, cache]                             stack file list
    {db: {condition: service_healthy}}      stack file mapping, or JSON in a label
    """
    syntax_error = ValueError(
        f"invalid dependencies {raw!r}: expected a list such as db:service_healthy,cache"
    )
    if isinstance(raw, str) and raw.lstrip().startswith(("{", "[")):
        try:
            raw = json.loads(raw)
        except ValueError, RecursionError:
            # Deeply nested JSON raises RecursionError.
            raise syntax_error from None
    if isinstance(raw, list) and not all(isinstance(entry, str) for entry in raw):
        raise syntax_error

    conditions: Iterator[tuple[str, Any]]
    if isinstance(raw, Mapping):
        conditions = map(_extract_condition, raw.items())
    else:
        conditions = _split_entries(raw, ":")
    dependencies = []
    for service, condition in conditions:
        if not service.strip() or not isinstance(condition, str):
            raise syntax_error
        dependency = {"Service": service.strip()}
        if condition:
            dependency["Condition"] = condition.strip()
        dependencies.append(dependency)
    return dependencies


def _extract_condition(dependency: tuple[str, Any]) -> tuple[str, Any]:
    """Return (service, condition), unwrapping the `{condition: ...}` long syntax."""
    service, condition = dependency
    if isinstance(condition, Mapping):
        return service, condition.get("condition", "")
    return service, condition or ""


def make_device_limits_parser(
    api_field: str, parse_limit: Callable[[Any], int]
) -> Callable[[Any], list[dict[str, Any]]]:
    """Return a parser for per-device limits.

    /dev/sda:1mb,/dev/sdb:2mb           flag or label
    [{path: /dev/sda, rate: 1mb}]       stack file, as in Compose
    """

    def to_entry(device: Any) -> Any:
        if isinstance(device, Mapping):
            return ":".join(device.values())
        return device

    def parse_limits(raw: Any) -> list[dict[str, Any]]:
        if isinstance(raw, list):
            raw = ",".join(map(to_entry, raw))
        limits = [entry.rpartition(":") for entry in parse_list(raw)]
        without_device = [number for path, _, number in limits if not path.startswith("/dev/")]
        # An entry such as `sda:` also lacks a number, so `parse_limit` rejects it.
        if without_device and without_device[0]:
            raise ValueError(
                f"missing device path for {without_device[0]!r}: expected a value such as /dev/sda:1000"
            )
        return [{"Path": path, api_field: parse_limit(number)} for path, _, number in limits]

    return parse_limits


# -- devices -------------------------------------------------------------------------------------------------
def parse_device_mapping(raw: str) -> dict[str, str]:
    """Parse a device mapping in `docker run --device` syntax.

    /dev/ttyUSB0
    /dev/sda:/dev/xvda:r        host path, container path and permissions
    /dev/snd:rw
    """
    host_path, _, rest = raw.partition(":")
    container_path, _, permissions = rest.partition(":")
    # Without a leading slash, the second field is the permissions, as in `/dev/sda:r`.
    if container_path and not container_path.startswith("/"):
        container_path, permissions = "", container_path
    if not host_path.startswith("/"):
        raise ValueError("host device path must be absolute")
    return {
        "PathOnHost": host_path,
        "PathInContainer": container_path or host_path,
        "CgroupPermissions": permissions or "rwm",
    }


def parse_host_device(raw: str) -> dict[str, Any]:
    """Parse a device mapping, or a CDI name (VENDOR/CLASS=NAME) into a device request."""
    if _CDI.fullmatch(raw):
        return {"Driver": "cdi", "DeviceIDs": [raw]}
    return dict(parse_device_mapping(raw))


def parse_host_devices(raw: Any) -> list[dict[str, Any]]:
    return [parse_host_device(entry.strip()) for entry in parse_list(raw)]


def format_host_device(device: Mapping[str, Any]) -> str:
    """Format a device in the shortest syntax that `parse_host_device` accepts."""
    if "DeviceIDs" in device:
        return str(device["DeviceIDs"][0])
    host_path, container_path = device.get("PathOnHost", ""), device.get("PathInContainer", "")
    permissions = device.get("CgroupPermissions", "")
    fields = [host_path]
    if container_path != host_path:
        fields.append(container_path)
    if permissions != "rwm":
        fields.append(permissions)
    return ":".join(fields)


# -- GPUs ----------------------------------------------------------------------------------------------------
_GPU_FIELDS = ("count", "device", "driver", "capabilities", "options")


def parse_gpus(raw: Any) -> list[dict[str, Any]]:
    """Parse a GPU request in `docker run --gpus` syntax.

        all
        2                           any two GPUs
        device=0,1                  specific GPUs
        count=2,driver=nvidia

    Unlike in Docker, list values need no quotes: a field extends to the start of the next one.
    """
    if parse_string(raw).strip() in ("", "0"):
        return []
    fields: dict[str, list[str]] = {}
    field = ""
    # The Docker CLI also parses this flag as CSV.
    for part in next(csv.reader([raw], skipinitialspace=True), []):
        name, equals, value = part.partition("=")
        # `options` holds NAME=VALUE pairs, so an unknown name continues that field.
        if equals and field == "options" and name not in _GPU_FIELDS:
            fields[field].append(part)
            continue
        if equals:
            field = name.strip()
        else:
            field, value = field or "count", part
        if field not in _GPU_FIELDS:
            raise ValueError(f"unexpected key {field!r}: expected all, a number, or device=ID")
        separators = "[,; ]+" if field == "device" else ","
        fields.setdefault(field, []).extend(re.split(separators, value.strip()))
    return [_build_gpu_request(fields)]


def _build_gpu_request(fields: Mapping[str, list[str]]) -> dict[str, Any]:
    request: dict[str, Any] = {}
    if "count" in fields:
        request["Count"] = _parse_gpu_count(fields["count"][-1].lower())
    ids = [device_id for device_id in fields.get("device", ()) if device_id]
    if ids:
        request["DeviceIDs"] = ids
    if "driver" in fields:
        request["Driver"] = fields["driver"][-1]
    if "options" in fields:
        request["Options"] = options = {}
        for option in fields["options"]:
            name, _, value = option.partition("=")
            options[name] = value
    # As in Docker, default to one GPU.
    if "Count" not in request and "DeviceIDs" not in request:
        request["Count"] = 1
    capabilities = [*fields.get("capabilities", ()), "gpu"]
    request["Capabilities"] = [list(dict.fromkeys(capabilities))]
    return request


def _parse_gpu_count(number: str) -> int:
    """Parse a GPU count. Returns -1 for `all`."""
    if number == "all":
        return -1
    if not (number.isascii() and number.isdigit()):
        raise ValueError(f"invalid GPU count {number!r}: expected all, a number, or device=ID")
    return parse_int(number)


def format_gpus(request: Mapping[str, Any]) -> str:
    """Format a GPU request in the shortest syntax that `parse_gpus` accepts."""
    number = request.get("Count", 0)
    count = {0: "", -1: "all"}.get(number, str(number))
    capabilities = chain.from_iterable(request.get("Capabilities") or ())
    fields = {
        "device": ",".join(request.get("DeviceIDs") or ()),
        "count": count,
        "driver": request.get("Driver", ""),
        "capabilities": ",".join(name for name in capabilities if name != "gpu"),
        "options": _join_pairs(request.get("Options") or {}),
    }
    set_fields = {name: value for name, value in fields.items() if value}
    if set_fields.keys() == {"count"}:
        return count
    return _join_pairs(set_fields)


def _join_pairs(fields: Mapping[str, str]) -> str:
    """Format fields like count=2,driver=nvidia."""
    return ",".join(f"{name}={value}" for name, value in fields.items())
