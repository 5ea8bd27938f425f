"""What a container uses is found under version 1, version 2 and on hosts with both, also where its first
process is in a group below.
"""

from pathlib import Path

import pytest

from worker.engines.cgroups import (
    MEMORY_STAT_REFRESH_SAMPLES,
    CgroupMount,
    CgroupUsageReader,
    UsagePaths,
    parse_block_io,
    parse_cgroup_mounts,
    parse_container_cgroups,
    parse_cpu_usage,
    parse_reclaimable_memory,
    resolve_usage_paths,
    warm_up_cgroup_migration,
    was_oom_killed,
)

ID = "c" * 64
V1 = """\
35 32 0:31 / /sys/fs/cgroup/cpu,cpuacct rw,relatime shared:9 - cgroup cgroup rw,cpu,cpuacct
36 32 0:33 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory
22 32 0:20 / /proc rw,relatime - proc proc rw
"""
V2 = "30 23 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n"
UNIFIED = "42 32 0:39 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw\n"


@pytest.mark.parametrize(
    ("mountinfo", "told", "found"),
    [
        (
            V1,
            f"4:memory:/docker/{ID}\n2:cpu,cpuacct:/docker/{ID}\n",
            UsagePaths(
                f"/sys/fs/cgroup/cpu,cpuacct/docker/{ID}/cpuacct.usage",
                f"/sys/fs/cgroup/memory/docker/{ID}/memory.usage_in_bytes",
                f"/sys/fs/cgroup/memory/docker/{ID}/memory.stat",
            ),
        ),
        (
            V2,
            f"0::/system.slice/docker-{ID}.scope/init.scope\n",
            UsagePaths(
                f"/sys/fs/cgroup/system.slice/docker-{ID}.scope/cpu.stat",
                f"/sys/fs/cgroup/system.slice/docker-{ID}.scope/memory.current",
                f"/sys/fs/cgroup/system.slice/docker-{ID}.scope/memory.stat",
            ),
        ),
        (
            V1.splitlines()[1] + "\n" + UNIFIED,
            f"4:memory:/docker/{ID}\n2:cpuacct:/\n0::/docker/{ID}\n",
            UsagePaths(
                f"/sys/fs/cgroup/unified/docker/{ID}/cpu.stat",
                f"/sys/fs/cgroup/memory/docker/{ID}/memory.usage_in_bytes",
                f"/sys/fs/cgroup/memory/docker/{ID}/memory.stat",
            ),
        ),
        (V1, "4:memory:/\n2:cpuacct:/\n", None),
        ("", f"0::/docker/{ID}\n", None),
    ],
    ids=["version 1", "version 2, systemd inside", "both", "not in a group of its own", "nothing mounted"],
)
def test_a_containers_files_are_found(mountinfo: str, told: str, found: UsagePaths | None) -> None:
    assert resolve_usage_paths(parse_cgroup_mounts(mountinfo), parse_container_cgroups(told, ID)) == found


def test_what_is_mounted_may_begin_further_down() -> None:
    own = parse_container_cgroups(f"0::/outer/docker/{ID}\n", ID)
    found = resolve_usage_paths({"": CgroupMount("/sys/fs/cgroup", "/outer")}, own)
    assert found is not None
    assert found.memory == f"/sys/fs/cgroup/docker/{ID}/memory.current"


@pytest.mark.parametrize(
    ("controller", "file", "text", "known"),
    [
        ("memory", "memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n", True),
        ("memory", "memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 0\n", False),
        ("", "memory.events", "max 4\noom 1\noom_kill 1\noom_group_kill 0\n", True),
        ("", "cgroup.events", "populated 0\n", False),
    ],
    ids=["version 1", "nothing was ended", "version 2", "not counted"],
)
def test_a_group_tells_whether_its_memory_ran_out(
    tmp_path: Path, controller: str, file: str, text: str, known: bool
) -> None:
    (tmp_path / "shoal" / ID).mkdir(parents=True)
    (tmp_path / "shoal" / ID / file).write_text(text)
    mounted = {controller: CgroupMount(str(tmp_path), "/")}
    assert was_oom_killed(mounted, f"/shoal/{ID}") is known
    assert not was_oom_killed(mounted, "/shoal/gone")


@pytest.mark.parametrize(
    ("parts", "bytes_"),
    [
        (b"cache 9\ninactive_file 1\ntotal_cache 9\ntotal_inactive_file 5\ntotal_active_file 2\n", 5),
        (b"anon 1\nfile 9\ninactive_anon 7\ninactive_file 6\nactive_file 2\n", 6),
        (b"anon 1\n", 0),
    ],
)
def test_files_that_were_read_once_are_not_in_use(parts: bytes, bytes_: int) -> None:
    assert parse_reclaimable_memory(parts) == bytes_


def test_processor_time_is_in_nanoseconds() -> None:
    assert parse_cpu_usage(b"1234\n") == 1234
    assert parse_cpu_usage(b"usage_usec 7\nuser_usec 5\n") == 7000


def test_what_memory_is_made_of_is_asked_again_when_it_changes_or_now_and_then(tmp_path: Path) -> None:
    where = UsagePaths(*(str(tmp_path / name) for name in ("cpu", "memory", "parts")))

    def write(taken: int, inactive: int) -> None:
        Path(where.memory).write_text(f"{taken}\n")
        Path(where.memory_stat).write_text(f"anon 1\ninactive_file {inactive}\n")

    Path(where.cpu).write_text("5\n")
    write(1000, 100)
    account = CgroupUsageReader(where)
    assert account.read() == (5, 900)
    write(1010, 500)
    assert account.read() == (5, 910)
    write(2000, 500)
    assert account.read() == (5, 1500)
    write(2000, 900)
    assert {account.read()[1] for _ in range(MEMORY_STAT_REFRESH_SAMPLES)} == {1500, 1100}
    account.close()


def test_a_container_that_is_gone_leaves_no_file_open(tmp_path: Path) -> None:
    (tmp_path / "cpu").write_text("5\n")
    before = len(list(Path("/proc/self/fd").iterdir()))
    with pytest.raises(FileNotFoundError):
        CgroupUsageReader(UsagePaths(str(tmp_path / "cpu"), str(tmp_path / "memory"), ""))
    assert len(list(Path("/proc/self/fd").iterdir())) == before


@pytest.mark.parametrize(
    "told",
    [
        "8:0 Read 4096\n8:0 Write 512\n8:0 Sync 1\nTotal 4608\n",
        "8:0 rbytes=4096 wbytes=512 rios=1 wios=1 dbytes=0 dios=0\n",
    ],
)
def test_what_was_read_and_written_is_known_by_device(told: str) -> None:
    assert parse_block_io(told) == {"8:0": (4096, 512)}


def test_a_process_that_is_moved_to_where_it_is_stays_there() -> None:
    before = Path("/proc/self/cgroup").read_text()
    warm_up_cgroup_migration()
    assert Path("/proc/self/cgroup").read_text() == before
