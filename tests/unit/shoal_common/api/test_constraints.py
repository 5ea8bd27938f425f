"""Constraints: read as Swarm reads them, refused with what was expected."""

import pytest

from shoal_common.api.constraints import (
    Constraint,
    InvalidConstraint,
    matches_constraint,
    matches_constraints,
    parse_constraint,
    parse_constraints,
)
from shoal_common.api.objects import Node, NodeStatus
from shoal_common.api.reports import EngineDescription, NodeDescription
from shoal_common.api.specs import NodeSpec, Platform
from shoal_common.api.states import Role

NODE = Node(
    id="abc",
    spec=NodeSpec(role=Role.MANAGER, labels={"disk": "ssd", "Zone": "eu"}),
    description=NodeDescription(
        hostname="Host-1",
        platform=Platform(os="linux", architecture="x86_64"),
        engine=EngineDescription(labels={"gpu": "a100"}),
    ),
    status=NodeStatus(addr="10.1.2.3"),
)


def test_key_operator_and_value_are_read_with_or_without_blanks() -> None:
    assert (
        parse_constraint("node.role==manager")
        == parse_constraint("  Node.Role == manager ")
        == Constraint(key="node.role", equal=True, value="manager")
    )
    assert parse_constraint("node.labels.a.b!=c d") == Constraint(
        key="node.labels.a.b", equal=False, value="c d"
    )


@pytest.mark.parametrize(
    ("expression", "fault"),
    [
        ("node.role", "expected KEY==VALUE or KEY!=VALUE"),
        ("node.role=manager", "expected KEY==VALUE or KEY!=VALUE"),
        ("==manager", "key '' is invalid"),
        ("node.role==", "value '' is invalid"),
        ("node.labels.x==a;b", "value 'a;b' is invalid"),
        ("node.labels.==a", "key 'node.labels.' is missing a label name"),
        ("node.color==red", "unknown key 'node.color'; use node.id, node.hostname"),
    ],
)
def test_what_cannot_be_read_is_refused_with_the_reason(expression: str, fault: str) -> None:
    with pytest.raises(InvalidConstraint) as refused:
        parse_constraint(expression)
    assert str(refused.value).startswith(f"invalid constraint {expression!r}: {fault}")


@pytest.mark.parametrize(
    "expression",
    [
        "node.id==ABC", "node.hostname==host-1", "node.role==manager", "node.role!=worker", "node.platform.os==linux",
        "node.platform.arch==amd64", "node.platform.arch!=arm64", "node.labels.disk==SSD", "node.labels.Zone==eu", "node.labels.none!=x",
        "engine.labels.gpu==a100", "node.ip==10.1.2.3", "node.ip==10.1.0.0/16", "node.ip!=10.2.0.0/16",
    ],
)  # fmt: skip
def test_the_node_meets(expression: str) -> None:
    assert matches_constraint(parse_constraint(expression), NODE)


@pytest.mark.parametrize(
    "expression",
    [
        "node.id!=abc",
        "node.labels.zone==eu",
        "node.labels.none==x",
        "engine.labels.disk==ssd",
        "node.ip==nonsense",
    ],
)
def test_the_node_does_not_meet(expression: str) -> None:
    assert not matches_constraint(parse_constraint(expression), NODE)


def test_all_of_them_must_hold() -> None:
    assert matches_constraints(parse_constraints(["node.role==manager", "node.labels.disk==ssd"]), NODE)
    assert not matches_constraints(parse_constraints(["node.role==manager", "node.labels.disk!=ssd"]), NODE)
    assert matches_constraints((), NODE)
