"""Admission rejects secret variables that a task could not get, without repeating the data."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.scheduler.explain import explain_rejections
from shoal.client.flags.parser import Flags
from shoal.client.services.resolve_names import add_variable_secrets
from shoal_common.api.changes import Put
from shoal_common.api.commands import CreateSecret, CreateService
from shoal_common.api.errors import ShoalError
from shoal_common.api.features import LEVEL_3_0
from shoal_common.api.secret_references import FileTarget, SecretReference
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import ContainerSpec, SecretSpec, ServiceSpec, TaskSpec
from testkit.assertions import mentions
from tests.unit.manager.volumes.test_default_pins import PinWorld


def create(world, data=b"hunter2", variables=None, env=()):
    world.ask(CreateSecret(id="secret", spec=SecretSpec(name="shop_key", data=data)))
    reference = SecretReference(secret_id="secret", secret_name="shop_key", file=FileTarget(name="key"))
    container = ContainerSpec(image="app", env=env, secrets=(reference,))
    spec = ServiceSpec(name="app", task_template=TaskSpec(container_spec=container))
    options = Extensions(secret_env=variables or {"KEY": "key"})
    return admit(world.now, CreateService(id="app", spec=spec, extensions=options))


@pytest.mark.parametrize("name", ["key", "shop_key"])
def test_secret_is_named_by_its_target_or_its_name(name):
    assert create(PinWorld(nodes=1), variables={"KEY": name}).changes


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"data": b"hunter2\0"}, "invalid_secret_data"),
        ({"data": b"hunter2\xff"}, "invalid_secret_data"),
        ({"data": b"hunter2" * 20_000}, "invalid_secret_data"),
        ({"variables": {"KEY": "hunter2"}}, "invalid_value"),
        ({"variables": {"A,B": "key"}}, "invalid_value"),
        ({"env": ("KEY=hunter2",)}, "conflicting_fields"),
    ],
    ids=["null byte", "binary", "too large", "value as name", "variable name", "also in the environment"],
)
def test_unusable_variable_is_rejected(fields, code):
    with pytest.raises(ShoalError) as failure:
        create(PinWorld(nodes=1), **fields)
    assert failure.value.code == code
    assert "hunter2" not in str(failure.value)


def test_node_of_the_previous_release_gets_no_task_even_if_it_joins_later():
    def set_level(level):
        node = world.now.nodes["n1"]
        description = replace(node.description, feature_level=level)
        world.do(Put(object=replace(node, description=description), base=node.version))
        world.wait(10, step=5)

    world = PinWorld(nodes=1)
    changes = create(world).changes
    set_level(LEVEL_3_0 - 1)
    world.do(*changes)
    world.wait(10, step=5)
    (task,) = world.wanted("app")
    assert not task.node_id
    assert mentions(task.status.err, "secret variables", 1)
    assert mentions(explain_rejections(world.now, task)[0].reasons[0], "secret-env", "3.0")
    set_level(LEVEL_3_0)
    assert [task.node_id for task in world.running("app")] == ["n1"]


def test_flag_adds_only_the_secrets_that_the_service_lacks():
    current = [{"SecretName": "shop_key", "File": {"Name": "key"}}]
    flags = Flags({"secret-env": ["A=key", "B=shop_key", "C=other", "D=other"]})
    added = add_variable_secrets(flags, current, suffix="-add").get_list("secret-add")
    assert [secret["SecretName"] for secret in added] == ["other"]
