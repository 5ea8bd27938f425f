"""Placement constraints, such as `node.role==manager` or `node.labels.disk!=hdd`.

Constraints are parsed at admission and evaluated by the scheduler and orchestrator.
"""

import re
from collections.abc import Iterable
from functools import lru_cache
from ipaddress import ip_address, ip_network

from msgspec import Struct

from shoal_common.api.errors import InvalidArgument
from shoal_common.api.objects import Node
from shoal_common.api.specs import Platform
from shoal_common.text.architectures import normalize_architecture

_PLAIN_KEYS = frozenset(
    {"node.id", "node.hostname", "node.ip", "node.role", "node.platform.os", "node.platform.arch"}
)
_LABEL_PREFIXES = ("node.labels.", "engine.labels.")
_EXPRESSION = re.compile(r"([^=!]*)(==|!=)(.*)", re.DOTALL)
_KEY = re.compile(r"[A-Za-z_][A-Za-z0-9_.\-/]*\Z")
_VALUE = re.compile(r"[A-Za-z0-9:\-_\s.*()?+\[\]\\^$|/,@]+\Z")


class InvalidConstraint(InvalidArgument):
    """A constraint is malformed or uses an unknown key."""

    code = "invalid_constraint"

    def __init__(self, expression: str, reason: str) -> None:
        super().__init__(f"invalid constraint {expression!r}: {reason}", constraint=expression)
        self.expression, self.reason = expression, reason


class Constraint(Struct, frozen=True, kw_only=True, gc=False):
    key: str
    """Lowercase, except for the label name, which keeps its case."""
    equal: bool
    value: str


# -- Parsing -------------------------------------------------------------------------------------------------
def parse_constraint(expression: str) -> Constraint:
    """Parse a constraint expression. Raises InvalidConstraint, which describes the expected syntax."""
    parts = _EXPRESSION.match(expression)
    if parts is None:
        raise InvalidConstraint(expression, "expected KEY==VALUE or KEY!=VALUE")
    key, operator, value = map(str.strip, parts.groups())
    if not _KEY.match(key):
        raise InvalidConstraint(expression, f"key '{key}' is invalid")
    if not _VALUE.match(value):
        raise InvalidConstraint(expression, f"value '{value}' is invalid")
    # As in Docker, the prefix is case-insensitive and the label name is case-sensitive.
    lowered = key.lower()
    prefix = next((prefix for prefix in _LABEL_PREFIXES if lowered.startswith(prefix)), "")
    if prefix:
        key = prefix + key[len(prefix) :]
    elif lowered in _PLAIN_KEYS:
        key = lowered
    else:
        raise InvalidConstraint(
            expression,
            f"unknown key '{key}'; use node.id, node.hostname, node.ip, node.role, node.platform.os, "
            "node.platform.arch, node.labels.NAME or engine.labels.NAME",
        )
    if key in _LABEL_PREFIXES:
        raise InvalidConstraint(expression, f"key '{key}' is missing a label name")
    return Constraint(key=key, equal=operator == "==", value=value)


def parse_constraints(expressions: Iterable[str]) -> tuple[Constraint, ...]:
    return tuple(map(parse_constraint, expressions))


@lru_cache(maxsize=16)
def parse_constraint_list(text: str) -> tuple[Constraint, ...]:
    """Parse a comma-separated list of constraints. Raises InvalidConstraint."""
    return parse_constraints(filter(None, map(str.strip, text.split(","))))


def has_malformed_address(expression: str) -> bool:
    """Return True for a `node.ip` constraint whose value is neither an address nor a subnet."""
    parts = _EXPRESSION.match(expression)
    if parts is None or parts[1].strip().lower() != "node.ip":
        return False
    try:
        ip_network(parts[3].strip(), strict=False)
    except ValueError:
        return True
    return False


# -- Matching ------------------------------------------------------------------------------------------------
def matches_constraint(constraint: Constraint, node: Node) -> bool:
    """Return True if the node satisfies the constraint.

    Values are compared case-insensitively. A missing label never equals any value.
    """
    # The value may be a subnet, so string comparison is not enough.
    if constraint.key == "node.ip":
        return _matches_ip(node.status.addr, constraint.value) is constraint.equal
    actual = get_node_attribute(constraint.key, node)
    # Treat aliases such as `x86_64` and `amd64` as equal.
    if constraint.key == "node.platform.arch":
        return (
            normalize_architecture(actual or "") == normalize_architecture(constraint.value)
        ) is constraint.equal
    return (actual is not None and actual.lower() == constraint.value.lower()) is constraint.equal


def matches_constraints(constraints: Iterable[Constraint], node: Node) -> bool:
    return all(matches_constraint(constraint, node) for constraint in constraints)


def get_node_attribute(key: str, node: Node) -> str | None:
    """Return the node's value for a constraint or placement preference key, or None."""
    match key:
        case "node.id":
            return node.id
        case "node.hostname":
            return node.description.hostname
        case "node.ip":
            return node.status.addr
        case "node.role":
            return node.spec.role.value
        case "node.platform.os":
            return node.description.platform.os
        case "node.platform.arch":
            return node.description.platform.architecture
        case _:
            return _get_label(key, node)


def _get_label(key: str, node: Node) -> str | None:
    if key.startswith("node.labels."):
        return node.spec.labels.get(key.removeprefix("node.labels."))
    if key.startswith("engine.labels."):
        return node.description.engine.labels.get(key.removeprefix("engine.labels."))
    return None


def matches_platform(required: Platform, actual: Platform) -> bool:
    """Return True if a node with the `actual` platform can run an image for the `required` one.

    An empty OS or architecture matches anything.
    """
    same_os = not required.os or not actual.os or required.os.lower() == actual.os.lower()
    if not required.architecture or not actual.architecture:
        return same_os
    return same_os and normalize_architecture(required.architecture) == normalize_architecture(
        actual.architecture
    )


def _matches_ip(addr: str, ip_or_subnet: str) -> bool:
    # Strip the port, if any. An IPv6 address with a port is bracketed.
    if addr.count(":") == 1 or addr.startswith("["):
        host = addr.rpartition(":")[0].strip("[]")
    else:
        host = addr
    try:
        return ip_address(host) in ip_network(ip_or_subnet, strict=False)
    except ValueError:
        return False
