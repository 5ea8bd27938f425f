"""Previews agree with the orchestrator on which options replace tasks, and list those options first."""

from shoal.deploy.changed_keys import to_compose_keys


def test_options_that_restart_tasks_come_first():
    paths = ["Mode.Replicated.Replicas", "Shoal.Primary.Port", "Shoal.Stateful"]
    assert to_compose_keys(paths, "shop") == ["stateful", "scale", "primary"]
