"""Count the requests that a visitor loses in ordinary operations on Shoal, Swarm and Compose.

    make bench-downtime ENGINE=28
    .venv/bin/python -m bench.availability.downtime --engine 28 --system shoal --row volume --start-seconds 4

Each measurement deploys the application afresh. The systems run side by side, on separate hosts. The results
are merged into bench/results/downtime.json, from which `make docs` generates the manual's tables. The exit
code is 1 if a measurement is incomplete, or if Shoal loses a request that it should have saved.
"""

import argparse
import subprocess
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import product
from pathlib import Path
from threading import Lock
from typing import Any, NamedTuple

from bench.availability.downtime_app import CRASH_AFTER
from bench.availability.downtime_systems import SUBNET, Compose, Shoal, Site, Swarm, System
from bench.availability.downtime_visitor import REQUESTS_PER_SECOND, Visit, Visitor
from bench.engines import ROOT, ComparedVersions, add_engine_option, use_engine
from bench.report import Measurement, save_partial_results
from testkit.cluster_rig import Cluster
from testkit.netlab import run_parallel
from testkit.waits import wait_until

SYSTEMS: dict[str, Callable[[Cluster], System]] = {"shoal": Shoal, "swarm": Swarm, "compose": Compose}
START_SECONDS = (1, 4)
SETTLE_SECONDS = 5
"""An operation is over once the site has answered correctly for this long."""
PATIENCE = 90
"""Seconds after which a measurement counts as incomplete."""
BROKEN_SECONDS = 20
"""How long the visitor stays after the start of a release that answers 500."""


class Row(NamedTuple):
    """An operation: either a deployment with `changes`, or `action`."""

    title: str
    site: Site = Site()
    changes: dict[str, Any] | None = None
    action: Callable[[System, Visitor], object] | None = None
    replaces_process: bool = True
    """Whether the operation is over only when another process answers."""
    starts_on_worker: bool = False
    age: float = 0
    """Seconds for which the application runs first."""
    duration: float = 0
    """The visitor stays for at least this many seconds."""
    systems: Sequence[str] = tuple(SYSTEMS)


_FRAGILE: dict[str, Any] = {"replaces_process": False, "systems": ["shoal"]}
ROWS = {
    "release": Row("A good release", changes={"release": "new"}),
    "volume": Row("The same with a writable volume", Site(has_volume=True), {"release": "new"}),
    "api": Row("A release of an API behind a frontend", Site(has_frontend=True), {"release": "new"}),
    "crashing": Row(
        f"A release that crashes after {CRASH_AFTER} s",
        changes={"release": "crashing"},
        duration=2 * CRASH_AFTER + 12,
    ),
    "fragile": Row("A release that crashes on its first request", changes={"release": "fragile"}, **_FRAGILE),
    "reserve": Row("The same with a reserve", Site(has_reserve=True), {"release": "fragile"}, **_FRAGILE),
    "failing": Row(
        "A release that answers 500",
        Site(has_health_check=True),
        {"release": "failing"},
        duration=BROKEN_SECONDS,
    ),
    "unchecked": Row(
        "The same without a health check",
        changes={"release": "failing"},
        duration=BROKEN_SECONDS,
        systems=["shoal"],
    ),
    "crash": Row(
        "A crash without a recent release", action=lambda _, visitor: visitor.request(path="/crash"), age=12
    ),
    "drain": Row(
        "A drain of the node with both replicas",
        Site(replicas=2),
        action=lambda system, _: system.set_availability(worker="drain"),
        starts_on_worker=True,
        systems=["shoal", "swarm"],
    ),
    "scale": Row(
        "Scaling from three replicas to one", Site(replicas=3), {"replicas": 1}, replaces_process=False
    ),
    "daemon": Row(
        "A restart of the daemon", action=lambda system, _: system.restart_daemon(), replaces_process=False
    ),
    "restart": Row("A restart of the service", action=lambda system, _: system.restart_service()),
    "variable": Row("A changed variable", changes={"greeting": "welcome"}),
}


