"""Parsers for --mount, --network, --secret and --config.

Each parser converts the short syntax (`--secret key`) or the long syntax (`--secret
source=key,target=server.key,mode=0400`) to an API object. Error messages match the Docker CLI. Mount options
are dispatched through `_MOUNT_SETTERS`.
"""

import os
from collections.abc import Callable, Mapping
from typing import Any

from shoal.client.flags import values
from shoal.client.flags.parser import FlagType
from shoal.client.util.cwd import get_working_directory
from stack_specs.bind_recursive import BIND_RECURSIVE_FIELDS

ApiObject = dict[str, Any]


# -- mounts --------------------------------------------------------------------------------------------------
def parse_mount_flag(text: str) -> ApiObject:
    """Parse type=bind|volume|tmpfs|image|cluster,source=...,target=...,...

    Boolean options can omit the value: `readonly` means readonly=true.
    """
    body: ApiObject = {"Type": "volume"}
    for field in _split_nonempty(text):
        name, equals, value = field.partition("=")
        # Keys are case-insensitive, as in the Docker CLI.
        key = name.lower()
        if not equals:
            if key not in {"readonly", "ro", "volume-nocopy", "bind-nonrecursive", "bind-create-src"}:
                raise ValueError(f"invalid field '{field}' must be a key=value pair")
            value = "true"
        setter = _MOUNT_SETTERS.get(key)
        if setter is None:
            raise ValueError(f"unknown option '{name}' in '{field}'")
        setter(body, key, value)
    return _validate_mount(body)


def _validate_mount(body: ApiObject) -> ApiObject:
    """Reject options for a different mount type and combinations that the kernel does not support."""
    kind = body["Type"]
    if not kind:
        raise ValueError("type is required")
    if not body.get("Target"):
        raise ValueError("target is required")
    for api_field, name in (
        ("VolumeOptions", "volume"),
        ("BindOptions", "bind"),
        ("TmpfsOptions", "tmpfs"),
        ("ImageOptions", "image"),
    ):
        is_compatible = kind == name or (api_field == "VolumeOptions" and kind == "cluster")
        if api_field in body and not is_compatible:
            raise ValueError(f"cannot mix '{name}-*' options with mount type '{kind}'")

    # Submounts only stay read-only if no new mounts propagate from the host, which requires
    # bind-propagation=rprivate.
    bind = body.get("BindOptions", {})
    if bind.get("ReadOnlyForceRecursive"):
        missing = ""
        if not body.get("ReadOnly"):
            missing = "'readonly'"
        elif bind.get("Propagation") != "rprivate":
            missing = "'bind-propagation=rprivate'"
        if missing:
            raise ValueError(
                f"option 'bind-recursive=readonly' requires {missing} to be specified in conjunction"
            )
    return body


def _set_source(body: ApiObject, _: str, value: str) -> None:
    """Set the mount source, resolving ./ and ../ paths against the client's working directory."""
    if value in (".", "..") or value.startswith(("./", "../")):
        value = os.path.normpath(f"{get_working_directory(os.environ)}/{value}")
    body["Source"] = value


def _string_setter(api_field: str, *, lower: bool = False) -> Callable[[ApiObject, str, str], None]:
    """Return a setter for a top-level string field."""

    def setter(body: ApiObject, _: str, value: str) -> None:
        body[api_field] = value.lower() if lower else value

    return setter


def _bool_setter(*path: str) -> Callable[[ApiObject, str, str], None]:
    """Return a setter for the boolean field at `path`."""

    def setter(body: ApiObject, key: str, value: str) -> None:
        try:
            _ensure_path(body, path[:-1])[path[-1]] = values.parse_bool(value)
        except ValueError:
            raise ValueError(f"invalid value for {key}: {value}") from None

    return setter


def _nested_string_setter(*path: str, lower: bool = False) -> Callable[[ApiObject, str, str], None]:
    """Return a setter for the string field at `path`."""

    def setter(body: ApiObject, _: str, value: str) -> None:
        _ensure_path(body, path[:-1])[path[-1]] = value.lower() if lower else value

    return setter


def _map_entry_setter(*path: str) -> Callable[[ApiObject, str, str], None]:
    """Return a setter that adds KEY=VALUE to the map at `path`."""

    def setter(body: ApiObject, _: str, value: str) -> None:
        name, _, content = value.partition("=")
        if name:
            _ensure_path(body, path)[name] = content

    return setter


def _set_bind_recursive(body: ApiObject, key: str, value: str) -> None:
    """Apply bind-recursive, which controls submounts.

    Each value except the default maps to a separate boolean API field.
    """
    options = _ensure_path(body, ("BindOptions",))
    if value not in BIND_RECURSIVE_FIELDS:
        raise ValueError(
            f'invalid value for {key}: {value} (must be "enabled", "disabled", "writable", or "readonly")'
        )
    if api_field := BIND_RECURSIVE_FIELDS[value]:
        options[api_field] = True


def _set_tmpfs_size(body: ApiObject, key: str, value: str) -> None:
    try:
        _ensure_path(body, ("TmpfsOptions",))["SizeBytes"] = values.parse_size(value)
    except ValueError:
        raise ValueError(f"invalid value for {key}: {value}") from None


