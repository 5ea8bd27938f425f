"""Benchmark the CPU cost of proxying engine requests in `shoald` against a plain byte-copying relay.

    make bench-relay

Each relay runs as a process between the same client and a fake engine. CPU time remains comparable on a
loaded machine. Takes about a minute and writes bench/results/relay.json.
"""

import argparse
import asyncio
import os
import signal
import socket
import sys
import tempfile
import threading
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from bench.network.dns import read_cpu_seconds
from bench.report import Measurement, measure_interleaved, publish_results
from node_agent.docker_api.http.listeners import ApiListener
from node_agent.docker_api.http.server import ApiServer
from node_agent.docker_api.passthrough.engine_proxy import EngineProxy
from shoal_common.http.protocol import encode_chunk
from testkit.waits import wait_until
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.client import EngineClient

REQUESTS = 2000
BODY_MIB = 300
CHUNK_SIZE = 32 * 1024
"""Write size of the Docker engine and client, in bytes."""
ARCHIVE_PATH = "/containers/box/archive"


# -- fake engine ---------------------------------------------------------------------------------------------
def run_fake_engine(path: Path) -> None:
    """Serve a large chunked body for `ARCHIVE_PATH`, and a small JSON response for other paths."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen(64)
        while True:
            threading.Thread(target=_serve, args=(listener.accept()[0],), daemon=True).start()


def _serve(client: socket.socket) -> None:
    versions = b'{"ApiVersion": "1.51", "MinAPIVersion": "1.24", "Version": "28.5"}'
    head = b"HTTP/1.1 200 OK\r\nServer: Docker/28.5 (linux)\r\nApi-Version: 1.51\r\n"
    # The client disconnects before the end of a large body.
    with client, suppress(ConnectionError):
        while request := client.recv(CHUNK_SIZE):
            if ARCHIVE_PATH.encode() not in request:
                headers = b"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n" % len(versions)
                client.sendall(head + headers + versions)
                continue
            client.sendall(head + b"Content-Type: application/x-tar\r\nTransfer-Encoding: chunked\r\n\r\n")
            encoded_chunk = encode_chunk(bytes(CHUNK_SIZE))
            for _ in range(BODY_MIB * 2**20 // CHUNK_SIZE):
                client.sendall(encoded_chunk)
            client.sendall(encode_chunk(b""))
            return


Relay = Callable[[socket.socket, Path], Coroutine[None, None, None]]


# -- relays --------------------------------------------------------------------------------------------------
async def run_copy_relay(listener: socket.socket, target: Path) -> None:
    """Run the baseline: a minimal asyncio relay that copies bytes in both directions."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(256 * 1024):
                writer.write(data)
                await writer.drain()
        writer.close()

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_engine, to_engine = await asyncio.open_unix_connection(target)
        await asyncio.gather(copy(reader, to_engine), copy(from_engine, writer))

    server = await asyncio.start_unix_server(relay, sock=listener)
    await server.serve_forever()


async def run_shoal_proxy(listener: socket.socket, target: Path) -> None:
    """Run the API server with only the engine proxy enabled."""
    engine_client = EngineClient(parse_engine_address(f"unix://{target}", {}))
    await ApiServer([], EngineProxy(engine_client), reserved_paths=frozenset()).run(
        [ApiListener(listener, None)]
    )


def _run(relay: Relay, listener: socket.socket, target: Path) -> None:
    asyncio.run(relay(listener, target))


def _fork(run: Callable[[], None]) -> int:
    pid = os.fork()
    if pid:
        return pid
    try:
        run()
    finally:
        os._exit(0)


# -- client --------------------------------------------------------------------------------------------------
def send_requests(path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(path))
        for _ in range(REQUESTS):
            connection.sendall(b"GET /v1.51/containers/json HTTP/1.1\r\nHost: docker\r\n\r\n")
            assert connection.recv(CHUNK_SIZE).startswith(b"HTTP/1.1 200")


def download_archive(path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(path))
        connection.sendall(f"GET /v1.51{ARCHIVE_PATH} HTTP/1.1\r\nHost: docker\r\n\r\n".encode())
        received = 0
        while received < BODY_MIB * 2**20:
            received += len(connection.recv(CHUNK_SIZE))


WORKLOADS: Mapping[str, tuple[str, float, Callable[[Path], None]]] = {
    "a request": ("us", 1e6 / REQUESTS, send_requests),
    f"{BODY_MIB} MiB from the engine": ("ms", 1e3, download_archive),
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    with tempfile.TemporaryDirectory(prefix="shoal-relay-") as name:
        directory = Path(name)
        target = directory / "engine.sock"
        pids = {"engine": _fork(lambda: run_fake_engine(target))}
        try:
            wait_until(target.exists, what="the server in the engine's place listens")
            for variant, relay in (("ours", run_shoal_proxy), ("copy", run_copy_relay)):
                listener = socket.socket(socket.AF_UNIX)
                listener.bind(str(directory / variant))
                listener.listen(64)
                pids[variant] = _fork(partial(_run, relay, listener, target))

            def measure_cpu(run: Callable[[Path], None], variant: str) -> float:
                before = read_cpu_seconds(pids[variant])
                run(directory / variant)
                return read_cpu_seconds(pids[variant]) - before

            runs = {metric: run for metric, (_, _, run) in WORKLOADS.items()}
            samples = measure_interleaved(("ours", "copy"), runs, measure_cpu, rounds=rounds)
        finally:
            for pid in pids.values():
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
    measurements = []
    for metric, (unit, factor, _) in WORKLOADS.items():
        proxy_samples, copy_samples = (
            [factor * value for value in samples[metric, variant]] for variant in ("ours", "copy")
        )
        measurements.append(Measurement(metric, unit, proxy_samples, copy_samples))
    publish_results("relay", measurements)
    return 0


if __name__ == "__main__":
    sys.exit(main())
