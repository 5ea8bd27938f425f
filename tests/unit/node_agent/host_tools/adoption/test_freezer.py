"""Which file makes a container's processes stand still."""

from pathlib import Path

from node_agent.host_tools.adoption.freezer import FreezerHierarchy, find_freezer_hierarchy, get_control_file

FIRST = "38 32 0:35 / /sys/fs/cgroup/freezer rw,relatime shared:9 - cgroup cgroup rw,freezer"
SECOND = "42 32 0:39 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw"
OTHER = "33 32 0:30 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu"


def test_the_first_kind_is_used_where_both_are_mounted() -> None:
    both = find_freezer_hierarchy(f"{SECOND}\n{OTHER}\n{FIRST}\n")
    assert both == FreezerHierarchy(
        mount_point="/sys/fs/cgroup/freezer", controller="freezer", control_file="freezer.state"
    )
    assert find_freezer_hierarchy(f"{OTHER}\n{SECOND}\n") == FreezerHierarchy(
        mount_point="/sys/fs/cgroup/unified", controller="", control_file="cgroup.freeze"
    )
    assert find_freezer_hierarchy(OTHER) is None


def test_a_process_in_no_group_of_its_own_is_never_frozen() -> None:
    first, second = find_freezer_hierarchy(FIRST), find_freezer_hierarchy(SECOND)
    assert first is not None
    assert second is not None
    assert get_control_file("6:freezer:/docker/ab\n0::/\n", first) == Path(
        "/sys/fs/cgroup/freezer/docker/ab/freezer.state"
    )
    assert get_control_file("0::/system.slice/docker-ab.scope\n", second) == Path(
        "/sys/fs/cgroup/unified/system.slice/docker-ab.scope/cgroup.freeze"
    )
    assert get_control_file("6:freezer:/\n0::/\n", first) is None
    assert get_control_file("6:freezer:/docker/ab\n0::/\n", second) is None
