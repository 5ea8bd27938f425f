"""Makes background work, such as builds, backups and Git, yield CPU time and memory to running services.

A child process inherits the daemon's protection from the OOM killer and its unit's CPU weight. Niceness
doesn't undo the weight, because it counts only within a cgroup. Everything here is best effort, and blocks.
"""

import os
from contextlib import suppress
from pathlib import Path

BACKGROUND_CGROUP = Path("/sys/fs/cgroup/shoal-background")
CPU_WEIGHTS = {"cpu.weight": 10, "cpu.shares": 102}
"""A tenth of the default, by the name of the control file in cgroup v2 and v1."""
_MAX_OOM_SCORE = 1000


def expose_to_oom_killer(pid: int) -> None:
    """Make the process and its future children the OOM killer's first choice."""
    with suppress(OSError):
        Path(f"/proc/{pid}/oom_score_adj").write_text(str(_MAX_OOM_SCORE))


def move_to_background(pid: int) -> None:
    """Lower the priority of a new child process, and of the children that it already has."""
    expose_to_oom_killer(pid)
    with suppress(OSError):
        if _is_systemd_service():
            BACKGROUND_CGROUP.mkdir(exist_ok=True)
            (BACKGROUND_CGROUP / "cpu.weight").write_text(str(CPU_WEIGHTS["cpu.weight"]))
            (BACKGROUND_CGROUP / "cgroup.procs").write_text(str(pid))
    with suppress(OSError):
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            move_to_background(int(child))


def _is_systemd_service() -> bool:
    """Return True in Shoal's unit on cgroup v2. Other supervisors may rely on children staying in place."""
    is_v2 = os.path.exists(BACKGROUND_CGROUP.with_name("cgroup.controllers"))
    return is_v2 and "/shoald.service\n" in Path("/proc/self/cgroup").read_text()
