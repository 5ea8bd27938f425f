"""An audit entry states what changed, and nothing else."""

from msgspec.structs import replace

from manager.controlapi.setting_changes import describe_node_changes, describe_service_changes
from shoal_common.api.objects import Service
from shoal_common.api.specs import NodeSpec
from shoal_common.api.states import Availability
from tests.unit.manager.orchestrator.conftest import web


def test_a_node_update_names_only_the_changed_settings():
    before = NodeSpec(labels={"zone": "a", "old": "1"})
    after = replace(before, labels={"zone": "a", "db": "true"}, availability=Availability.DRAIN)
    assert describe_node_changes(before, after) == ["availability=drain", "label.db=true", "label.old="]
    assert describe_node_changes(before, before) == []


def test_a_service_update_shows_no_value_that_may_be_secret():
    def make(image, replicas, **fields):
        spec = web(image, replicas)
        container = replace(spec.task_template.container, **fields)
        return Service(
            id="s", spec=replace(spec, task_template=replace(spec.task_template, container_spec=container))
        )

    before = make("app:1", 1, env=("KEY=old", "SAME=1"))
    after = make("app:2", 4, env=("SAME=1", "KEY=new"), args=("--token=new",))
    assert describe_service_changes(before, after) == ["replicas=4", "image=app:2", "changed=args,env.KEY"]
    assert describe_service_changes(before, before) == []
