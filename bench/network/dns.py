"""Benchmark the query rate and CPU cost of one DNS server process for cluster-internal names.

    make bench-dns                                  a zone of a thousand services, five rounds
    .venv/bin/python -m bench.network.dns --rounds 3

The client is a Python process on the same two cores, so it also limits the query rate. Responses per second
of server CPU time show the capacity of one core.
"""

import argparse
import asyncio
import os
import socket
import struct
import tempfile
import time
from pathlib import Path

from bench.report import Measurement, publish_results, wait_for_idle_cpu
from testkit.netlab import Host, Lab
from worker.data_plane.dns.client import DnsServerClient
from worker.data_plane.plan.zone import DnsClient, NameTargets, NetworkZone, ServiceNames, Zone

GATEWAY = "10.97.0.1"
SERVICES = 1000
MAX_IN_FLIGHT = 64
QUERY_COUNT = 40_000


def build_zone() -> Zone:
    names = {
        f"service-{number}": NameTargets(vips=(f"10.50.{number // 250}.{number % 250 + 2}",))
        for number in range(SERVICES)
    }
    network = NetworkZone(
        network_id="net1",
        name="front",
        subnet="10.97.0.0/16",
        gateway=GATEWAY,
        services={"all": ServiceNames(names=names)},
    )
    return Zone(networks={"net1": network}, clients=(DnsClient(addresses=(GATEWAY,), networks=("net1",)),))


def build_query(number: int) -> bytes:
    name = b"".join(bytes([len(label)]) + label for label in (f"service-{number % SERVICES}".encode(),))
    return struct.pack("!6H", number & 0xFFFF, 0x0100, 1, 0, 0, 0) + name + b"\0" + struct.pack("!2H", 1, 1)


def run_queries(host: Host, port: int) -> float:
    """Send all queries, with MAX_IN_FLIGHT outstanding, and return the elapsed seconds.

    Raises TimeoutError if a query gets no response.
    """
    with host.inside():
        client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with client:
        client.bind((GATEWAY, 0))
        client.connect((GATEWAY, port))
        client.settimeout(5)
        queries = [build_query(number) for number in range(SERVICES)]
        start = time.monotonic()
        for number in range(MAX_IN_FLIGHT):
            client.send(queries[number])
        for number in range(MAX_IN_FLIGHT, QUERY_COUNT + MAX_IN_FLIGHT):
            response = client.recv(512)
            if response[3] & 0x0F or not response[7]:
                raise RuntimeError(f"not answered: {response!r}")
            if number < QUERY_COUNT:
                client.send(queries[number % SERVICES])
        return time.monotonic() - start


def read_cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


async def measure(rounds: int, directory: Path) -> tuple[list[float], list[float]]:
    rates, per_core_rates = [], []
    with Lab("benchdns") as lab:
        host = lab.host("one", f"{GATEWAY}/16")
        control = directory / "dns.sock"
        server = DnsServerClient(
            control=control, namespace=host.namespace, resolv_conf=directory / "resolv.conf"
        )
        try:
            errors = await server.update(build_zone())
            if errors:
                raise RuntimeError(str(errors))
            pid = _find_server_pid(control)
            for _ in range(rounds):
                wait_for_idle_cpu()
                before = read_cpu_seconds(pid)
                elapsed = await asyncio.to_thread(run_queries, host, server.port)
                rates.append(QUERY_COUNT / elapsed)
                per_core_rates.append(QUERY_COUNT / (read_cpu_seconds(pid) - before))
        finally:
            await server.stop()
    return rates, per_core_rates


def _find_server_pid(control: Path) -> int:
    needle = os.fsencode(control)
    pids = [
        int(entry.parent.name)
        for entry in Path("/proc").glob("[0-9]*/cmdline")
        if needle in entry.read_bytes()
    ]
    return pids[0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    with tempfile.TemporaryDirectory(prefix="shoal-bench-dns-") as directory:
        Path(directory, "resolv.conf").write_text("")
        rates, per_core_rates = asyncio.run(measure(rounds, Path(directory)))
    publish_results(
        "dns",
        [
            Measurement("dns.answers_per_s", "/s", rates, target=">= 20000"),
            Measurement("dns.answers_per_core_second", "/s", per_core_rates, target=">= 20000"),
        ],
    )


if __name__ == "__main__":
    main()
