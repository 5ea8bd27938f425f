"""Rules matched by key path patterns, such as `services.*.ports`.

Most loading phases transform a few key paths and copy the rest. Each phase is therefore a table that maps
patterns to functions, applied in one traversal of the project.
"""

from collections.abc import Callable, Mapping

from stack_specs.errors import FieldError, KeyPath
from stack_specs.syntax.yaml_scalars import Value


class RuleTree[R]:
    """Trie of rules, indexed by key path."""

    def __init__(self) -> None:
        self.rule: R | None = None
        """The rule for this node's own path, if any."""
        self._children: dict[str, RuleTree[R]] = {}

    def child(self, key: str | int) -> RuleTree[R] | None:
        """Return the subtree for a key or list index, or None if it has no rules."""
        # An exact match takes precedence over the wildcard.
        return self._children.get(str(key)) or self._children.get("*")

    def add(self, pattern: str, rule: R) -> None:
        """Add a rule. `*` in the pattern matches any key or list index."""
        node = self
        for key in pattern.split("."):
            node = node._children.setdefault(key, RuleTree())
        node.rule = rule


def build_rule_tree[R](table: Mapping[str, R]) -> RuleTree[R]:
    rules: RuleTree[R] = RuleTree()
    for pattern, rule in table.items():
        rules.add(pattern, rule)
    return rules


Transform = Callable[[Value], Value]
"""Maps a value to its replacement. Raises ValueError with a message and a hint."""


def apply_transforms(value: Value, rules: RuleTree[Transform] | None, path: KeyPath = ()) -> Value:
    """Apply the matching transforms to a value, bottom-up. Raises FieldError."""
    if rules is None:
        return value
    if isinstance(value, dict):
        value = {
            key: apply_transforms(child_value, rules.child(key), (*path, key))
            for key, child_value in value.items()
        }
    elif isinstance(value, list):
        value = [
            apply_transforms(item, rules.child(index), (*path, index)) for index, item in enumerate(value)
        ]
    if rules.rule is None:
        return value
    try:
        return rules.rule(value)
    except ValueError as error:
        raise FieldError(path, str(error)) from error


# These wrappers pass values of other types through unchanged. Schema validation reports them.


def on_string(convert: Callable[[str], Value]) -> Transform:
    """Return a transform that applies only to strings."""
    return lambda value: convert(value) if isinstance(value, str) else value


def on_list(convert: Callable[[list[Value]], Value]) -> Transform:
    """Return a transform that applies only to lists."""
    return lambda value: convert(value) if isinstance(value, list) else value


def on_mapping(convert: Callable[[dict[str, Value]], Value]) -> Transform:
    """Return a transform that applies only to mappings."""
    return lambda value: convert(value) if isinstance(value, dict) else value
