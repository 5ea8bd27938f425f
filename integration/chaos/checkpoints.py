"""Measures the daemons in the same state each time: the initial roles and leader, and no tasks.

Memory and open files follow a node's role and tasks, so samples of different states are not comparable.
"""

import os
import re
import signal
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from integration.chaos import workloads
from integration.chaos.growth import Usage
from integration.chaos.healing import Healing, NotConverged, wait_for_none
from integration.chaos.history import Invariant
from integration.chaos.measured_daemon import MAX_TRACKED_REQUESTS, get_report_path
from integration.chaos.world import World
from node_agent.process.memory import RELEASE_INTERVAL
from testkit.api_client import get, send_request
from testkit.cluster_rig import Daemon
from testkit.waits import wait_until

_MANAGERS = ("m1", "m2", "m3")
_LEADER = "m1"


def warm_up(world: World) -> None:
    """Fill the bounded buffers and load the lazily imported modules, which would look like a leak.

    Workers take part as managers, because they may be promoted later and keep both afterward.
    """
    user = world.user
    _set_managers(world, list(world.cluster.daemons))
    for name in world.cluster.daemons:
        world.deploy_stack(node=name)
        user.run("service", "scale", "--detach", f"{workloads.STACK}_api=2", node=name)
    world.is_stack_edited = True
    manager = world.cluster.daemons[user.managers[0]]
    for _ in range(MAX_TRACKED_REQUESTS // 2):
        send_request(manager, "POST", "/configs/create", {"Name": "warm-up", "Data": "eA=="})
        response = send_request(manager, "DELETE", "/configs/warm-up")
        if response.status != 204:
            raise RuntimeError(f"cannot remove the config warm-up: {response.body}")


def measure_at_rest(world: World) -> Mapping[str, Usage]:
    """Return each daemon's lowest usage during one period of its garbage collection and heap trimming.

    The services are scaled to zero rather than removed, so that whatever accumulates for them stays.
    """
    user, daemons = world.user, world.cluster.daemons
    _set_managers(world, _MANAGERS)
    replicas = {
        name: mode["Replicas"]
        for name, service in user.list_services().items()
        if (mode := service["Spec"]["Mode"].get("Replicated"))
    }
    user.require("service", "scale", "--detach", *(f"{name}=0" for name in replicas))
    if obstacles := wait_for_none(world, lambda: _list_containers(world) or _replace_leader(world)):
        world.history.report(Invariant.CONVERGENCE, f"the cluster is not at rest: {'; '.join(obstacles)}")
        raise NotConverged
    world.history.record("the cluster is at rest")
    samples: dict[str, list[Usage]] = {name: [] for name in daemons}
    deadline = time.monotonic() + RELEASE_INTERVAL + 10
    while time.monotonic() < deadline:
        time.sleep(1)
        for name, daemon in daemons.items():
            samples[name].append(measure_daemon(daemon))
    user.require("service", "scale", "--detach", *(f"{name}={count}" for name, count in replicas.items()))
    for name in workloads.REPLICAS:  # or a rollback would return to zero replicas
        user.require(
            "service", "update", "--detach", "--label-add", f"checkpoint={next(world.versions)}", name
        )
    Healing(world).run()
    return {name: Usage(*map(min, zip(*rows, strict=True))) for name, rows in samples.items()}


def _set_managers(world: World, managers: Sequence[str]) -> None:
    """Promote before demoting, so that there are never fewer than three managers."""
    for command, names in (
        ("promote", set(managers) - set(world.user.managers)),
        ("demote", set(world.user.managers) - set(managers)),
    ):
        if names:
            world.user.require("node", command, *sorted(names))
            Healing(world).run()


def _list_containers(world: World) -> Sequence[str]:
    return [
        f"{container['Names'][0]} is running on {name}"
        for name, daemon in world.cluster.daemons.items()
        for container in get(daemon.engine_socket, "/containers/json")
    ]


def _replace_leader(world: World) -> Sequence[str]:
    """Force an election if the wrong manager leads, by pausing it. No command transfers leadership."""
    world.observe()
    if (leader := world.leader) == _LEADER:
        return ()
    pid = world.cluster.daemons[leader].pid
    os.kill(pid, signal.SIGSTOP)
    try:
        time.sleep(4)
    finally:
        os.kill(pid, signal.SIGCONT)
    return [f"{leader} is the leader"]


def measure_daemon(daemon: Daemon) -> Usage:
    report = get_report_path(daemon.pid)
    report.unlink(missing_ok=True)
    os.kill(daemon.pid, signal.SIGUSR1)
    wait_until(report.exists, what=f"{daemon.name} reports its heap")
    malloc, blocks = map(int, report.read_text().split())
    (resident,) = re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{daemon.pid}/status").read_text())
    files = len(os.listdir(f"/proc/{daemon.pid}/fd"))
    return Usage(round(int(resident) / 2**10, 1), round(malloc / 2**20, 1), blocks, files)
