"""Services that suffer if a node's tasks are replaced needlessly: a running job, and volumes that don't pin.

They exist only during a round of blips, because longer faults may legitimately move them.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from integration.chaos.healing import NotConverged, wait_for_none
from integration.chaos.history import Invariant
from integration.chaos.workloads import IMAGE
from integration.chaos.world import World
from testkit.api_client import get

_JOB, _DATA = "sentinel-job", "sentinel-data"


@contextmanager
def watching(world: World) -> Iterator[None]:
    """Run the services on all nodes, and report a job that ran twice or a volume that was left behind."""
    user, daemons = world.user, world.cluster.daemons
    for name, flags in (
        (_JOB, ("--mode", "replicated-job")),
        (_DATA, ("--mount", f"source={_DATA}-{{{{.Task.Slot}}}},target=/data")),
    ):
        user.require(
            *("service", "create", "--detach", "--no-resolve-image", "--name", name, "--stop-signal", "KILL"),
            *("--replicas", str(len(daemons)), *flags, IMAGE, "sleep", "1000000"),
        )

    def wait_for_containers(count: int) -> None:
        def find_unfinished() -> Sequence[str]:
            return [name for name in (_JOB, _DATA) if len(_list_containers(world, name)) != count]

        if unfinished := wait_for_none(world, find_unfinished):
            world.history.report(Invariant.CONVERGENCE, f"{unfinished} should have {count} containers")
            raise NotConverged

    wait_for_containers(len(daemons))
    runs, volumes = _list_containers(world, _JOB), _list_volumes(world)
    yield
    wait_for_none(
        world,
        lambda: [name for name, node in user.list_nodes().items() if node["Status"]["State"] != "ready"],
    )
    if repeated := _list_containers(world, _JOB) - runs:
        world.history.report(Invariant.NO_NEEDLESS_RESTART, f"a job ran twice: {sorted(repeated)}")
    if empty := _list_volumes(world) - volumes:
        world.history.report(Invariant.CURRENT_VOLUME, f"tasks moved to empty volumes: {sorted(empty)}")
    user.require("service", "rm", _JOB, _DATA)
    wait_for_containers(0)
    for node, volume in _list_volumes(world):
        daemons[node].engine("volume", "rm", volume)


def _list_containers(world: World, service: str) -> set[str]:
    """Ask the engines for the service's containers that have started, including those that have exited."""
    return {
        container["Names"][0]
        for daemon in world.cluster.daemons.values()
        for container in get(daemon.engine_socket, "/containers/json?all=1")
        if container["Names"][0].startswith(f"/{service}.") and container["State"] != "created"
    }


def _list_volumes(world: World) -> set[tuple[str, str]]:
    return {
        (name, volume["Name"])
        for name, daemon in world.cluster.daemons.items()
        for volume in get(daemon.engine_socket, "/volumes")["Volumes"] or ()
        if volume["Name"].startswith(_DATA)
    }
