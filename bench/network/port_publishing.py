"""Benchmark how long a newly published port takes to become reachable on all five nodes.

    make bench-port_publishing                                three managers, two workers, sixty changes
    .venv/bin/python -m bench.network.port_publishing --changes 20

Latency is measured from sending the service update until the slowest node responds to an external client. It
covers the API request, the Raft commit, allocation, delivery to each node, and programming the kernel.
"""

import argparse
import http.client
import json
import shutil
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

from bench.peers import Connection
from bench.report import Measurement, publish_results, wait_for_idle_cpu
from testkit.cluster_rig import Cluster, Daemon
from testkit.drain_rig import SERVER
from testkit.images import python_archive
from testkit.netlab import Host

FIRST_PORT = 9000
PROPAGATION_TIMEOUT = 10.0


def add_port(connection: Connection, service: str, port: int) -> None:
    current: dict[str, Any] = connection.call("GET", f"/services/{service}")
    spec = current["Spec"]
    ports = [{"Protocol": "tcp", "TargetPort": 8000, "PublishedPort": port, "PublishMode": "ingress"}]
    spec["EndpointSpec"] = {"Mode": "vip", "Ports": ports}
    connection.call("POST", f"/services/{service}/update?version={current['Version']['Index']}", spec)


def wait_for_port(client: Host, addresses: list[str], port: int) -> None:
    """Wait until every node responds on `port`. Raises TimeoutError."""
    deadline = time.monotonic() + PROPAGATION_TIMEOUT
    pending = list(addresses)
    with client.inside():
        while pending:
            if time.monotonic() > deadline:
                raise TimeoutError(f"port {port} is not answered by {', '.join(pending)}")
            pending = [address for address in pending if not _is_serving(address, port)]


def _is_serving(address: str, port: int) -> bool:
    connection = http.client.HTTPConnection(address, port, timeout=1)
    try:
        connection.request("GET", "/")
        return connection.getresponse().status == 200
    except TimeoutError, OSError, http.client.HTTPException:
        time.sleep(0.001)
        return False
    finally:
        connection.close()


def measure(manager: Daemon, client: Host, addresses: list[str], changes: int) -> list[float]:
    connection = Connection(manager.socket)
    times = []
    for number in range(changes):
        wait_for_idle_cpu(timeout=2.0, window=0.2, min_idle=0.7)
        start = time.monotonic()
        add_port(connection, "web", FIRST_PORT + number)
        wait_for_port(client, addresses, FIRST_PORT + number)
        times.append((time.monotonic() - start) * 1000)
    return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--changes", type=int, default=60)
    changes = parser.parse_args().changes
    directory = Path(tempfile.mkdtemp(prefix="shoal-plane-"))
    with Cluster("benchplane", directory, network="10.91.0") as cluster:
        manager = cluster.bring_up(
            managers=3, workers=2, archive=python_archive(directory, SERVER), image="server"
        )
        client = cluster.client()
        manager.docker("network", "create", "--driver", "overlay", "front")
        flags = ("--name", "web", "--replicas", "2", "--network", "front", "--detach")
        manager.docker("service", "create", *flags, "server", "/bin/python", "-I", "-S", "/server.py", "8000")
        manager.wait_running("web", 2)
        times = measure(manager, client, [daemon.address for daemon in cluster.daemons.values()], changes)
    shutil.rmtree(directory, ignore_errors=True)
    ordered = sorted(times)
    p99 = ordered[min(len(ordered) - 1, round(0.99 * len(ordered)))]
    print(json.dumps([round(value) for value in ordered]), f"mean {statistics.mean(times):.0f} ms")
    publish_results(
        "port_publishing",
        [
            Measurement("port_publishing.propagate_p50_ms", "ms", times, target="<= 150"),
            Measurement("port_publishing.propagate_p99_ms", "ms", [p99], target="<= 500"),
        ],
    )


if __name__ == "__main__":
    main()
