"""Compares each node's kernel with the data plane's full computation, using `nft` and `bridge` to read it.

A daemon applies changes incrementally, and a resync could repair a mistake before the round ends. The daemons of
a run therefore start from this module, which makes the same comparison before every resync and logs the result.
"""

import asyncio
import json
import logging
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from shoal_common.kernel.netns import enter_netns
from testkit.data_plane.plane_oracle import compute_plan, find_drift
from worker.data_plane.plan.node_state import NodeNetworkState
from worker.data_plane.plan.object_names import derive_mac
from worker.data_plane.runtime_files import STATE_FILE, StateFile

if TYPE_CHECKING:  # A daemon must configure gRPC before anything imports it.
    from testkit.cluster_rig import Daemon

PROGRAM = ("-P", "-m", "integration.chaos.kernel_state")
_MATCH, _MISMATCH = "the kernel matches before a resync", "the kernel differs before a resync"


def _compare(state: NodeNetworkState, node_id: str, namespace: Path | None) -> list[str]:
    """Raises OSError if a task exits in the meantime."""
    differences = find_drift(state, node_id, namespace)
    with enter_netns(namespace):
        entries = json.loads(subprocess.check_output(("bridge", "-j", "fdb", "show")))
    for device, tunnel in compute_plan(state, node_id).tunnels.items():
        actual = {(row["mac"], row["dst"]) for row in entries if row["ifname"] == device and "dst" in row}
        expected = {(derive_mac(address), node) for address, node in tunnel.entries.items()}
        if actual != expected and not tunnel.encrypted:
            differences.append(
                f"{device} has {sorted(actual - expected)} and lacks {sorted(expected - actual)}"
            )
    return differences


def find_differences(daemon: Daemon, node_id: str, tasks: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """In a converged cluster, compare the node's saved state with the managers' tasks and with its kernel."""
    state = StateFile(daemon.folder / "run" / "network" / STATE_FILE).load()
    if node_id not in state.view.peers:
        yield "the saved state does not include the node"
    for service in state.view.services.values():
        saved = {backend.task_id for backend in service.backends if backend.ready}
        running = {
            task["ID"]
            for task in tasks
            if (task["ServiceID"], task["Status"]["State"]) == (service.service_id, "running")
        }
        if saved != running:
            yield f"the ready backends of {service.name} are {sorted(saved)}, not {sorted(running)}"
    yield from _compare(state, node_id, daemon.host.namespace)


def read_comparisons(daemon: Daemon) -> tuple[int, list[str]]:
    """Return how often the daemon's kernel matched before a resync, and the log lines for when it did not."""
    log = daemon.log.read_text(errors="replace")
    return log.count(_MATCH), [line for line in log.splitlines() if _MISMATCH in line]


def main() -> None:
    from node_agent import main as shoald  # noqa: PLC0415
    from worker.data_plane.kernel_datapath import KernelDatapath  # noqa: PLC0415 - only the daemon needs these

    apply, log = KernelDatapath.apply, logging.getLogger("worker.data_plane")
    applied: dict[KernelDatapath, NodeNetworkState] = {}

    async def compare_and_apply(
        datapath: Any, state: NodeNetworkState, *arguments: Any, **options: Any
    ) -> Any:
        """Passes never overlap, so the kernel must be exactly as the last successful one left it."""
        if (previous := applied.pop(datapath, None)) is not None and options["recheck"]:
            with suppress(OSError):
                differences = await asyncio.to_thread(_compare, previous, datapath._node_id, None)
                log.info("%s", f"{_MISMATCH}: {'; '.join(differences)}" if differences else _MATCH)
        result = await apply(datapath, state, *arguments, **options)
        if result.complete and not result.task_errors:
            applied[datapath] = state
        return result

    KernelDatapath.apply = compare_and_apply  # type: ignore[method-assign,assignment]
    shoald.main()


if __name__ == "__main__":
    main()
