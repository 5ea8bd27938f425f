"""Conversion of a validated service definition to the model, resolving its environment and relative paths."""

from collections.abc import Iterator, Mapping

import msgspec

from stack_specs import mounts, paths, ports
from stack_specs.bind_recursive import BIND_RECURSIVE_FIELDS
from stack_specs.errors import FieldError, KeyPath, format_key_path
from stack_specs.model import (
    BindOptions,
    Build,
    Dependency,
    FileReference,
    HealthCheck,
    Mount,
    Service,
    ServiceNetwork,
    TmpfsOptions,
    Ulimit,
    VolumeOptions,
)
from stack_specs.ports import Port
from stack_specs.syntax import envfile, shell_split
from stack_specs.syntax.fields import Fields, LoadContext, as_pairs, decode_struct, require_str
from stack_specs.syntax.grammar import StackStruct
from stack_specs.syntax.yaml_scalars import Value
from stack_specs.x_shoal import inline_seccomp_profiles


def read_service(name: str, definition: Mapping[str, Value], context: LoadContext) -> Service:
    fields = Fields(definition, ("services", name))
    return decode_struct(
        Service,
        fields,
        name=name,
        build=_read_build(fields),
        command=_read_command(fields, "command"),
        configs=_read_references(fields, "configs", context),
        depends_on=_read_dependencies(fields),
        entrypoint=_read_command(fields, "entrypoint"),
        environment=_read_environment(fields, context),
        expose=fields.get_scalar_strs("expose"),
        extra_hosts=_read_extra_hosts(fields, "extra_hosts"),
        healthcheck=_read_healthcheck(fields.get_child("healthcheck")),
        networks=_read_networks(fields, context),
        ports=tuple(_read_ports(fields, context)),
        secrets=_read_references(fields, "secrets", context),
        ulimits=_read_ulimits(fields),
        volumes=tuple(_read_volumes(fields, context)),
        extras=inline_seccomp_profiles(fields.get_extras(), fields.path, context),
    )


def _read_build(fields: Fields) -> Build:
    """Convert the `build` section, which stacks ignore."""
    build = fields.get_child("build")
    if build is None:
        return Build(context=fields.get_str("build"))
    return decode_struct(Build, build, extra_hosts=_read_extra_hosts(build, "extra_hosts"))


def _read_command(fields: Fields, key: str) -> tuple[str, ...]:
    """Return a command as argv. A string is split using shell rules."""
    if not isinstance(fields.get_raw(key), str):
        return fields.get_strs(key)
    return tuple(fields.parse_with(key, shell_split.split_command))


def _read_dependencies(fields: Fields) -> dict[str, Dependency | None]:
    mapping = fields.get_child("depends_on")
    if mapping is None:
        return dict.fromkeys(fields.get_strs("depends_on"))
    entries = {name: mapping.get_child(name) for name in mapping}
    return {name: decode_struct(Dependency, entry) if entry else None for name, entry in entries.items()}


def _normalize_open_mapping(fields: Fields, struct_type: type[StackStruct], context: LoadContext) -> Fields:
    """Lowercase a mapping's keys and warn about unknown ones.

    Docker matches these keys case-insensitively and silently ignores the rest.
    """
    for name in fields:
        if name.lower() not in struct_type.__struct_fields__ and not name.startswith("x-"):
            context.warnings.append(
                f"{format_key_path(fields.key_path(name))} is ignored: Docker accepts this key in stack "
                "files, but it has no effect"
            )
    return Fields({name.lower(): fields.get_raw(name) for name in fields}, fields.path)


# -- secrets, configs and variables --------------------------------------------------------------------------
def _read_references(fields: Fields, key: str, context: LoadContext) -> tuple[FileReference, ...]:
    """Convert a service's secret or config references."""
    return tuple(_read_reference(item, path, context) for path, item in fields.iter_items(key))


def _read_reference(item: Value, path: KeyPath, context: LoadContext) -> FileReference:
    """Convert a reference in short or long syntax."""
    if not isinstance(item, dict):
        return FileReference(source=require_str(item, path))
    return decode_struct(FileReference, _normalize_open_mapping(Fields(item, path), FileReference, context))


