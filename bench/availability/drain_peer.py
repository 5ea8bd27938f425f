"""Comparison of a rolling update with host-mode ports on Shoal and Docker swarm mode.

Only host-mode ports work on both: Docker's routing mesh needs IPVS, which the kernel may lack. Each node runs
one task, whose port is closed while the task is replaced. The orchestrators differ in how long that takes and
in how they treat open connections.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

from bench.docker_swarm import DockerSwarm
from bench.engines import ComparedVersions, fetch_version_label
from testkit.drain_rig import IMAGE, NODES, Drill, Phase, measure_phase
from testkit.netlab import Host
from testkit.traffic import Traffic
from testkit.waits import wait_until

DockerCommand = Callable[..., str]
PORT, SERVICE = 8090, "host-ports"


def compare_host_port_updates(drill: Drill, directory: Path) -> tuple[list[Phase], ComparedVersions]:
    """Measure Shoal, then Docker swarm mode, with the same network and client."""
    ours = _measure_update("host-mode ports, shoal", drill.manager.docker, drill.client, drill.addresses)
    swarm = DockerSwarm(
        drill.cluster.lab, directory, "10.93.0", archive=directory / "python.tar", image=IMAGE, managers=NODES
    )
    addresses = [engine.host.address for engine in swarm.managers]
    baseline = _measure_update(
        "host-mode ports, swarm mode", swarm.managers[0].docker, drill.client, addresses
    )
    return [ours, baseline], ComparedVersions(
        fetch_version_label(drill.manager), fetch_version_label(swarm.managers[0])
    )


def _measure_update(name: str, docker: DockerCommand, client: Host, addresses: Sequence[str]) -> Phase:
    flags = (
        "--mode",
        "global",
        "--publish",
        f"mode=host,published={PORT},target=8000",
        "--stop-grace-period",
        "10s",
        "--detach",
    )
    update_flags = ("--update-parallelism", "1", "--update-delay", "0s", "--update-monitor", "500ms")
    docker(
        "service",
        "create",
        "--name",
        SERVICE,
        *flags,
        *update_flags,
        IMAGE,
        "/bin/python",
        "-I",
        "-S",
        "/server.py",
        "8000",
        "polite",
    )

    def probe_nodes() -> bool:
        return all(client.run("curl", "-sS", "-m", "2", f"http://{address}:{PORT}/") for address in addresses)

    def is_updated() -> bool:
        return docker("service", "inspect", "--format", "{{.UpdateStatus.State}}", SERVICE) == "completed"

    def update() -> None:
        docker("service", "update", "--detach", "--env-add", "CHANGE=1", SERVICE)
        wait_until(is_updated, what=f"the update completes ({name})", seconds=120, every=0.2)

    _wait_until_serving(probe_nodes, name)
    with Traffic(client, addresses, port=PORT) as traffic:
        phase = measure_phase(traffic, name, update)
    docker("service", "rm", SERVICE)
    return phase


def _wait_until_serving(probe: Callable[[], bool], name: str) -> None:
    def is_serving() -> bool:
        try:
            return probe()
        except RuntimeError:  # curl fails until the port is open
            return False

    wait_until(is_serving, what=f"every node answers ({name})", seconds=60, every=0.2)
