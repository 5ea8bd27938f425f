"""What `project run` does to a service's dependencies, against a real manager with simulated nodes."""

from pathlib import Path

import pytest

from shoal_common.api.states import Kind
from tests.unit.shoal.cli.test_project_env import shop as shop  # noqa: PLC0414 - a fixture
from tests.unit.shoal.cli.test_repeated_up import swarm as swarm  # noqa: PLC0414 - a fixture

pytestmark = pytest.mark.slow


def test_waiting_value_reaches_only_the_new_container(shop, swarm):
    Path("compose.yaml").write_text("""
x-app: &app {image: web, environment: [KEY], deploy: {update_config: {monitor: 1ms}}}
services:
  web: {<<: *app, depends_on: [cache]}
  cache: *app
""")
    shop.run("project env set KEY=old")
    shop.run("up -d")
    shop.run("project env set KEY=new")
    name = shop.run("project run -d -q web").splitlines()[0]
    snapshot = swarm.local_snapshot()
    environments = [
        snapshot.get_by_name(Kind.SERVICE, service).spec.task_template.container.env
        for service in (name, f"{shop.name}_web", f"{shop.name}_cache")
    ]
    assert environments == [("KEY=new",), ("KEY=old",), ("KEY=old",)]
