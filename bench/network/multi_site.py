"""Benchmark connectivity outages in a multi-site cluster after network changes.

    make bench-multi_site

Five hosts in network namespaces form a swarm over WireGuard: two public, two behind NAT with the same private
address, and one IPv6-only. Every pair pings through the tunnel at 20 Hz. The metric is the longest gap
between replies, for the worst and the median pair. Pairs that include a host that is down are excluded. Falls
back to `wireguard-go` if the kernel lacks WireGuard. Writes bench/results/multi_site.json.
"""

import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from itertools import permutations
from pathlib import Path
from statistics import median

from bench.report import Measurement, publish_results
from testkit.cluster_rig import Daemon
from testkit.images import busybox_archive
from testkit.multi_site_rig import MultiSiteRig
from testkit.netlab import IMAGE, run_parallel
from testkit.pings import Pings
from testkit.waits import wait_until

STALL_DURATION = 4.0
"""Seconds for which the uplink of a NATed host drops all traffic."""
OBSERVATION_TIME = 40.0
"""Seconds to observe after each change."""
MAX_HEALTHY_GAP = 0.5
"""A pair counts as connected if it replied within this many seconds."""


class Swarm:
    """A five-node, multi-site swarm connected by a WireGuard mesh."""

    def __init__(self, places: MultiSiteRig, directory: Path) -> None:
        self.places = places
        self.first = places.public("m1", "203.0.113.1/24", "2001:db8::1/64")
        others = (
            places.public("m2", "203.0.113.2/24", "2001:db8::2/64"),
            places.home("m3", outside="203.0.113.21/24"),
            places.home("w1", outside="203.0.113.22/24"),
            places.public("w2", "2001:db8::5/64"),
        )
        archive = busybox_archive(directory)

        def start_daemon(daemon: Daemon) -> None:
            daemon.start()
            daemon.import_image(IMAGE, archive, "ENV PATH=/bin")

        run_parallel(start_daemon, (self.first, *others))
        self.first.shoal("swarm", "init", "--wireguard")
        self.join_times = [self._join(daemon) for daemon in others]

    def _join(self, daemon: Daemon) -> float:
        """Join the node to the swarm and return the duration of `swarm join` in seconds."""
        role = "manager" if daemon.name.startswith("m") else "worker"
        token = self.first.shoal("swarm", "join-token", "-q", role).strip()
        manager_address = "[2001:db8::1]:2377" if daemon.name == "w2" else "203.0.113.1:2377"
        start = time.monotonic()
        daemon.shoal("swarm", "join", "--token", token, manager_address)
        return time.monotonic() - start

    def create_pings(self) -> Pings:
        addresses = {
            node["Description"]["Hostname"]: node["Status"]["Addr"] for node in self.first.get("/nodes")
        }
        hosts = {name: daemon.host for name, daemon in self.places.daemons.items()}
        return Pings(hosts, {pair: addresses[pair[1]] for pair in permutations(sorted(addresses), 2)})


def measure_outages(
    pings: Pings, change: Callable[[], object], *, excluded_host: str = ""
) -> Sequence[float]:
    """Apply `change` and return the longest outage of each pair, in ascending order."""

    def is_fully_connected() -> bool:
        since = time.monotonic()
        time.sleep(MAX_HEALTHY_GAP)
        return max(pings.gaps(since).values()) < MAX_HEALTHY_GAP

    wait_until(is_fully_connected, what="all pairs answer")
    start = time.monotonic()
    change()
    time.sleep(OBSERVATION_TIME)
    return sorted(gap for pair, gap in pings.gaps(start).items() if excluded_host not in pair)


def main() -> int:
    if shutil.which("wireguard-go") is None:
        print("bench.network.multi_site needs wireguard-go: apt-get install wireguard-go", file=sys.stderr)
        return 1
    directory = Path(tempfile.mkdtemp(prefix="shoal-places-"))
    measurements = []
    with MultiSiteRig("places", directory) as places:
        swarm = Swarm(places, directory)
        measurements.append(Measurement("multi_site.join", "s", swarm.join_times))
        relay_host = places.daemons["m2"].host

        def stall() -> None:
            places.internet.unplug("r-w1")
            time.sleep(STALL_DURATION)
            places.internet.plug("r-w1")

        changes: Sequence[tuple[str, str, Callable[[], object], str]] = (
            (
                "router",
                "a home's router gets another address",
                lambda: places.move("w1", "203.0.113.32/24"),
                "",
            ),
            (
                "host",
                "a public host gets other addresses",
                lambda: places.move("m2", "203.0.113.42/24", "2001:db8::42/64"),
                "",
            ),
            (
                "leader",
                "the leader's host gets other addresses",
                lambda: places.move("m1", "203.0.113.41/24", "2001:db8::41/64"),
                "",
            ),
            ("stall", f"a home's line stalls for {STALL_DURATION:g} s", stall, ""),
            ("relay", "a relay dies", lambda: relay_host.run("ip", "link", "set", "eth0", "down"), "m2"),
        )
        with swarm.create_pings() as pings:
            for name, description, change, excluded_host in changes:
                gaps = measure_outages(pings, change, excluded_host=excluded_host)
                print(f"{description}: {median(gaps):.1f} s, worst pair {gaps[-1]:.1f} s", flush=True)
                measurements.append(Measurement(f"multi_site.{name}", "s", [*gaps]))
    shutil.rmtree(directory, ignore_errors=True)
    publish_results("multi_site", measurements)
    return 0


if __name__ == "__main__":
    sys.exit(main())
