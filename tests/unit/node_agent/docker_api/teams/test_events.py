"""Members hear of their own services and tasks, and of nodes, as their lists show them."""

from typing import Any, cast

from manager.access.teams.scope import get_user_scope
from node_agent.docker_api.resources.events.event_merge import Actor, Event
from node_agent.docker_api.teams.swarm import TeamSwarm
from shoal_common.api.access.teams import Team, TeamRole, Teams
from shoal_common.api.objects import Node, Service
from shoal_common.api.reports import NodeDescription
from shoal_common.api.specs import STACK_LABEL, ServiceSpec
from testkit.snapshots import new_cluster, snapshot_with

TEAMS = Teams(teams=(Team(name="shop", stacks=("shop",), members={"eve": TeamRole.VIEW}),))


class Swarm:
    now = snapshot_with(
        new_cluster(teams=TEAMS),
        Node(id="n", description=NodeDescription(hostname="m1")),
        *(Service(id=name, spec=ServiceSpec(name=name)) for name in ("shop_web", "bank_web")),
    )

    def local_snapshot(self) -> object:
        return self.now


def told(kind: str, of: str, /, **attributes: str) -> dict[str, str] | None:
    """What Eve hears of an event."""
    scope = get_user_scope(Swarm.now.cluster, "eve")
    assert scope is not None
    event = Event(type=kind, action="update", actor=Actor(id=of, attributes=attributes), time_nano=1)
    heard = TeamSwarm(cast("Any", Swarm()), scope).filter_event(event)
    return None if heard is None else dict(heard.actor.attributes)


def test_a_member_hears_of_tasks_of_their_own_services() -> None:
    for service, is_heard in (
        ("shop_web", True),
        ("bank_web", False),
        ("shop_removed", True),
        ("bank_removed", False),
    ):
        of_task = {
            "com.docker.swarm.service.id": service,
            "com.docker.swarm.service.name": service,
            "state.new": "running",
        }
        assert told("task", "t", **of_task) == (of_task if is_heard else None)
        assert (told("service", service, name=service) is not None) == is_heard


def test_a_reason_does_not_name_services_of_others() -> None:
    heard = told("service", "shop_web", name="shop_web", reason="port 80 is in use by service bank_web")
    assert heard is not None
    assert "port 80 is in use by" in heard["reason"]
    assert "bank" not in heard["reason"]


def test_of_a_node_a_member_hears_its_state() -> None:
    state = {"name": "m1", "state.old": "ready", "state.new": "down", "index": "7"}
    assert (
        told("node", "n", **state, reason="port 80/tcp of service bank_web is not served here", zone="a")
        == state
    )


def test_stack_label_decides_for_events_of_removed_objects() -> None:
    name = "shop_eu_app"
    events = {
        **{kind: {"name": name} for kind in ("service", "network", "secret", "config")},
        "task": {"com.docker.swarm.service.name": name},
    }
    for stack in ("shop", "shop_eu"):
        for kind, attributes in events.items():
            assert (told(kind, "gone", **attributes, **{STACK_LABEL: stack}) is not None) == (stack == "shop")
        for kind in ("service", "volume"):
            attributes = {"kind": kind, "name": name, "code": "x", STACK_LABEL: stack}
            assert (told("problem", name, **attributes) is not None) == (stack == "shop")
