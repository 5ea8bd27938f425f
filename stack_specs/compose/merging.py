"""Compose merge rules for override files, `extends` and `include`.

Mappings are merged by key, lists are concatenated without duplicates, and scalars are overridden. Where
Compose deviates from this, a rule first transforms both values so that the generic merge gives the same
result.
"""

from collections.abc import Callable

from stack_specs.compose.long_forms import expand_depends_on, names_to_mapping
from stack_specs.compose.path_rules import RuleTree, Transform, build_rule_tree, on_list, on_string
from stack_specs.compose.value_types import as_list
from stack_specs.errors import FieldError, KeyPath
from stack_specs.syntax.schema import TYPE_NAMES
from stack_specs.syntax.yaml_scalars import Value, as_mapping, format_scalar

MergeRule = Callable[[Value, Value], tuple[Value, Value]]
"""Transforms (base, override) before the generic merge."""


def merge(base: Value, override: Value, path: KeyPath = ()) -> Value:
    """Merge `override` into `base`. Raises FieldError if their types are incompatible."""
    rules: RuleTree[MergeRule] | None = _RULES
    for key in path:
        rules = rules and rules.child(key)
    return _merge(base, override, rules, path)


def _merge(base: Value, override: Value, rules: RuleTree[MergeRule] | None, path: KeyPath) -> Value:
    if rules is not None and rules.rule is not None:
        base, override = rules.rule(base, override)
    # As in Compose, null does not remove the base value. Only `!reset` does.
    if override is None:
        return base
    if isinstance(base, dict) and isinstance(override, dict):
        merged = dict(base)
        for key, value in override.items():
            if key in merged:
                merged[key] = _merge(merged[key], value, rules and rules.child(key), (*path, key))
            else:
                merged[key] = value
        return merged
    if isinstance(base, list) and isinstance(override, list):
        # Compare by repr in a set, because lists can be long and mappings are slow to compare.
        existing = set(map(repr, base))
        return base + [item for item in override if repr(item) not in existing]
    if isinstance(base, dict | list):
        problem = (
            f"cannot merge {TYPE_NAMES.get(type(override), 'a date')} into the earlier value, which is "
            f"{TYPE_NAMES[type(base)]}"
        )
        raise FieldError(
            path, problem, "use the same type for both, or replace the earlier value with !override"
        )
    return override


# -- merge rules ---------------------------------------------------------------------------------------------
def _discard_base(_: Value, override: Value) -> tuple[Value, Value]:
    return None, override


def _apply_to_both(transform: Transform) -> MergeRule:
    """Return a rule that applies the transform to both values."""
    return lambda base, override: (transform(base), transform(override))


def to_entry_list(value: Value) -> Value:
    """Convert a mapping or a single string to a list: {A: 1} becomes [A=1]."""
    if isinstance(value, dict):
        items: list[str] = []
        for name, content in value.items():
            items += _format_entries(name, content)
        # Compose sorts the entries, because Go maps are unordered.
        return [*sorted(items)]
    if isinstance(value, str):
        return [value]
    return value


def _format_entries(name: str, content: Value) -> list[str]:
    """Return the NAME=VALUE entries for one key, one per item if its value is a list."""
    if content is None:
        return [name]
    return [f"{name}={format_scalar(item)}" for item in as_list(content)]


def _prepare_logging(base: Value, override: Value) -> tuple[Value, Value]:
    """Discard the base logging config if the override changes the driver."""
    old_driver, driver = as_mapping(base).get("driver"), as_mapping(override).get("driver")
    is_driver_changed = old_driver and driver and old_driver != driver
    if is_driver_changed:
        return None, override
    return base, override


def _prepare_ipam_pools(base: Value, override: Value) -> tuple[Value, Value]:
    """Replace the base's IPAM pools, carrying over the options of subnets that the override repeats."""
    if not isinstance(base, list) or not isinstance(override, list):
        return base, override
    pools_by_subnet = {format_scalar(as_mapping(pool).get("subnet")): as_mapping(pool) for pool in base}
    pools: list[Value] = []
    for pool in map(as_mapping, override):
        pools.append({**pools_by_subnet.get(format_scalar(pool.get("subnet")), {}), **pool})
    return None, pools


_AS_LIST = _apply_to_both(to_entry_list)
_AS_MAPPING = _apply_to_both(on_list(names_to_mapping))
_RULES = build_rule_tree(
    {
        "networks.*.ipam.config": _prepare_ipam_pools,
        "networks.*.labels": _AS_LIST,
        "volumes.*.labels": _AS_LIST,
        "services.*.annotations": _AS_LIST,
        "services.*.build": _apply_to_both(on_string(lambda context: {"context": context})),
        "services.*.build.additional_contexts": _AS_LIST,
        "services.*.build.args": _AS_LIST,
        "services.*.build.extra_hosts": _AS_LIST,
        "services.*.build.labels": _AS_LIST,
        # Concatenating two commands would be meaningless.
        "services.*.command": _discard_base,
        "services.*.depends_on": _apply_to_both(on_list(expand_depends_on)),
        "services.*.deploy.labels": _AS_LIST,
        "services.*.dns": _AS_LIST,
        "services.*.dns_opt": _AS_LIST,
        "services.*.dns_search": _AS_LIST,
        "services.*.entrypoint": _discard_base,
        "services.*.env_file": _AS_LIST,
        "services.*.environment": _AS_LIST,
        "services.*.extra_hosts": _AS_LIST,
        "services.*.healthcheck.test": _discard_base,
        "services.*.label_file": _AS_LIST,
        "services.*.labels": _AS_LIST,
        "services.*.logging": _prepare_logging,
        "services.*.models": _AS_MAPPING,
        "services.*.networks": _AS_MAPPING,
        "services.*.sysctls": _AS_LIST,
        "services.*.tmpfs": _AS_LIST,
        "services.*.ulimits.*": _discard_base,
    }
)
