"""A Compose file's `update_config` turns off no monitoring by leaving `monitor` out."""

from stack_specs.compose.model import UpdateConfig
from stack_specs.compose.swarm.service import _convert_update_config


def test_only_a_monitor_period_that_the_file_sets_is_sent():
    assert "Monitor" not in _convert_update_config(UpdateConfig(order="stop-first"))
    assert _convert_update_config(UpdateConfig(monitor="2s"))["Monitor"] == 2 * 10**9
