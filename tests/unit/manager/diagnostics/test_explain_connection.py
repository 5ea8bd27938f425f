"""Each reason why a connection fails has its own cause, which names what to change."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.diagnostics.explain_connection import (
    Connection,
    explain_connection,
    find_target,
    list_limited_tasks,
    select_running_task,
)
from shoal_common.api.changes import Put
from shoal_common.api.commands import CreateNetwork
from shoal_common.api.network.connections import ConnectionAttempt, Outcome
from shoal_common.api.network.port_mismatch import Listeners
from shoal_common.api.specs import STACK_LABEL, NetworkAttachmentConfig, NetworkSpec, Placement
from testkit.assertions import mentions
from tests.unit.manager.orchestrator.conftest import World, web
from tests.unit.manager.test_egress import deploy

ADDRESS = "192.0.2.1"


def on(node, name, network, replicas=1, aliases=()):
    return web(
        replicas=replicas,
        name=name,
        labels={STACK_LABEL: "shop"} if name.startswith("shop_") else {},
        networks=(NetworkAttachmentConfig(target=network, aliases=aliases),),
        placement=Placement(constraints=(f"node.id=={node}",)),
    )


@pytest.fixture
def world():
    world = World(2)
    for name in ("front", "back"):
        spec = NetworkSpec(name=name, driver="overlay", internal=name == "back")
        world.do(*admit(world.now, CreateNetwork(id=name, spec=spec)).changes)
    deploy(world, on("n1", "shop_web", "front"), egress=("api.example.com:443",))
    deploy(world, on("n2", "cache", "front", aliases=("redis",)))
    deploy(world, on("n2", "shop_db", "back"))
    deploy(world, on("n2", "idle", "front", replicas=0))
    deploy(world, web(name="exporter"), companion_of="cache")
    return world


def explain(world, host, outcome, address="", *, source="shop_web", port=80, listeners=None):
    service = world.now.services[source]
    task = select_running_task(world.now, service)
    attempt = task and ConnectionAttempt(outcome=outcome, address=address)
    connection = Connection(
        service, host, port, find_target(world.now, service, host), task, attempt, listeners
    )
    return {cause.code: cause.message for cause in explain_connection(world.now, connection)}


def test_every_outcome_has_a_cause(world):
    cases = [
        ("db", Outcome.BLOCKED, "", "no_common_network", "back"),
        ("idle", Outcome.REFUSED, ADDRESS, "no_ready_task", "idle"),
        ("exporter", Outcome.BLOCKED, "", "sidecar_target", "cache"),
        ("redis", Outcome.REFUSED, ADDRESS, "port_closed", "cache"),
        ("cahce", Outcome.BLOCKED, "", "unknown_name", "cahce"),
        ("other.example.com", Outcome.BLOCKED, "", "egress_blocked", "other.example.com:80"),
        ("api.example.com", Outcome.BLOCKED, ADDRESS, "egress_blocked", "api.example.com:80"),
        ("api.example.com", Outcome.UNKNOWN_NAME, "", "unknown_name", "api.example.com"),
        ("api.example.com", Outcome.NO_DNS_ANSWER, "", "dns_failed", "api.example.com"),
        ("api.example.com", Outcome.REFUSED, ADDRESS, "port_closed", ADDRESS),
        ("api.example.com", Outcome.TIMED_OUT, ADDRESS, "connection_timed_out", ADDRESS),
        (ADDRESS, Outcome.NO_ROUTE, ADDRESS, "no_route", ADDRESS),
    ]
    assert {case[1] for case in cases} == set(Outcome) - {Outcome.CONNECTED}
    for host, outcome, address, code, subject in cases:
        causes = explain(world, host, outcome, address)
        assert list(causes) == [code]
        assert mentions(causes[code], subject)
    assert explain(world, "cache", Outcome.CONNECTED, ADDRESS) == {}
    assert list(explain(world, "example.com", Outcome.UNKNOWN_NAME, source="shop_db")) == [
        "internal_networks"
    ]
    assert list(explain(world, "shop_db", None, source="idle")) == ["no_running_task", "no_common_network"]


def test_closed_port_says_where_the_target_listens(world):
    for listeners, hint in (
        (Listeners(ports=frozenset({6379})), "6379"),
        (Listeners(loopback=frozenset({80})), "localhost"),
        (Listeners(elsewhere={80: "10.0.9.9"}), "10.0.9.9"),
    ):
        assert mentions(explain(world, "cache", Outcome.REFUSED, listeners=listeners)["port_closed"], hint)


@pytest.mark.parametrize(("reporter", "other"), [("n1", "n2"), ("n2", "n1")])
def test_partition_is_reported_even_if_this_attempt_succeeded(world, reporter, other):
    node = world.now.nodes[reporter]
    description = replace(node.description, unreachable=(other,))
    world.do(Put(object=replace(node, description=description), base=node.version))
    for outcome in (Outcome.TIMED_OUT, Outcome.CONNECTED):
        causes = explain(world, "cache", outcome, ADDRESS)
        assert list(causes) == ["nodes_unreachable"]
        assert mentions(causes["nodes_unreachable"], "n1", "n2")


def test_ended_tasks_count_until_the_list_changes(world):
    def count(name):
        return len(list_limited_tasks(world.now, world.now.services[name]))

    spec = on("n1", "shop_web", "front")
    spec = replace(spec, task_template=replace(spec.task_template, force_update=1))
    deploy(world, spec, egress=("api.example.com:443",))
    assert (count("shop_web"), count("cache")) == (2, 0)
    deploy(world, spec, egress=("none",))
    assert count("shop_web") == 1
