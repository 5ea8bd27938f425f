"""Kinds and keys are checked as docker checks them, and refusals say what to write instead."""

import pytest

from stack_specs.errors import FieldError
from stack_specs.model import SERVICE_SCHEMA, STACK_SCHEMA, Build, Deploy, Rollout, Ulimit
from stack_specs.syntax import grammar, schema
from stack_specs.syntax.yaml_scalars import Value, resolve_scalar
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("stack_file_messages")


def fault(value: Value, shape: schema.Schema, minor: int = 13) -> str:
    with pytest.raises(FieldError) as caught:
        schema.validate(value, shape, minor_version=minor)
    return str(caught.value)


def stack(service: dict[str, Value]) -> dict[str, Value]:
    return {"services": {"web": {"image": "nginx", **service}}}


@pytest.mark.parametrize(
    ("value", "shape"),
    [
        ("a", grammar.STRING),
        (3, grammar.INTEGER),
        (3.0, grammar.INTEGER),
        (2.5, grammar.NUMBER),
        (True, grammar.BOOLEAN),
        (["a", "b"], grammar.STRING_SET),
        ({"a": 1, "b": None, "c": "x"}, grammar.MAP_OR_LIST),
        (["a=1", "b"], grammar.MAP_OR_LIST),
        ("1m30s", grammar.DURATION),
        (None, grammar.derive_schema(Deploy)),
        ({"x-own": [1]}, STACK_SCHEMA),
        ({}, STACK_SCHEMA),
        ({"a b": {"anything": 1}}, STACK_SCHEMA.keys["networks"].schema),
        ({"context": ".", "new_key": 1}, grammar.derive_schema(Build)),
    ],
)
def test_well_formed(value: Value, shape: schema.Schema) -> None:
    schema.validate(value, shape, minor_version=13)


@pytest.mark.parametrize(
    ("value", "shape"),
    [
        (5, grammar.STRING),
        (True, grammar.MAP_OR_LIST),
        ({"a": True}, grammar.MAP_OR_LIST),
        ("3", grammar.INTEGER),
        (2.5, grammar.INTEGER),
        ("yes", grammar.BOOLEAN),
        (None, grammar.STRING_LIST),
        ({"a": "b"}, grammar.STRING_SET),
        (["a", "a"], grammar.STRING_SET),
        ([2, 2.0], SERVICE_SCHEMA.keys["expose"].schema),
        ("soon", grammar.DURATION),
        ("10", grammar.DURATION),
        (["eighty"], SERVICE_SCHEMA.keys["ports"].schema),
        ({"order": "last"}, grammar.derive_schema(Rollout)),
        ({"soft": 1}, grammar.derive_schema(Ulimit)),
        ({"we b": {}}, STACK_SCHEMA.keys["services"].schema),
        ([{"type": "tmpfs", "tmpfs": {"size": -1}}], SERVICE_SCHEMA.keys["volumes"].schema),
    ],
)
def test_malformed(value: Value, shape: schema.Schema) -> None:
    GOLDEN.check(f"schema: {value!r}", fault(value, shape))


def test_boolean_is_not_a_number():
    GOLDEN.check("schema: boolean as a number", fault(True, grammar.NUMBER))


def test_a_moment_in_time_passes_for_text_here() -> None:
    schema.validate(resolve_scalar("2001-01-01"), grammar.STRING, minor_version=13)


@pytest.mark.parametrize(
    "service",
    [
        {"replicas": 3},
        {"imagee": "x"},
        {"wholly_unknown_thing": 1},
        {"deploy": {"resources": {"reservations": {"devices": []}}}},
    ],
)
def test_an_unknown_key_comes_with_advice(service: dict[str, Value]) -> None:
    GOLDEN.check(f"unknown key: {service}", fault(stack(service), STACK_SCHEMA))


@pytest.mark.parametrize(
    ("service", "first"),
    [
        ({"secrets": []}, 1),
        ({"ports": [{"target": 80}]}, 2),
        ({"volumes": [{"type": "bind"}]}, 2),
        ({"deploy": {"endpoint_mode": "vip"}}, 2),
        ({"configs": []}, 3),
        ({"credential_spec": {"file": "a"}}, 3),
        ({"deploy": {"update_config": {"order": "start-first"}}}, 4),
        ({"healthcheck": {"start_period": "1s"}}, 4),
        ({"isolation": "x"}, 5),
        ({"init": True}, 7),
        ({"x-own": 1}, 7),
        ({"deploy": {"rollback_config": {}}}, 7),
        ({"deploy": {"placement": {"max_replicas_per_node": 1}}}, 8),
        ({"cgroupns_mode": "host"}, 9),
        ({"deploy": {"resources": {"limits": {"pids": 5}}}}, 9),
        ({"build": {"new_key": 1}}, 11),
        ({"healthcheck": {"start_interval": "1s"}}, 12),
        ({"oom_score_adj": 1}, 13),
        ({"networks": {"a": {"driver_opts": {}}}}, 13),
    ],
)
def test_a_key_exists_from_its_version_on(service: dict[str, Value], first: int) -> None:
    schema.validate(stack(service), STACK_SCHEMA, minor_version=first)
    said = fault(stack(service), STACK_SCHEMA, minor=first - 1)
    assert f'"3.{first}"' in said or "'new_key'" in said


def test_short_volumes_must_differ_only_in_the_oldest_versions() -> None:
    twice = stack({"volumes": ["a:/b", "a:/b"]})
    GOLDEN.check("duplicate volume", fault(twice, STACK_SCHEMA, minor=1))
    schema.validate(twice, STACK_SCHEMA, minor_version=2)
