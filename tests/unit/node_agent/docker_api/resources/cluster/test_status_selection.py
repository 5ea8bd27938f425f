"""The status of some services agrees with the whole cluster's, and examines no other tasks."""

from msgspec.structs import replace

from manager.diagnostics.checks.services.slot_scan import scan_slots, select_related_services
from node_agent.docker_api.resources.cluster.status import build_status_json, narrow_status
from shoal_common.aio.time_slicing import run_at_once
from shoal_common.api.specs import STACK_LABEL, Placement
from tests.unit.manager.orchestrator.conftest import World, web


def test_a_service_has_the_problems_of_its_stack_and_no_others():
    world = World()
    for name, stack in (("web", "shop"), ("db", "shop"), ("wiki", "docs"), ("alone", "")):
        spec = web(placement=Placement(constraints=(f"node.labels.{name}==1",)))
        world.create(replace(spec, name=name, labels={STACK_LABEL: stack} if stack else {}), name)
    world.settle()
    snapshot, now = world.now, world.at.wall
    assert select_related_services(snapshot, ["alone", "removed"], "docs") == ["alone", "wiki"]

    only = select_related_services(snapshot, ["web"], "")
    scan = run_at_once(scan_slots(snapshot, now, only))
    assert sorted(scan.services) == ["db", "web"]
    problems = narrow_status(build_status_json(snapshot, at=now, scan=scan), only)["Troubles"]
    everything = build_status_json(snapshot, at=now)["Troubles"]
    assert len(problems) == 2
    assert problems == [problem for problem in everything if problem["IDs"] in (["web"], ["db"])]
