"""Worker-only daemon for crash tests that use SIGKILL.

    python -m testkit.engines.worker_process ENGINE DIRECTORY < assignments > statuses

Each input line is a base64-encoded Assignments message. Each output line is a task status in JSON.
"""

import asyncio
import base64
import sys
from pathlib import Path
from random import Random

import msgspec

from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background, wait_first
from shoal_common.api.assignment import Assignments
from testkit.fakes.local_images import local_images
from testkit.fakes.memory_sandbox import MemorySandbox
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.engine import DockerEngine
from worker.reporter import StatusReporter
from worker.tasks.container_plan import HostInfo
from worker.tasks.context import WorkerDependencies
from worker.tasks.journal import Journal
from worker.tasks.secrets_configs import TaskFileManager, ensure_tmpfs
from worker.volumes.freeze_tracker import FreezeTracker
from worker.worker import Worker

HOST = HostInfo(node_id="node1", cluster_id="c1", hostname="h1", architecture="x86_64")


def build_worker(address: str, directory: Path) -> tuple[Worker, StatusReporter, DockerEngine, MemorySandbox]:
    clock = SystemClock()
    ensure_tmpfs(directory / "secrets")
    engine = DockerEngine(parse_engine_address(address), clock=clock)
    reporter = StatusReporter(clock)
    sandbox = MemorySandbox()
    ports = WorkerDependencies(
        engine=engine,
        images=local_images(engine, clock),
        sandbox=sandbox,
        journal=Journal(directory / "worker", node_id=HOST.node_id, cluster_id=HOST.cluster_id, clock=clock),
        dependencies=TaskFileManager(directory / "secrets"),
        reporter=reporter,
        clock=clock,
        rng=Random(1),
        standstills=FreezeTracker(clock),
    )
    return Worker(HOST, ports, cores=2), reporter, engine, sandbox


async def main(address: str, directory: Path) -> None:
    worker, reporter, engine, _ = build_worker(address, directory)

    async def write_statuses() -> None:
        async for message in reporter.messages():
            for status in message.statuses:
                sys.stdout.write(msgspec.json.encode(status).decode() + "\n")
            sys.stdout.flush()
            reporter.acknowledge(message.sequence)

    async def read_assignments() -> None:
        reader = asyncio.StreamReader(limit=1 << 22)
        await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
        )
        while line := await reader.readline():
            worker.assign(msgspec.msgpack.decode(base64.b64decode(line), type=Assignments))

    try:
        async with background(worker.run, write_statuses):
            await wait_first(read_assignments)
    finally:
        engine.close()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], Path(sys.argv[2])))