def _read_environment(fields: Fields, context: LoadContext) -> dict[str, str | None]:
    """Merge `env_file` and `environment`. Empty variables inherit from the client's environment, if set
    there.
    """
    from_files: dict[str, str | None] = {}
    for index, file in enumerate(fields.get_strs("env_file")):
        from_files |= _read_env_file(file, (*fields.path, "env_file", index), context)
    variables = from_files | fields.get_pairs("environment")
    # Non-empty `environment` values take precedence over env files and the client's environment.
    return {name: value or context.env.get(name, value) for name, value in variables.items()}


def _read_env_file(file: str, path: KeyPath, context: LoadContext) -> dict[str, str]:
    location = paths.resolve_path(file, context.working_dir)
    try:
        source = context.read(location)
        context.budget.charge_env_file(source)
        variables = envfile.parse_env_file(source, context.env)
    except OSError as error:
        raise FieldError(
            path, f"cannot read {location}: {error.strerror or error}", paths.suggest_read_fix(file, error)
        ) from error
    except ValueError as error:
        raise FieldError(path, f"{location}: {error}") from error
    if names := envfile.find_quoted_or_commented(variables):
        context.warnings.append(
            f"{location}: the values of {', '.join(names)} include quotes or comments, which are used "
            "literally, as Docker does. Remove them"
        )
    return dict(variables)


def _read_extra_hosts(fields: Fields, key: str) -> tuple[str, ...]:
    """Return host:address entries, sorted if given as a mapping.

    As in Docker, entries without an address are dropped.
    """
    raw = fields.get_raw(key)
    if isinstance(raw, dict):
        addresses = as_pairs(raw, fields.key_path(key)).items()
        return tuple(sorted(f"{host}:{address}" for host, address in addresses if address is not None))
    hosts = []
    for item in fields.get_strs(key):
        # Prefer `=` as the separator, because IPv6 addresses contain colons.
        host, separator, address = item.partition("=" if "=" in item else ":")
        if separator:
            hosts.append(f"{host}:{_strip_brackets(address)}")
    return tuple(hosts)


def _strip_brackets(address: str) -> str:
    """Strip the brackets from an IPv6 address."""
    if address.startswith("[") and address.endswith("]"):
        return address[1:-1]
    return address


def _read_healthcheck(fields: Fields | None) -> HealthCheck | None:
    """Convert the health check. A string `test` runs in a shell."""
    if fields is None:
        return None
    test = fields.get_strs("test")
    if isinstance(fields.get_raw("test"), str):
        test = ("CMD-SHELL", *test)
    return decode_struct(HealthCheck, fields, test=test)


# -- networks and ports --------------------------------------------------------------------------------------
def _read_networks(fields: Fields, context: LoadContext) -> dict[str, ServiceNetwork | None]:
    """Return a service's network attachments by key."""
    networks = fields.get_child("networks")
    if networks is None:
        return dict.fromkeys(fields.get_strs("networks"))
    return {name: _read_network(networks.get_child(name), context) for name in networks}


def _read_network(fields: Fields | None, context: LoadContext) -> ServiceNetwork | None:
    if fields is None:
        return None
    if fields.get_str("ipv6_address"):
        context.warnings.append(
            f"{format_key_path(fields.key_path('ipv6_address'))} is ignored: each task of a service is "
            "assigned a separate address"
        )
    return decode_struct(ServiceNetwork, fields)


def _read_ports(fields: Fields, context: LoadContext) -> Iterator[Port]:
    for path, item in fields.iter_items("ports"):
        if isinstance(item, dict):
            yield _read_long_port(Fields(item, path))
        elif isinstance(item, int | str):
            parsed = ports.parse_port_spec(str(item))
            context.warnings.extend(parsed.warnings)
            yield from parsed.ports
        else:
            raise FieldError(path, f"invalid port {item}", "use an integer or a string such as 8080:80")


