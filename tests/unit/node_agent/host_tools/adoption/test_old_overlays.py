"""What dockerd leaves of its overlays is found, even if its number has changed."""

from pathlib import Path

from node_agent.host_tools.adoption.old_overlays import find_overlay_namespaces


def test_namespaces_are_found_by_their_network_alone(tmp_path: Path) -> None:
    for name in ("1-0123456789", "12-abcdefghij", "1-other56789", "lb_012345678", "0123456789ab", "default"):
        (tmp_path / name).touch()
    found = find_overlay_namespaces(
        tmp_path, ["0123456789abcdefghijklmno", "abcdefghijklmnopqrstuvwxy", "notthere56789012345678901"]
    )
    assert [namespace.name for namespace in found] == ["1-0123456789", "12-abcdefghij"]
