"""A stack's networks are removed once nothing uses them, and no wait outlasts its use."""

from typing import Any, cast

import pytest

from shoal.cli.commands.stacks.stack_deploy import deploy as deploy_command
from shoal.cli.commands.stacks.stack_deploy import describe_ignored_flags
from shoal.cli.session import Session
from shoal.client.errors import ApiError
from shoal.client.flags.parser import parse_args
from shoal.deploy.removal import retry_while_in_use, wait_for_stack_removal


class Refuses:
    """Refuses some times, then accepts; time only passes in the pauses."""

    def __init__(self, times: int, user_kind: str) -> None:
        self.left, self.user_kind, self.now = times, user_kind, 0.0

    def __call__(self) -> None:
        if self.left:
            self.left -= 1
            raise ApiError(400, "x", "in_use", {"kind": "network", "user_kind": self.user_kind})

    def pause(self, seconds: float) -> None:
        self.now += seconds

    def clock(self) -> float:
        return self.now


def test_a_network_is_removed_when_its_last_tasks_are_gone() -> None:
    network = Refuses(5, "task")
    retry_while_in_use(network, clock=network.clock, sleep=network.pause)
    assert network.left == 0


@pytest.mark.parametrize(("user_kind", "waited"), [("service", 0), ("task", 30)])
def test_other_refusals_and_endless_ones_are_told(user_kind: str, waited: int) -> None:
    network = Refuses(1000, user_kind)
    with pytest.raises(ApiError) as caught:
        retry_while_in_use(network, clock=network.clock, sleep=network.pause)
    assert caught.value.has_code("in_use", user_kind=user_kind)
    assert network.clock() == pytest.approx(waited, rel=0.01)


@pytest.mark.parametrize(
    ("line", "warns"),
    [
        ("--wait-timeout 60s shop", True),
        ("--wait-timeout 60s -d shop", True),
        ("--wait-timeout 60s --detach=false shop", False),
        ("shop", False),
    ],
)
def test_who_gives_a_time_to_wait_is_told_that_nobody_waits(line: str, warns: bool) -> None:
    warning = describe_ignored_flags(parse_args(line.split(), deploy_command.flags).flags)
    assert ("--wait-timeout" in warning and "--detach=false" in warning) if warns else not warning


class Removing:
    """A swarm that ends a task with each poll, but none on the node that is down."""

    wait_limit = None

    def __init__(self, *nodes: str) -> None:
        self.nodes, self.client = list(nodes), self

    def list(self, path: str, _: object = None) -> list[dict[str, Any]]:
        if path == "/nodes":
            if "one" in self.nodes:
                self.nodes.remove("one")
            return [
                {"ID": name, "Status": {"State": "down" if name == "dead" else "ready"}}
                for name in ("one", "dead")
            ]
        return [{"NodeID": name, "Status": {"State": "running"}} for name in self.nodes]


def test_the_end_of_a_stack_is_not_waited_for_on_nodes_that_are_down() -> None:
    """It would take them a day, or for ever."""
    for nodes, left in ((("one", "one"), []), (("one", "dead", "one"), ["dead"]), ((), [])):
        swarm = Removing(*nodes)
        wait_for_stack_removal(cast("Session", swarm), "shop")
        assert swarm.nodes == left
