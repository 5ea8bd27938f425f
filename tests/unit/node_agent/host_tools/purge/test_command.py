"""`shoald purge` says what goes and what stays before it does anything, and touches no daemon that it was not
told about.
"""

from pathlib import Path

import pytest

from node_agent.config import Config
from node_agent.host_tools.doctor.facts import EngineFacts, HostFacts, MemberFacts
from node_agent.host_tools.find_daemon import DaemonProcess
from node_agent.host_tools.purge.command import (
    describe_outcome,
    describe_purge,
    explain_daemon_conflict,
    list_leftovers,
)
from node_agent.host_tools.purge.foreign_objects import ForeignObjects
from node_agent.host_tools.purge.managed_engine import EnginePlan, ManagedEngine, plan_engine
from testkit.assertions import GoldenTable
from worker.interfaces import EngineError

GOLDEN = GoldenTable("purge")

CONFIG = Config(data_root="/srv/shoal", exec_root="/run/s2")
OWN = ManagedEngine(CONFIG)
RUNS, STOPPED = ForeignObjects(running=("db",), volumes=("data",)), ForeignObjects(stopped=("db",))
FACTS = HostFacts(engine=EngineFacts(task_containers={"web.1": "c"}))


@pytest.mark.parametrize(
    ("others", "delete", "plan"),
    [
        (ForeignObjects(), False, EnginePlan.DELETE),
        (RUNS, False, EnginePlan.KEEP),
        (STOPPED, False, EnginePlan.STOP),
        (RUNS, True, EnginePlan.DELETE),
        (None, True, EnginePlan.DELETE),
    ],
)
def test_what_others_have_stays_and_what_runs_keeps_its_engine(
    others: ForeignObjects | None, delete: bool, plan: EnginePlan
) -> None:
    assert plan_engine(others, delete=delete) is plan


def test_an_engine_that_does_not_answer_is_deleted_only_if_that_is_said() -> None:
    with pytest.raises(EngineError, match="--engine-data"):
        plan_engine(None, delete=False)


def test_the_question_names_what_is_not_the_swarms() -> None:
    GOLDEN.check("no other objects", describe_purge(CONFIG, FACTS, OWN, ForeignObjects(), EnginePlan.DELETE))

    GOLDEN.check("keep other objects", describe_purge(CONFIG, FACTS, OWN, RUNS, EnginePlan.KEEP))
    GOLDEN.check("delete other objects", describe_purge(CONFIG, FACTS, OWN, RUNS, EnginePlan.DELETE))


@pytest.mark.parametrize(
    "managers",
    [("me:2377",), ("a:2377", "me:2377")],
)
def test_the_question_says_what_a_manager_takes_along(managers: tuple[str, ...]) -> None:
    member = MemberFacts(
        node_id="me", cluster_id="c", is_manager=True, listen_port=2377, address="me:2377", managers=managers
    )
    GOLDEN.check(
        f"managers: {len(managers)}",
        describe_purge(CONFIG, HostFacts(member=member), OWN, ForeignObjects(), EnginePlan.DELETE)[1],
    )


def test_an_engine_that_is_silent_may_have_tasks_yet() -> None:
    member = HostFacts(member=MemberFacts(node_id="me", cluster_id="c", is_manager=False, listen_port=2377))
    silent = HostFacts(engine=EngineFacts(address="/run/docker.sock", problem="refused"))
    assert list_leftovers(member, HostFacts()) == list_leftovers(HostFacts(), silent) == []
    GOLDEN.check("unresponsive engine", list_leftovers(member, silent))


def test_who_keeps_an_engine_is_told_how_to_use_it() -> None:
    GOLDEN.check("engine deleted", describe_outcome(OWN, ForeignObjects(), EnginePlan.DELETE))
    assert "docker -H unix:///run/s2/engine/docker.sock ps" in describe_outcome(OWN, RUNS, EnginePlan.KEEP)[1]
    GOLDEN.check("engine stopped", describe_outcome(OWN, STOPPED, EnginePlan.STOP)[1])


def test_only_what_the_engine_needs_is_kept() -> None:
    data, runtime = Path("/srv/shoal/engine"), Path("/run/s2/engine")
    assert [OWN.preserved_paths(plan) for plan in (EnginePlan.DELETE, EnginePlan.STOP, EnginePlan.KEEP)] == [
        frozenset(),
        {data},
        {data, runtime},
    ]


def test_a_daemon_that_was_not_named_is_left_alone_with_the_flags_that_name_it() -> None:
    other = DaemonProcess(pid=7, config=Config(data_root="/srv/other"))
    assert explain_daemon_conflict(CONFIG, [DaemonProcess(pid=7, config=CONFIG)]) == ""
    assert "`shoald --data-root /srv/other purge`" in explain_daemon_conflict(CONFIG, [other])
    GOLDEN.check(
        "daemon in a container",
        explain_daemon_conflict(CONFIG, [DaemonProcess(pid=7, config=CONFIG, shares_filesystem=False)]),
    )
    assert "process 9, state /x" in explain_daemon_conflict(CONFIG, [], "process 9, state /x")
