"""Previews agree with the orchestrator on which options replace tasks, and list those options first."""

import msgspec
import pytest

from manager.store.template_equivalence import normalize_template
from manager.store.templates import build_task_template
from shoal.deploy.project.changed_keys import to_compose_keys
from shoal_common.api.objects import Template
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import ServiceSpec
from stack_specs.difference import TASK_TEMPLATE_PATHS

OPTIONS = [field for field in msgspec.structs.fields(Extensions) if field.name in Template.__struct_fields__]


@pytest.mark.parametrize("field", OPTIONS, ids=lambda field: field.name)
def test_preview_and_orchestrator_agree_on_restarts(field):
    before, after = (
        normalize_template(build_task_template(ServiceSpec(), extensions))
        for extensions in (Extensions(), Extensions(**{field.name: "changed"}))
    )
    assert f"Shoal.{field.encode_name}.".startswith(TASK_TEMPLATE_PATHS) == (before != after)


def test_options_that_restart_tasks_come_first():
    paths = ["Mode.Replicated.Replicas", "Shoal.Primary.Port", "Shoal.Stateful"]
    assert to_compose_keys(paths, "shop") == ["stateful", "scale", "primary"]
