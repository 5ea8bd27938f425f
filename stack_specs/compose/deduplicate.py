"""Deduplication of list items after merging.

A merged list has the items of all files, and two may describe the same thing, such as one variable. The later
item wins and takes the position of the earlier one.
"""

from collections.abc import Callable

from stack_specs.compose.mounts import parse_mount
from stack_specs.compose.path_rules import RuleTree, Transform, apply_transforms, build_rule_tree, on_list
from stack_specs.syntax.yaml_scalars import Value, format_scalar

Identity = Callable[[Value], str]
"""Returns the key by which items are deduplicated."""


def deduplicate_lists(value: Value) -> Value:
    """Return the project with overridden list items removed."""
    return apply_transforms(value, _RULES)


def _unique_by(identity: Identity) -> Transform:
    """Return a transform that keeps the last item for each key."""

    def keep_last(items: list[Value]) -> Value:
        # Reassigning a dict key preserves its position.
        by_identity = {identity(item): item for item in items}
        return [*by_identity.values()]

    return on_list(keep_last)


def _name_key(item: Value) -> str:
    """Identify NAME=VALUE entries by name."""
    return item.partition("=")[0] if isinstance(item, str) else repr(item)


def _mount_key(item: Value) -> str:
    """Identify mounts by container path."""
    if isinstance(item, dict):
        return format_scalar(item.get("target"))
    try:
        return format_scalar(parse_mount(format_scalar(item))["target"])
    except ValueError:
        return repr(item)  # reported later by `long_forms`


def _device_key(item: Value) -> str:
    """Identify devices by container path."""
    if isinstance(item, dict):
        return format_scalar(item.get("target"))
    source, *rest = format_scalar(item).split(":")
    return rest[0] if rest else source


def _make_file_target_key(default_dir: str) -> Identity:
    """Return a key function that identifies configs or secrets by their target path."""

    def target(item: Value) -> str:
        if not isinstance(item, dict):
            return f"{default_dir}/{format_scalar(item)}"
        if "target" in item:
            return format_scalar(item["target"])
        return f"{default_dir}/{format_scalar(item.get('source'))}"

    return target


def _port_key(item: Value) -> str:
    """Identify ports by host IP, published port, target and protocol."""
    if not isinstance(item, dict):
        return format_scalar(item)
    host, protocol = item.get("host_ip", "0.0.0.0"), item.get("protocol", "tcp")
    published, target = format_scalar(item.get("published")), format_scalar(item.get("target"))
    return f"{format_scalar(host)}:{published}:{target}/{format_scalar(protocol)}"


def _env_file_key(item: Value) -> str:
    """Identify env files by path."""
    if isinstance(item, dict):
        return format_scalar(item.get("path"))
    return format_scalar(item)


_RULES: RuleTree[Transform] = build_rule_tree(
    {
        "networks.*.labels": _unique_by(_name_key),
        "services.*.annotations": _unique_by(_name_key),
        "services.*.build.additional_contexts": _unique_by(_name_key),
        "services.*.build.args": _unique_by(_name_key),
        "services.*.build.labels": _unique_by(_name_key),
        "services.*.build.tags": _unique_by(_name_key),
        "services.*.cap_add": _unique_by(_name_key),
        "services.*.cap_drop": _unique_by(_name_key),
        "services.*.configs": _unique_by(_make_file_target_key("")),
        "services.*.deploy.labels": _unique_by(_name_key),
        "services.*.devices": _unique_by(_device_key),
        "services.*.dns": _unique_by(_name_key),
        "services.*.dns_opt": _unique_by(_name_key),
        "services.*.dns_search": _unique_by(_name_key),
        "services.*.env_file": _unique_by(_env_file_key),
        "services.*.environment": _unique_by(_name_key),
        "services.*.expose": _unique_by(format_scalar),
        "services.*.labels": _unique_by(_name_key),
        "services.*.links": _unique_by(_name_key),
        "services.*.networks.*.aliases": _unique_by(_name_key),
        "services.*.networks.*.link_local_ips": _unique_by(_name_key),
        "services.*.ports": _unique_by(_port_key),
        "services.*.profiles": _unique_by(_name_key),
        "services.*.secrets": _unique_by(_make_file_target_key("/run/secrets")),
        "services.*.sysctls": _unique_by(_name_key),
        "services.*.tmpfs": _unique_by(_name_key),
        "services.*.volumes": _unique_by(_mount_key),
    }
)