def _set_tmpfs_mode(body: ApiObject, key: str, value: str) -> None:
    """Set the tmpfs mode from an octal string."""
    try:
        _ensure_path(body, ("TmpfsOptions",))["Mode"] = int(value, 8)
    except ValueError:
        raise ValueError(f"invalid value for {key}: {value}") from None


def _ensure_path(body: ApiObject, path: tuple[str, ...]) -> ApiObject:
    """Return the nested object at `path`, creating missing levels."""
    for api_field in path:
        body = body.setdefault(api_field, {})
    return body


_MOUNT_SETTERS: Mapping[str, Callable[[ApiObject, str, str], None]] = {
    "type": _string_setter("Type", lower=True),
    **dict.fromkeys(("source", "src"), _set_source),
    **dict.fromkeys(("target", "dst", "destination"), _string_setter("Target")),
    **dict.fromkeys(("readonly", "ro"), _bool_setter("ReadOnly")),
    "consistency": _string_setter("Consistency", lower=True),
    "bind-propagation": _nested_string_setter("BindOptions", "Propagation", lower=True),
    "bind-nonrecursive": _bool_setter("BindOptions", "NonRecursive"),
    "bind-recursive": _set_bind_recursive,
    "bind-create-src": _bool_setter("BindOptions", "CreateMountpoint"),
    "volume-nocopy": _bool_setter("VolumeOptions", "NoCopy"),
    "volume-subpath": _nested_string_setter("VolumeOptions", "Subpath"),
    "volume-label": _map_entry_setter("VolumeOptions", "Labels"),
    "volume-driver": _nested_string_setter("VolumeOptions", "DriverConfig", "Name"),
    "volume-opt": _map_entry_setter("VolumeOptions", "DriverConfig", "Options"),
    "image-subpath": _nested_string_setter("ImageOptions", "Subpath"),
    "tmpfs-size": _set_tmpfs_size,
    "tmpfs-mode": _set_tmpfs_mode,
}


# -- networks, secrets and configs ---------------------------------------------------------------------------
def parse_network_flag(text: str) -> ApiObject:
    """Parse NAME or name=NAME,alias=...,driver-opt=KEY=VALUE."""
    if "=" not in text:
        return {"Target": text}
    body: ApiObject = {}
    for field in _split_nonempty(text):
        key, equals, value = (part.strip() for part in field.partition("="))
        key = key.lower()
        if not equals:
            raise ValueError(f"invalid field {field}")
        if key == "name":
            body["Target"] = value
        elif key == "alias":
            body.setdefault("Aliases", []).append(value)
        elif key == "driver-opt":
            name, separator, content = value.partition("=")
            if not separator:
                raise ValueError("invalid key value pair format in driver options")
            # The Docker CLI also lowercases both key and value.
            body.setdefault("DriverOpts", {})[name.lower().strip()] = content.lower().strip()
        else:
            raise ValueError(f"invalid field key {key}")
    if not body.get("Target"):
        raise ValueError("network name/id is not specified")
    return body


def parse_secret_flag(text: str) -> ApiObject:
    """Parse NAME or source=NAME,target=FILE,uid=...,gid=...,mode=0444.

    A relative target is placed under /run/secrets.
    """
    return _parse_reference(text, "secret", "SecretName")


def parse_config_flag(text: str) -> ApiObject:
    """Parse NAME or source=NAME,target=FILE,uid=...,gid=...,mode=0444.

    A relative target is placed under /.
    """
    return _parse_reference(text, "config", "ConfigName")


def _parse_reference(text: str, kind: str, api_field: str) -> ApiObject:
    """Parse a secret or config reference. `create_spec.build_file_references` fills in the ID later."""
    parts = _split_nonempty(text)
    file: ApiObject = {"Name": "", "UID": "0", "GID": "0", "Mode": 0o444}
    # Short syntax: --secret key.
    if len(parts) == 1 and "=" not in parts[0]:
        return {"File": {**file, "Name": parts[0]}, api_field: parts[0]}
    source = ""
    for field in parts:
        key, equals, value = field.partition("=")
        if not equals:
            raise ValueError(f"invalid field '{field}' must be a key=value pair")
        match key.lower():
            case "source" | "src":
                source = value
            case "target":
                file["Name"] = value
            case "uid":
                file["UID"] = value
            case "gid":
                file["GID"] = value
            case "mode":
                file["Mode"] = _parse_file_mode(value)
            case _:
                raise ValueError(f"invalid field in {kind} request: {key}")
    if not source:
        raise ValueError("source is required")
    # The target defaults to the source name.
    return {"File": {**file, "Name": file["Name"] or source}, api_field: source}


def _parse_file_mode(text: str) -> int:
    """Parse a file mode. A leading 0 means octal, as in 0444."""
    try:
        return values.parse_uint(text)
    except ValueError:
        raise ValueError(f"invalid mode specified: {text}") from None


def _split_nonempty(text: str) -> list[str]:
    """Split comma-separated fields. Raises ValueError if `text` is empty."""
    parts = values.split_fields(text)
    if not parts:
        raise ValueError("value is empty")
    return parts


MOUNT = FlagType("mount", parse_mount_flag, repeatable=True)
NETWORK = FlagType("network", parse_network_flag, repeatable=True)
SECRET = FlagType("secret", parse_secret_flag, repeatable=True)
CONFIG = FlagType("config", parse_config_flag, repeatable=True)
