"""While a service grows and shrinks again, its VIP and its port reach exactly the ready tasks.

The data planes receive deltas. Each task listens from its start until the end of the test, so a task that is not
ready, or has stopped, notices any connection that it receives. `test_cluster_scaling.py` has real daemons.
"""

import selectors
import socket
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from random import Random

import pytest

from integration.network.test_network_load_balancing import WEB, pytestmark
from testkit.plane_rig import Machines, network, rig
from testkit.plane_tasks import Task
from testkit.plane_traffic import PORT, EnterNamespace
from testkit.sampling import SEED
from testkit.spread import assert_even_spread
from testkit.waits import WAIT_TIMEOUT

__all__ = ["pytestmark"]
CONNECTIONS_PER_STEP = 20


class Backends:
    """The listening sockets of a service's tasks, and the ways to reach them."""

    def __init__(self, stack: ExitStack, paths: dict[str, tuple[EnterNamespace, str, int]]) -> None:
        self._stack, self._paths = stack, paths
        self._listeners = stack.enter_context(selectors.DefaultSelector())
        self.ready: dict[str, Task] = {}

    def listen(self, task: Task) -> None:
        with task.inside():
            listener = self._stack.enter_context(socket.create_server(("0.0.0.0", PORT)))
        self._listeners.register(listener, selectors.EVENT_READ, (listener, task.id))

    def _connect(self, address: str, port: int) -> str:
        with socket.socket() as client:
            client.settimeout(WAIT_TIMEOUT)
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")  # leaves no TIME_WAIT
            client.connect((address, port))
            events = self._listeners.select(WAIT_TIMEOUT)
            assert events, f"no task received the connection from {client.getsockname()} to {address}:{port}"
            ((key, _),) = events
            listener, task_id = key.data
            accepted, _ = listener.accept()
        accepted.close()
        return str(task_id)

    def check(self, *, spread: bool) -> None:
        for name, (inside, address, port) in self._paths.items():
            connect, what = partial(self._connect, address, port), f"{name}, {len(self.ready)} tasks"
            with inside():
                if spread:
                    assert_even_spread(connect, self.ready, what=what)
                else:
                    assert {connect() for _ in range(CONNECTIONS_PER_STEP)} <= self.ready.keys(), what


@pytest.mark.parametrize(
    ("replicas", "seed"),
    [
        (20, 0),
        pytest.param(70, SEED, marks=pytest.mark.soak),
        *(pytest.param(70, SEED + n, marks=pytest.mark.nightly) for n in (1, 2)),
    ],
)
async def test_connections_reach_the_ready_tasks_evenly_while_a_service_scales(
    there: Machines, tmp_path: Path, replicas: int, seed: int
) -> None:
    random, overlay = Random(seed), network(1)
    async with rig(there, tmp_path, hosts=2, containers=False) as cluster:
        first = cluster.nodes[0]
        cluster.service("client", overlay)
        cluster.service("web", overlay, ports=[WEB])
        client = await cluster.run("client", first, serve=False)
        paths = {
            "VIP": (client.inside, cluster.vip("web"), PORT),
            "published port": (cluster.outside().inside, first.host.address, WEB.published_port),
        }

        async def restart() -> None:
            """Before any manager has sent anything, the new data plane serves what the previous one saved."""
            await first.stop()
            await first.start()
            backends.check(spread=False)
            await cluster.tell()

        with ExitStack() as stack:
            backends = Backends(stack, paths)
            for size in range(1, replicas + 1):
                task = await cluster.start("web", random.choice(cluster.nodes))  # needs no VIPs of its own
                backends.listen(task)
                await cluster.set_ready(task, ready=True)
                backends.ready[task.id] = task
                if size == 20:
                    await restart()
                backends.check(spread=size in (2, 9, replicas))
            for size in range(replicas - 1, 0, -1):
                task = backends.ready.pop(random.choice(sorted(backends.ready)))
                await cluster.set_ready(task, ready=False)
                backends.check(spread=size in (31, 7, 2))
                await cluster.end(task)
                if size == 12:
                    await restart()
