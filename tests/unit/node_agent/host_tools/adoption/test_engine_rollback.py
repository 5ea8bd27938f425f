"""What is started again once the old swarm is back."""

from node_agent.host_tools.adoption.engine_rollback import is_attached_to_any


def test_a_container_is_on_the_old_swarms_networks_by_their_names() -> None:
    old = {"tools": "shoal-1", "i3v0ajxq2u5c8c0r7pzy9k1da": "shoal-1"}
    assert is_attached_to_any({"NetworkSettings": {"Networks": {"bridge": {}, "tools": {}}}}, old)
    assert not is_attached_to_any({"NetworkSettings": {"Networks": {"bridge": {}}}}, old)
    assert not is_attached_to_any({"NetworkSettings": {"Networks": None}}, old)
    assert not is_attached_to_any({"NetworkSettings": {"Networks": {"tools": {}}}}, ())
