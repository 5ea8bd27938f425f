"""Every line of a service's log reaches every reader, however slow it is, and also if tasks or managers end
meanwhile; missing lines are reported.
"""

import asyncio
import re
import subprocess
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack, aclosing, closing
from typing import Any

import pytest

from shoal.client.connection.endpoint import parse_endpoint
from shoal.console import api_client as console
from shoal.console import channels
from testkit.assertions import fails_with
from testkit.cluster_rig import Cluster, Daemon
from testkit.forked_cli import shoal
from testkit.waits import WAIT_TIMEOUT, wait_until
from worker.logs.chunks import ROTATION_GAP_MESSAGE

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.usefixtures("tidy")]
LINES = 40_000
ALL = [str(number) for number in range(1, LINES + 1)]
LOST = ROTATION_GAP_MESSAGE.decode().strip()


def create(manager: Daemon, name: str, script: str, *flags: str) -> None:
    quick = ("--detach", "--no-resolve-image", "--stop-grace-period", "0s")
    manager.docker(
        "service",
        "create",
        *quick,
        "--name",
        name,
        *flags,
        "shoal-lab",
        "sh",
        "-c",
        f"{script}; exec sleep 100000",
    )


def wait_said(manager: Daemon, name: str, last: str) -> None:
    wait_until(
        lambda: manager.docker("service", "logs", "--raw", "-n", "1", name) == last,
        what="it has said all",
        seconds=120,
    )


class Reader:
    """`service logs` of a client that takes so many bytes and then rests.

    What it read, both streams as one, and how it ended.
    """

    def __init__(self, daemon: Daemon, *arguments: str, chunk: int = 1 << 20, rest: float = 0.0) -> None:
        command = ("docker", "-H", daemon.url, "service", "logs", "--raw", *arguments)
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        self.stderr_tail = b""
        self._chunk, self._rest = chunk, rest
        self._reading = threading.Thread(target=self._read)
        self._reading.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as said:
            while piece := said.read1(self._chunk):  # type: ignore[attr-defined]
                self.stderr_tail += piece
                time.sleep(self._rest)

    def end(self) -> tuple[Sequence[str], int]:
        self._reading.join(WAIT_TIMEOUT)
        return self.stderr_tail.decode().splitlines(), self.process.wait(WAIT_TIMEOUT)

    def __enter__(self) -> Reader:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait(WAIT_TIMEOUT)
        self._reading.join(WAIT_TIMEOUT)


@pytest.mark.soak
def test_each_of_several_readers_gets_every_line(cluster: Cluster, manager: Daemon) -> None:
    create(manager, "many", f"seq {LINES}")
    wait_said(manager, "many", ALL[-1])
    other = next(
        cluster.daemons[name] for name in ("m2", "m3") if cluster.daemons[name] is not cluster.leader()
    )
    with ExitStack() as stack:
        readers = [
            stack.enter_context(Reader(other, "many", chunk=8000, rest=rest)) for rest in (0, 0, 0, 0.02)
        ]
        assert [reader.end() for reader in readers] == [(ALL, 0)] * 4


@pytest.mark.soak
def test_a_reader_goes_on_after_its_node_s_daemon_was_killed(cluster: Cluster, manager: Daemon) -> None:
    worker = cluster.daemons["w1"]
    create(manager, "many", f"seq {LINES * 5}", "--constraint", "node.hostname==w1")
    wait_said(manager, "many", str(LINES * 5))
    with Reader(manager, "many", chunk=8000, rest=0.02) as reader:
        wait_until(lambda: reader.stderr_tail, what="it has begun")
        worker.kill()
        worker.start()
        lines, status = reader.end()
    assert (len(lines), lines[-1], status) == (LINES * 5, str(LINES * 5), 0)


def test_a_manager_that_is_killed_under_a_reader_is_an_error(cluster: Cluster, manager: Daemon) -> None:
    other = next(
        cluster.daemons[name] for name in ("m2", "m3") if cluster.daemons[name] is not cluster.leader()
    )
    create(manager, "talk", "echo hello")
    wait_said(manager, "talk", "hello")
    with Reader(other, "-f", "talk") as reader:
        wait_until(lambda: reader.stderr_tail, what="it has begun")
        other.kill()
        _, status = reader.end()
        other.start()
    assert status != 0


def test_where_a_rotation_was_faster_than_the_reader_a_line_says_so(manager: Daemon) -> None:
    small = ("--log-driver", "json-file", "--log-opt", "max-size=50k", "--log-opt", "max-file=2")
    create(
        manager,
        "much",
        (
            "echo 0; sleep 2; for i in $(seq 0 39); do seq $((i*1000+1)) $((i*1000+1000)); usleep 50000; "
            f"done; echo {LINES + 1}"
        ),
        *small,
    )
    with Reader(manager, "-f", "much", chunk=2000, rest=0.02) as reader:
        wait_until(
            lambda: reader.stderr_tail.endswith(f"\n{LINES + 1}\n".encode()),
            what="it has come to the end",
            seconds=120,
        )
        manager.docker("service", "rm", "much")
        lines, status = reader.end()
    before = -1
    for line in lines:
        if line == LOST:
            before = -1
        elif re.fullmatch(r"\d+", line):
            assert before in (-1, int(line) - 1), f"after {before} comes {line}, and nothing says why"
            before = int(line)
    assert (LOST in lines) == (status != 0)


def test_nodes_send_only_what_is_searched_for(manager: Daemon) -> None:
    create(manager, "many", "seq 13000; echo oops >&2", "--replicas", "2")

    def found(*flags: str) -> tuple[list[bytes], list[bytes], int]:
        done = shoal("-H", manager.url, "service", "logs", "--raw", *flags, "many")
        return sorted(done.stdout.split()), done.stderr.split(), done.returncode

    wait_until(
        lambda: found("--errors") == ([], [b"oops"] * 2, 0), what="what went to stderr, and nothing else"
    )
    # The engine writes down each stream by itself: the last error may come before the numbers.
    both = ([b"12345"] * 2 + [b"2345"] * 2, [b"oops"] * 2, 0)
    wait_until(lambda: found("--grep", "^1?2345$|oops") == both, what="the lines that match, and no others")
    assert found("--grep", "no such line") == ([], [], 0)
    with fails_with("'('", "Unmatched ( or"):
        manager.shoal("service", "logs", "--grep", "(", "many")


def test_long_lines_of_several_tasks_are_whole_in_both_clients_and_the_console(manager: Daemon) -> None:
    create(
        manager,
        "long",
        "for i in 1 2 3; do head -c 40000 /dev/zero | tr '\\0' x; echo; done",
        "--replicas",
        "3",
    )

    def whole(said: str) -> bool:
        lines = said.splitlines()
        return len(lines) == 9 and all(
            re.fullmatch(r"long\.[123]\.\w+@\w+ +\| x{40000}", line) for line in lines
        )

    for client in (manager.shoal, manager.docker):
        wait_until(
            lambda client=client: whole(client("service", "logs", "long")),
            what="nine lines, with a prefix each",
        )

    async def in_console() -> list[dict[str, Any]]:
        found = list[dict[str, Any]]()
        with closing(console.DaemonClient(parse_endpoint(manager.url))) as daemon:
            async with (
                asyncio.timeout(WAIT_TIMEOUT),
                aclosing(channels.stream_logs(daemon, {"service": "long"})) as batches,
            ):
                while len(found) < 9:
                    found += await anext(batches)
        return found

    lines = asyncio.run(in_console())
    assert {line["text"] for line in lines} == {"x" * 40000}
    assert len({line["task"] for line in lines}) == 3
