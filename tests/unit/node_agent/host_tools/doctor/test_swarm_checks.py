"""What keeps a node from its place is named, with what helps."""

import re
from typing import Any

import pytest

from node_agent.host_tools.doctor.facts import DaemonFacts, EngineFacts, HostFacts, MemberFacts, SwarmFacts
from node_agent.host_tools.doctor.findings import FAIL, OK, WARN
from node_agent.host_tools.doctor.swarm_checks import check_managers, check_swarm_status
from shoal_common.api.errors import DuplicateNode
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("doctor")
HERE = "unix:///run/shoal/shoal.sock"
NO_LEADER = (
    "rpc error: code = Unknown desc = The swarm does not have a leader. It's possible that too few "
    "managers are online. "
    "(start them; if they are lost for good, `docker swarm init --force-new-cluster` on this manager goes "
    "on without them)"
)


def facts(*, is_manager: bool = True, engine: str = "", **said: Any) -> HostFacts:
    member = MemberFacts(node_id="me", cluster_id="c", is_manager=is_manager, listen_port=2377)
    its_engine = EngineFacts(address="/run/docker.sock", problem=engine)
    return HostFacts(
        member=member,
        daemon=DaemonFacts(pid=7),
        engine=its_engine,
        swarm=SwarmFacts(**{"address": HERE, **said}),
    )


@pytest.mark.parametrize(
    ("found", "level", "case"),
    [
        (facts(state="locked"), FAIL, "locked"),
        (facts(state="locked", address="unix:///x.sock"), FAIL, "locked, other socket"),
        (
            (
                facts(
                    state="error",
                    error="the log is damaged. Do not delete it yet.",
                    warnings=("it cannot run as a manager: the log is damaged. Do not delete it yet.",),
                )
            ),
            FAIL,
            "corrupt log",
        ),
        (facts(state="error", error="cannot listen on 0.0.0.0:2377"), FAIL, "port in use"),
        (
            (
                facts(
                    state="active",
                    error="too old",
                    warnings=("WARNING: it cannot run as a manager: too old",),
                )
            ),
            FAIL,
            "cannot run as a manager",
        ),
        (facts(state="active", error=NO_LEADER), FAIL, "no leader"),
        (facts(state="active", error=NO_LEADER, is_manager=False), FAIL, "no leader, worker"),
        (
            facts(state="pending", error=str(DuplicateNode("10.0.0.5")), is_manager=False),
            FAIL,
            "duplicate node",
        ),
        (
            facts(state="active", error="manager m:2377 cannot be reached: timed out"),
            FAIL,
            "unreachable manager",
        ),
        (facts(state="pending"), WARN, "pending"),
        (facts(problem="timed out"), FAIL, "unresponsive daemon"),
        (facts(problem="timed out", engine="hangs"), WARN, "unresponsive engine"),
    ],
)
def test_what_keeps_a_node_from_its_place_is_named(found: HostFacts, level: str, case: str) -> None:
    (one,) = check_swarm_status(found)
    assert one.level == level
    GOLDEN.check(f"swarm: {case}", (one.text, one.remediation))


def test_a_worker_is_not_told_to_make_a_swarm_of_its_own() -> None:
    assert (
        "force-new-cluster"
        not in next(check_swarm_status(facts(state="active", error=NO_LEADER, is_manager=False))).remediation
    )


def test_a_node_in_its_place_is_well_and_its_warnings_are_shown() -> None:
    well = facts(state="active")
    assert [one.level for one in check_swarm_status(well)] == [OK]
    assert [*check_swarm_status(HostFacts())] == []
    warned = HostFacts(
        swarm=SwarmFacts(
            address=HERE,
            state="active",
            warnings=("WARNING: rules were flushed. Restart the engine", "WARNING: full"),
        )
    )
    _, flushed, full = check_swarm_status(warned)
    assert (flushed.level, flushed.text, flushed.remediation) == (
        WARN,
        "rules were flushed",
        "Restart the engine",
    )
    assert (full.level, full.text, "shoal info" in full.remediation) == (WARN, "full", True)


def test_each_manager_that_does_not_answer_is_said_and_none_at_all_fails() -> None:
    one = HostFacts(skews={"a:2377": 0.0}, silent={"b:2377": "timed out"}, clockless={"c:2377": "refused"})
    assert [(each.level, each.text.partition(":2377")[0]) for each in check_managers(one)] == [
        (WARN, "cannot connect to manager b"),
        (WARN, "manager c"),
    ]
    assert re.search(r"c:2377 .*7946/tcp", [*check_managers(one)][1].text)
    assert [
        each.level
        for each in check_managers(HostFacts(skews={"b:2377": 0.0}, silent={"b:2377": "timed out"}))
    ] == [FAIL]
