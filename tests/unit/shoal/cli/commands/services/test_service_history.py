"""The promise: each version in a service's history says what it changed, a scale to nothing and a forced
restart too.
"""

from typing import Any

import pytest

from shoal.cli.commands.services.service_history import build_history_rows
from stack_specs.writing.difference import diff_specs


def version(index: int, *, replicas: int = 3, forced: int = 0, at_once: int = 1) -> dict[str, Any]:
    template = {"ContainerSpec": {"Image": "busybox:1"}, "ForceUpdate": forced}
    spec = {
        "Name": "web",
        "Mode": {"Replicated": {"Replicas": replicas}},
        "TaskTemplate": template,
        "UpdateConfig": {"Parallelism": at_once},
    }
    return {"Spec": spec, "Version": {"Index": index}, "ReplacedAt": "2026-01-01T00:00:00Z"}


@pytest.mark.parametrize(
    ("newer", "said"),
    [
        (version(2, replicas=0), "Mode.Replicated.Replicas: 3 -> 0"),
        (version(2, forced=1), "TaskTemplate.ForceUpdate: 0 -> 1"),
        (version(2, at_once=0), "UpdateConfig.Parallelism: 1 -> 0"),
        (version(2), ""),
    ],
)
def test_a_version_says_what_it_changed(newer: dict[str, Any], said: str) -> None:
    assert [row["Changes"] for row in build_history_rows([newer, version(1)], no_trunc=True)] == [said, ""]


def test_a_file_that_says_nothing_of_replicas_means_one() -> None:
    found = diff_specs({"Mode": {"Replicated": {"Replicas": 0}}}, {"Mode": {"Replicated": {}}})
    assert [str(change) for change in found] == ["Mode.Replicated.Replicas: 0 -> 1"]
    assert diff_specs({"Mode": {"Replicated": {"Replicas": 1}}}, {"Mode": {"Replicated": {}}}) == []


def test_a_zero_that_was_typed_is_a_value_and_a_number_of_zero_is_none() -> None:
    now = {"TaskTemplate": {"ContainerSpec": {"User": "0", "Args": ["0"]}}, "Labels": {"traced": ""}}
    found = diff_specs({"TaskTemplate": {"ContainerSpec": {}}}, now)
    assert [(change.path.rpartition(".")[2], change.after) for change in found] == [
        ("traced", "(empty)"),
        ("Args", "0"),
        ("User", "0"),
    ]
    assert diff_specs({}, {"UpdateConfig": {"Delay": 0, "MaxFailureRatio": 0.0}, "Name": ""}) == []
    (all_at_once,) = diff_specs({}, {"UpdateConfig": {"Parallelism": 0}})
    assert all_at_once.after == "0", "without a number, it is one at a time"


def test_variables_in_another_order_are_the_same() -> None:
    assert diff_specs({"Env": ["LOG=1", "A=2"]}, {"Env": ["A=2", "LOG=1"]}) == []
    assert diff_specs({"Args": ["a", "b"]}, {"Args": ["b", "a"]})