def _read_long_port(fields: Fields) -> Port:
    for key in ("target", "published"):
        # Ports are uint32 in the API.
        if fields.get_uint(key) >= 2**32:
            raise fields.make_error(key, f"invalid port {fields.get_uint(key)}")
    return decode_struct(Port, fields)


# -- limits and mounts ---------------------------------------------------------------------------------------
def _read_ulimits(fields: Fields) -> dict[str, Ulimit]:
    limits = fields.get_child("ulimits")
    if limits is None:
        return {}
    return {name: _read_ulimit(limits, name) for name in limits}


def _read_ulimit(limits: Fields, name: str) -> Ulimit:
    """Convert a single value or a soft/hard pair."""
    pair = limits.get_child(name)
    if pair is None:
        raw = [limits.get_raw(name)]
    else:
        raw = [pair.get_raw("soft"), pair.get_raw("hard")]
    # bool is a subclass of int.
    numbers = [number for number in raw if isinstance(number, int) and not isinstance(number, bool)]
    if len(numbers) != len(raw):
        raise limits.make_error(name, "must be an integer, or a mapping with integer soft and hard limits")
    if pair is None:
        return Ulimit(single=numbers[0])
    soft, hard = numbers
    return Ulimit(soft=soft, hard=hard)


def _read_volumes(fields: Fields, context: LoadContext) -> Iterator[Mount]:
    """Yield the mounts, with bind sources made absolute."""
    for path, item in fields.iter_items("volumes"):
        if isinstance(item, dict):
            mount = _read_long_volume(Fields(item, path), context)
        else:
            mount = _read_short_volume(item, path, context)
        if mount.type == "bind":
            mount = _resolve_bind_source(mount, path, context)
        yield mount


def _read_short_volume(item: Value, path: KeyPath, context: LoadContext) -> Mount:
    try:
        mount, ignored = mounts.parse_short_mount(require_str(item, path))
    except ValueError as error:
        raise FieldError(path, str(error), "use source:target or source:target:ro") from error
    for option in ignored:
        context.warnings.append(
            f"{format_key_path(path)}: option {option!r} is ignored: Docker accepts it in stack files, but "
            "it has no effect"
        )
    return mount


def _read_long_volume(fields: Fields, context: LoadContext) -> Mount:
    options: dict[str, Fields] = {}
    for key, struct_type in (("bind", BindOptions), ("volume", VolumeOptions), ("tmpfs", TmpfsOptions)):
        child = fields.get_child(key)
        if child is not None:
            options[key] = _normalize_open_mapping(child, struct_type, context)
    return decode_struct(
        Mount,
        fields,
        bind=_read_bind_options(options["bind"]) if "bind" in options else None,
        volume=decode_struct(VolumeOptions, options["volume"]) if "volume" in options else None,
        tmpfs=decode_struct(TmpfsOptions, options["tmpfs"]) if "tmpfs" in options else None,
    )


def _read_bind_options(fields: Fields) -> BindOptions:
    recursive = fields.get_str("recursive")
    if recursive and recursive not in BIND_RECURSIVE_FIELDS:
        raise fields.make_error(
            "recursive", f"invalid value {recursive!r}: expected one of {', '.join(BIND_RECURSIVE_FIELDS)}"
        )
    return decode_struct(BindOptions, fields)


def _resolve_bind_source(mount: Mount, path: KeyPath, context: LoadContext) -> Mount:
    """Expand `~` in a bind mount's source and make it absolute."""
    if not mount.source:
        raise FieldError(path, "bind mount requires a source", "add `source:`")
    source = mount.source
    if source.startswith((".\\", "..\\")):
        context.warnings.append(
            f"{format_key_path(path)}: {source!r} is treated as a single file name. Use / instead of \\ as "
            "the path separator"
        )
    if source.startswith("~"):
        if "HOME" in context.env:
            source = source.replace("~", context.env["HOME"], 1)
        else:
            context.warnings.append("cannot expand '~', because the environment lacks HOME")
    if not paths.is_absolute(source):
        source = paths.resolve_path(source, context.working_dir)
    return msgspec.structs.replace(mount, source=source)