def measure(system: System, visitor: Visitor, row: Row, start_seconds: int) -> list[Visit]:
    """Deploy the site, and return the requests that began during the row's operation."""
    site = row.site._replace(start_seconds=start_seconds)
    changed = site._replace(**row.changes or {})
    wait = partial(wait_until, seconds=PATIENCE, every=0.2)
    if row.starts_on_worker:
        system.set_availability(manager="pause")
    system.deploy(site)
    wait(lambda: not visitor.request().error, what="the site answers")
    with visitor.browse() as visits:
        time.sleep(row.age)
        wait(lambda: has_settled(visits, 0, seconds=2), what="the site is steady")
        replaced = {visit.page for visit in visits} if row.replaces_process else set()
        started_at = time.monotonic()
        if row.action is None:
            system.deploy(changed)
        else:
            row.action(system, visitor)
        returned_at = time.monotonic()
        time.sleep(max(0, started_at + row.duration - returned_at))
        if changed.release == "crashing":  # The old process may return, but a new one must have crashed.
            replaced = set([visit.page for visit in visits if visit.page.startswith("crashing")][:1])
            if not replaced:
                raise RuntimeError("the release has never answered")
        if changed.release != "failing":  # After that one, the site may never recover.
            wait(lambda: has_settled(visits, returned_at, replaced), what="the operation is over")
    return [visit for visit in visits if visit.started_at >= started_at]


def has_settled(
    visits: Sequence[Visit], since: float, gone: Collection[str] = (), seconds: int = SETTLE_SECONDS
) -> bool:
    """Return True if the latest requests all succeeded promptly, and none got a page in `gone`."""
    count = seconds * REQUESTS_PER_SECOND
    latest = [visit for visit in visits if visit.started_at >= since][-count:]
    return len(latest) == count and not any(
        visit.error or visit.seconds > 1 or visit.page in gone for visit in latest
    )


def run_system(name: str, rows: Sequence[str], starts: Sequence[int], results_lock: Lock) -> bool:
    """Measure and save each row that applies to the system. Return False if the run counts as failed."""
    is_ok = True
    with (
        tempfile.TemporaryDirectory(prefix="shoal-downtime-", ignore_cleanup_errors=True) as directory,
        Cluster(name, Path(directory), network=SUBNET) as cluster,
    ):
        system = SYSTEMS[name](cluster)
        visitor = Visitor(cluster.client(), system.address)
        for start_seconds, row in product(starts, (row for row in rows if name in ROWS[row].systems)):
            key = format_key(name, row, start_seconds)
            try:
                visits = measure(system, visitor, ROWS[row], start_seconds)
            except RuntimeError, TimeoutError, AssertionError:
                print(f"{key}: incomplete\n{traceback.format_exc()}", flush=True)
                is_ok = False
            else:
                errors = Counter(visit.error for visit in visits if visit.error)
                wait = max(visit.seconds for visit in visits)
                print(
                    f"{key}: {errors.total()} of {len(visits)} failed, longest wait {wait:.1f} s",
                    *errors.items(),
                    flush=True,
                )
                measurements = [
                    Measurement(f"{key}: failed", f"of {len(visits)}", [errors.total()]),
                    Measurement(f"{key}: longest wait", "s", [wait]),
                ]
                with results_lock:
                    save_partial_results("downtime", measurements, ComparedVersions(system.version, ""))
                is_ok &= not errors or name != "shoal" or row in ("unchecked", "fragile", "reserve")
            if ROWS[row].starts_on_worker:
                system.set_availability()
            system.down()
    return is_ok


def format_key(system: str, row: str, start_seconds: int) -> str:
    return f"{system}, {row}, {start_seconds} s to listen"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--system", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--row", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--start-seconds", nargs="+", type=int, choices=START_SECONDS, default=START_SECONDS)
    add_engine_option(parser)
    args = parser.parse_args()
    use_engine(args.engine)
    subprocess.run((ROOT / "packaging/engines.sh", "traefik", "compose"), check=True)
    lock = Lock()
    outcomes = run_parallel(lambda name: run_system(name, args.row, args.start_seconds, lock), args.system)
    return 0 if all(outcomes) else 1


if __name__ == "__main__":
    sys.exit(main())
