"""`shoald` with a probe for `bench.scalability.rollouts`, which answers JSON lines on probe.sock in the exec root.

It is run by path, and imports only what release 1.2.0 has too, so that it can measure another checkout.

A stall is the CPU time that the event loop's thread uses between two wakeups of a short timer. Unlike elapsed
time, it doesn't grow with the machine's other load.
"""

import asyncio
import gc
import json
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Coroutine
from pathlib import Path
from types import FrameType
from typing import Any

import msgspec
from msgspec.structs import replace

from manager.ca.authority import CAKeyPair, issue_node_certificate
from node_agent.main import main
from node_agent.process.memory import collect_if_cheap, trim_heap
from node_agent.process.system import generate_id, generate_serial
from shoal_common.api.changes import Put
from shoal_common.api.states import Role, TaskState
from shoal_common.rpc import loop
from shoal_common.rpc.bootstrap_server import BootstrapServer
from shoal_common.rpc.identity import Identity, create_csr, generate_private_key
from shoal_common.rpc.pending_connections import MAX_PENDING_TOTAL
from testkit.virtual_nodes import propose_in_batches, ready_node_changes

TICK, SAMPLE_INTERVAL = 0.02, 0.008


class Probe:
    def __init__(self) -> None:
        self._root = f"{os.environ['PYTHONPATH']}/"
        self._found: dict[str, Any] = {}
        self._stall, self._is_watching = 0.0, True
        self._samples, self._recent, self._stalled_in = Counter[str](), Counter[str](), Counter[str]()

    async def run_beside(self, daemon: Coroutine[Any, Any, Any]) -> Any:
        folder = Path(sys.argv[sys.argv.index("--exec-root") + 1])
        folder.mkdir(parents=True, exist_ok=True)
        server = await asyncio.start_unix_server(self._serve, str(folder / "probe.sock"))
        watcher = asyncio.create_task(self._watch_stalls())
        try:
            return await daemon
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)
            watcher.cancel()
            server.close()

    async def _watch_stalls(self) -> None:
        while self._is_watching:
            before, self._recent = time.thread_time(), Counter()
            await asyncio.sleep(TICK)
            if (used := time.thread_time() - before) > self._stall:
                self._stall, self._stalled_in = used, self._recent

    def _sample(self, _: int, frame: FrameType | None) -> None:
        names = {"total": 1}
        while frame is not None:
            path, name = frame.f_code.co_filename.removeprefix(self._root), frame.f_code.co_name
            if not path.startswith(("/", ".", "<", "bench", "node_agent/main")) and name[0] != "<":
                names[f"{'/'.join(path[:-3].split('/')[-2:])}:{name}"] = 1
            frame = frame.f_back
        self._samples.update(names)
        self._recent.update(names)

    def _find(self, name: str) -> Any:
        if name not in self._found:
            self._found[name] = next(item for item in gc.get_objects() if type(item).__name__ == name)
        return self._found[name]

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            command, *arguments = json.loads(await reader.readline())
            writer.write(json.dumps(await getattr(self, command)(*arguments)).encode() + b"\n")
        finally:
            writer.close()

    # -- commands --------------------------------------------------------------------------------------------
    async def read(self) -> dict[str, float]:
        snapshot = self._find("Store").snapshot
        return {
            "cpu": time.process_time(),
            "stall": self._stall,
            "version": snapshot.version,
            "term": self._find("Raft").status().term,
            "tasks": len(snapshot.tasks),
            "running": len(snapshot.tasks_by_state(TaskState.RUNNING)),
        }

    async def reset(self, is_profiled: bool) -> None:
        self._stall, self._samples = 0.0, Counter()
        if is_profiled:
            signal.signal(signal.SIGPROF, self._sample)
            signal.siginterrupt(signal.SIGPROF, False)
            signal.setitimer(signal.ITIMER_PROF, SAMPLE_INTERVAL, SAMPLE_INTERVAL)

    async def stop_watching_stalls(self) -> None:
        """Stop the timer, whose wakeups would count as an idle daemon's work."""
        self._is_watching = False

    async def release_memory(self) -> None:
        """Do what the daemon does every 30 s, so that a reading doesn't depend on its moment."""
        collect_if_cheap()
        trim_heap()

    async def read_profile(self) -> dict[str, list[tuple[str, int]]]:
        return {"profile": self._samples.most_common(45), "longest stall": self._stalled_in.most_common(20)}

    async def add_nodes(self, count: int, path: str) -> None:
        """Store workers, and write their identities to a file."""
        cluster, key = self._find("Store").snapshot.cluster, generate_private_key()
        root = CAKeyPair(certificate=cluster.root_ca.cert, key=cluster.root_ca.key.decode())
        ids, identities = [generate_id() for _ in range(count)], []
        for node_id in ids:
            certificate = issue_node_certificate(
                root,
                create_csr(key),
                node_id=node_id,
                role=Role.WORKER,
                cluster_id=cluster.id,
                now=time.time(),
                lifetime=86_400,
                serial=generate_serial(),
            )
            identities.append(Identity(key=key, certificate=certificate, roots=root.certificate))
            await asyncio.sleep(0)
        Path(path).write_bytes(msgspec.msgpack.encode(identities))
        nodes = (change.object for change in ready_node_changes(ids) if isinstance(change, Put))
        changes = (Put(object=replace(node, number=number)) for number, node in enumerate(nodes, 10))
        await propose_in_batches(self._find("RaftProposer"), changes, batch=200)

    async def add_history(self) -> None:
        """Store four stopped tasks in each slot, as after four updates."""
        stopped = TaskState.SHUTDOWN
        changes = (
            Put(
                object=replace(
                    task,
                    id=generate_id(),
                    version=0,
                    attachments=(),
                    desired_state=stopped,
                    status=replace(task.status, state=stopped),
                )
            )
            for task in self._find("Store").snapshot.tasks.values()
            for _ in range(4 * task.is_desired)
        )
        await propose_in_batches(self._find("RaftProposer"), changes, batch=500)


def run() -> None:
    # All simulated workers share one address.
    defaults = BootstrapServer.__init__.__kwdefaults__
    assert defaults is not None
    defaults["max_pending_per_address"] = MAX_PENDING_TOTAL
    run_loop = loop.run
    vars(loop)["run"] = lambda daemon: run_loop(Probe().run_beside(daemon))
    main()
