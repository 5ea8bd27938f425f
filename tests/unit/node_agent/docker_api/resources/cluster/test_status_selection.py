"""The status of some services agrees with the whole cluster's, and examines no other services.

`tests.remedies.admission.status` makes the same comparison in the scenarios of all other checks.
"""

import cProfile
import pstats

import pytest
from msgspec.structs import replace

from manager.diagnostics.checks.selection import select_related_services
from manager.diagnostics.checks.services.slot_scan import scan_slots
from node_agent.docker_api.resources.cluster.status import build_status_json, narrow_status
from shoal_common.aio.time_slicing import run_at_once
from shoal_common.api.services.extensions import Dependency, Extensions
from shoal_common.api.specs import STACK_LABEL, Placement
from tests.remedies.admission import status
from tests.unit.manager.orchestrator.conftest import World, web


def create(world, name, stack="", *, label="", after=""):
    spec = web(placement=Placement(constraints=(f"node.labels.{label or name}==1",)))
    extensions = Extensions(depends_on=(Dependency(service=after),) if after else ())
    world.create(
        replace(spec, name=name, labels={STACK_LABEL: stack} if stack else {}), name, extensions=extensions
    )


def get_status(world, name):
    only = select_related_services(world.now, [name], "")
    scan = run_at_once(scan_slots(world.now, world.at.wall, only))
    return narrow_status(build_status_json(world.now, at=world.at.wall, scan=scan), only)


def test_a_service_has_the_problems_of_its_stack_and_no_others():
    world = World()
    for name, stack in (("web", "shop"), ("db", "shop"), ("wiki", "docs"), ("alone", "")):
        create(world, name, stack)
    world.settle()
    assert select_related_services(world.now, ["alone", "removed"], "docs") == ["alone", "wiki"]
    assert [problem["IDs"] for problem in get_status(world, "web")["Troubles"]] == [["db"], ["web"]]
    status(world.now, at=world.at.wall)


@pytest.mark.parametrize(
    ("web_options", "wiki_options"),
    [
        ({"label": "ssd"}, {"label": "ssd"}),
        ({"after": "wiki"}, {}),
        ({}, {"after": "web"}),
        ({"after": "missing"}, {"after": "missing"}),
    ],
    ids=["same error", "dependency", "dependent", "same missing dependency"],
)
def test_a_cause_that_two_stacks_share_is_reported_as_in_the_whole_status(web_options, wiki_options):
    world = World()
    create(world, "web", "shop", **web_options)
    create(world, "wiki", "docs", **wiki_options)
    create(world, "alone")
    world.settle()
    assert select_related_services(world.now, ["web"], "") == ["web", "wiki"]
    assert status(world.now, at=world.at.wall).problems


def test_the_status_of_a_working_service_costs_little_more_beside_many_that_fail():
    def count_calls(others):
        world = World()
        world.create(web(), "web")
        for number in range(others):
            create(world, f"other{number}")
        world.settle()
        get_status(world, "web")
        with cProfile.Profile() as profile:
            get_status(world, "web")
        return pstats.Stats(profile).total_calls

    # The disruption budgets are looked up for each service.
    assert count_calls(60) - count_calls(10) <= 50 * 5
