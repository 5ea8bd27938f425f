"""Rendering of a stack as a single YAML file, for `stack config`.

The output is a valid stack file that deploys identically from any directory: dollar signs are escaped after
interpolation, `env_file` is inlined into `environment`, and the version is raised to support every key.
"""

from collections.abc import Mapping
from typing import cast

import msgspec
import yaml

from shoal_common.text.escape import escape_control_chars
from shoal_common.text.units import Bytes, Duration
from stack_specs.errors import FieldError
from stack_specs.model import STACK_SCHEMA, External, Mount, Service, Stack, Ulimit, Volume
from stack_specs.ports import Port
from stack_specs.syntax import grammar, schema
from stack_specs.syntax.grammar import StackStruct
from stack_specs.syntax.yaml_scalars import Timestamp, Value, resolve_scalar

# Prevents PyYAML from wrapping long strings.
_UNLIMITED_WIDTH = 2**31 - 1


class RawTemplate(str):
    """A string whose dollar signs are variable references and must not be escaped."""


def render_stack(stack: Stack, *, interpolate_variables: bool = True) -> str:
    """Render a stack as YAML. `interpolate_variables` must match the value passed to `load`.

    Schema keys follow the model's field order. Other mappings are sorted by key.
    """
    services = sorted(stack.services, key=lambda service: service.name)
    tree: dict[str, object] = {
        "version": stack.version,
        "services": {service.name: _to_yaml_value(service) for service in services},
    }
    for section in ("networks", "volumes", "secrets", "configs"):
        objects: Mapping[str, object] = getattr(stack, section)
        if objects:
            tree[section] = _to_yaml_value(objects)
    for key, value in sorted(stack.extras.items()):
        tree[key] = _to_yaml_value(value)
    # Ports and mounts are rendered in long syntax, which early versions do not support.
    tree["version"] = _find_min_version(cast("dict[str, Value]", tree), stack.version)
    if interpolate_variables:
        tree = {key: _escape_dollars(value) for key, value in tree.items()}
    return dump_yaml(tree)


def dump_yaml(tree: object) -> str:
    """Serialize a value as block-style YAML."""
    text = yaml.dump(
        tree,
        Dumper=_Dumper,
        sort_keys=False,
        default_flow_style=False,
        allow_unicode=True,
        width=_UNLIMITED_WIDTH,
    )
    # LibYAML leaves invisible characters such as U+202E as they are. They are all in double quotes.
    return escape_control_chars(text, keep="\n")


def format_inline_yaml(value: Value, *, in_brackets: bool = False) -> str:
    """Format a value as a one-line YAML fragment, without escaping variables.

    Set `in_brackets` inside a flow collection, where more strings need quoting.
    """
    if not in_brackets and isinstance(value, str) and "\n" not in value:
        # PyYAML ends a scalar document with "...".
        return (
            yaml.dump(value, Dumper=_Dumper, allow_unicode=True, width=_UNLIMITED_WIDTH)
            .removesuffix("...\n")
            .strip()
        )
    # Dump as a flow sequence item to get flow-style quoting, then strip the brackets.
    return yaml.dump(
        [value],
        Dumper=_Dumper,
        default_flow_style=True,
        allow_unicode=True,
        width=_UNLIMITED_WIDTH,
        sort_keys=False,
    ).strip()[1:-1]


# -- YAML output ---------------------------------------------------------------------------------------------
def _find_min_version(tree: dict[str, Value], declared_version: str) -> str:
    """Return the lowest version, starting at the declared one, whose schema accepts the tree."""
    for minor in range(int(declared_version.partition(".")[2]), grammar.LATEST_MINOR):
        try:
            schema.validate(tree, STACK_SCHEMA, minor_version=minor)
        except FieldError:
            continue
        return f"3.{minor}"
    return f"3.{grammar.LATEST_MINOR}"


def _escape_dollars(value: object) -> object:
    """Recursively escape `$` as `$$`, except in `RawTemplate` strings."""
    match value:
        case RawTemplate():
            return str(value)
        case str():
            return value.replace("$", "$$")
        case list():
            return [_escape_dollars(item) for item in value]
        case dict():
            return {name: _escape_dollars(item) for name, item in value.items()}
        case _:
            return value


class _Dumper(yaml.CSafeDumper):
    """Quotes strings that would be parsed as another type, and uses block style for multiline strings."""


def _represent_str(dumper: yaml.CSafeDumper, text: str) -> yaml.ScalarNode:
    has_control_chars = escape_control_chars(text, keep="\n") != text  # double quotes escape them
    style = "|" if "\n" in text else None
    if has_control_chars or not isinstance(resolve_scalar(text), str):
        style = '"'
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style=style)


_Dumper.add_representer(str, _represent_str)


# -- model to YAML values ------------------------------------------------------------------------------------
def _to_yaml_value(value: object) -> object:
    """Convert a model value to its stack file representation."""
    match value:
        case Ulimit(single=single, soft=soft, hard=hard):
            return {"soft": soft, "hard": hard} if soft or hard else single
        case Port(address=address) if address:
            protocol = f"/{value.protocol}" if value.protocol != "tcp" else ""
            # The long syntax has no key for the address.
            return f"{address}:{value.published}:{value.target}{protocol}"
        case External(name=name, external=external):
            return {"name": name} if name else external
        case Duration():
            return str(value)
        case Bytes():
            return f"{int(value)}"
        case Timestamp():
            return value.rfc3339
        case Service(depends_on=dependencies) if dependencies and not any(dependencies.values()):
            return _struct_to_dict(value) | {"depends_on": list(dependencies)}  # Docker accepts only a list
        case StackStruct():
            return _struct_to_dict(value)
        case Mapping():
            return {name: _to_yaml_value(value[name]) for name in sorted(value)}
        case list() | tuple():
            return [_to_yaml_value(item) for item in value]
        case _:
            return value


def _struct_to_dict(struct: msgspec.Struct) -> dict[str, object]:
    """Convert a struct to a dict, omitting unset fields."""
    # Defaults belong to the trailing fields, so align the two from the end.
    defaults = dict(
        zip(reversed(struct.__struct_fields__), reversed(struct.__struct_defaults__), strict=False)
    )
    tree: dict[str, object] = {}
    for name in struct.__struct_fields__:
        value = getattr(struct, name)
        if value is None or name in _OMITTED_FIELDS.get(type(struct), ("extras",)):
            continue
        rendered = _to_yaml_value(value)
        is_required = name not in defaults or name == _ALWAYS_EMITTED_FIELDS.get(type(struct))
        # Zero is a real value if the field defaults to None. Otherwise it means that the key was absent.
        may_be_zero = defaults.get(name, value) is None and not isinstance(value, Mapping)
        is_zero = not value or rendered == {} or rendered is False
        if is_required or may_be_zero or not is_zero:
            tree[_RENAMED_FIELDS.get((type(struct), name), name)] = rendered
    extras: Mapping[str, object] = getattr(struct, "extras", {})
    return tree | {name: _to_yaml_value(extra) for name, extra in sorted(extras.items())}


_OMITTED_FIELDS: Mapping[type, tuple[str, ...]] = {Service: ("name", "extras", "env_file")}
_ALWAYS_EMITTED_FIELDS: Mapping[type, str] = {Mount: "type"}
"""Fields that are emitted even if empty."""
_RENAMED_FIELDS: Mapping[tuple[type, str], str] = {(Volume, "cluster_spec"): "x-cluster-spec"}
"""Fields whose YAML key differs from their name."""
