"""Benchmark what an `egress` list adds to a task's new connection.

    make bench-egress

A task connects to a host outside the cluster, by its address or after looking up its name. The baseline is a
task on another node, which has no list and so none of its rules. Both ends of a connection are in one thread,
so a sample is the time that the kernel and the node's DNS server take. A name that leads to a new address
costs the most, because the server must allow the address before it answers. Writes bench/results/egress.json.
"""

import argparse
import asyncio
import socket
import statistics
import struct
import tempfile
import time
from collections.abc import Iterator
from ipaddress import IPv4Network
from itertools import count
from pathlib import Path
from typing import NamedTuple

import dns.message

from bench.report import Measurement, publish_results
from shoal_common.rpc import loop
from testkit.plane_rig import Machines, machines, network, rig
from testkit.plane_tasks import Task
from testkit.servers.name_server import NameServer, run_name_server

_NAME, _PORT, _BATCH = "api.example.org", 8443, 50
_OUTSIDE = IPv4Network("198.18.0.0/16")
"""The outside host has all of these addresses."""
_ADDRESS = str(_OUTSIDE[1])
_NETWORK = network(1)
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)
"""Sockets in TIME_WAIT would slow down the later rounds."""


class Case(NamedTuple):
    entries: tuple[str, ...]
    looks_up: bool = False
    has_new_addresses: bool = False


_OTHERS = tuple(f"192.0.2.{number}:{number}" for number in range(1, 100))
CASES = {
    "by address": Case((f"{_ADDRESS}:{_PORT}",)),
    "by address, 100 entries": Case((*_OTHERS, f"{_ADDRESS}:{_PORT}")),
    "by name": Case((f"{_NAME}:{_PORT}",), looks_up=True),
    "by name, new address": Case((f"{_NAME}:{_PORT}",), looks_up=True, has_new_addresses=True),
}


def time_connections(
    task: Task, case: Case, upstream: NameServer, listener: socket.socket, unused: Iterator[int]
) -> float:
    """Return the median microseconds that a connection of one batch takes."""
    query, samples = dns.message.make_query(_NAME, "A").to_wire(), []
    with task.inside(), socket.socket(type=socket.SOCK_DGRAM) as resolver:
        resolver.settimeout(5)
        resolver.connect((_NETWORK.gateway, 53))
        for _ in range(_BATCH):
            address = str(_OUTSIDE[next(unused)]) if case.has_new_addresses else _ADDRESS
            upstream.records[_NAME] = [address]
            start = time.perf_counter()
            if case.looks_up:
                resolver.send(query)
                if socket.inet_aton(address) not in resolver.recv(512):
                    raise RuntimeError(f"{_NAME} did not resolve to {address}")
            with socket.socket() as client:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
                client.connect((address, _PORT))
                samples.append(time.perf_counter() - start)
                accepted, _ = listener.accept()
            accepted.close()
    return statistics.median(samples) * 1e6


async def measure(hosts: Machines, rounds: int) -> list[Measurement]:
    async with rig(hosts, hosts.folder, containers=False, repair_seconds=86_400) as cluster:
        world, unused, measurements = cluster.outside(), count(2), []
        world.run("ip", "route", "add", "local", str(_OUTSIDE), "dev", "lo")
        for node in cluster.nodes:
            node.host.run("ip", "route", "add", str(_OUTSIDE), "via", world.address)
            (node.folder / "resolv.conf").write_text(f"nameserver {world.address}\n")
        cluster.service("app", _NETWORK)
        unlimited = await cluster.run("app", cluster.nodes[0], serve=False)
        with world.inside():
            listener = socket.create_server(("", _PORT))
        with listener, run_name_server(world) as upstream:
            for title, case in CASES.items():
                tasks = (
                    await cluster.run("app", cluster.nodes[1], serve=False, egress=case.entries),
                    unlimited,
                )
                samples = list[float](), list[float]()
                for number in range(rounds):
                    for side in (number % 2, 1 - number % 2):
                        samples[side].append(
                            await asyncio.to_thread(
                                time_connections, tasks[side], case, upstream, listener, unused
                            )
                        )
                measurements.append(Measurement(f"egress.connect {title}", "µs", *samples))
        return measurements


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=20)
    rounds = parser.parse_args().rounds
    with (
        tempfile.TemporaryDirectory(prefix="shoal-egress-") as directory,
        machines("benchegress", Path(directory), hosts=2) as hosts,
    ):
        publish_results("egress", loop.run(measure(hosts, rounds)))


if __name__ == "__main__":
    main()
