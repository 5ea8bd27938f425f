"""Benchmark one real node with 5 and 50 projects, with and without a blocklist that grows every second.

    make bench-full_server ENGINE=28
    python -m bench.resources.full_server --source DIRECTORY     measure another checkout, and save nothing

Rounds with and without the blocklist alternate on the same server. The daemon's CPU time includes the commands
that it runs, such as iptables-save. Inspections are counted in dockerd's debug log.
"""

import argparse
import os
import re
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from statistics import mean

from bench.daemon_costs import read_process_seconds
from bench.engines import ComparedVersions, add_engine_option, fetch_version_label, use_engine
from bench.report import Measurement, print_results, publish_results
from bench.resources.full_server_rig import FullServer, start_server
from bench.scalability.nodes import say
from testkit.cluster_rig import REPOSITORY
from testkit.waits import wait_until

FEW_PROJECTS = 5
SETTLE_SECONDS = 2
"""How long the daemon's work after an operation still counts toward it."""
IDLE_SHARE = 0.05
_INSPECTION = re.compile(rb'msg="(?:Calling|handling) GET .*/containers/([^/ ]+)/json')


class Run:
    def __init__(self, server: FullServer, rounds: int) -> None:
        self._server, self._node, self._rounds = server, server.node, rounds
        self._samples = defaultdict[tuple[str, int, bool], list[float]](list)
        """By metric, number of projects and presence of the blocklist."""

    def _record(self, metric: str, value: float, *, has_blocklist: bool = False) -> None:
        self._samples[metric, self._server.projects, has_blocklist].append(value)
        say(f"{self._server.projects} projects{', blocklist' * has_blocklist}: {metric} {value:.3g}")

    def _read_cpu_seconds(self) -> float:
        children = Path(f"/proc/{self._node.pid}/stat").read_text().rpartition(")")[2].split()[13:15]
        return read_process_seconds(self._node.pid) + sum(map(int, children)) / os.sysconf("SC_CLK_TCK")

    def _is_idle(self) -> bool:
        before = self._read_cpu_seconds()
        time.sleep(SETTLE_SECONDS)
        return self._read_cpu_seconds() - before < IDLE_SHARE * SETTLE_SECONDS

    def measure_restarts(self) -> None:
        """A restart lasts until the daemon leads again and is idle."""
        for _ in range(self._rounds):
            self._node.stop()
            self._node.start()
            wait_until(lambda: self._node.get("/nodes")[0]["ManagerStatus"]["Leader"], what="the node leads")
            while not self._is_idle():
                pass
            self._record("restart_cpu", self._read_cpu_seconds())

    def measure_changes(self) -> None:
        """The projects take turns, because repeated crashes of one task would delay its restart."""
        for turn in range(2 * self._rounds):
            has_blocklist, project = turn % 4 in (1, 2), turn % self._server.projects
            with self._server.banning() if has_blocklist else nullcontext():
                time.sleep(SETTLE_SECONDS)
                cpu, inspections = self._measure_up(project)
                self._record("up_cpu", cpu, has_blocklist=has_blocklist)
                self._record("inspections", inspections, has_blocklist=has_blocklist)
                recovery = self._server.crash((project + 1) % self._server.projects)
                self._record("recovery", recovery, has_blocklist=has_blocklist)

    def _measure_up(self, project: int) -> tuple[float, int]:
        with (self._node.folder / "data/engine/dockerd.log").open("rb") as log:
            log.seek(0, os.SEEK_END)
            before = self._read_cpu_seconds()
            self._server.deploy(project)
            time.sleep(SETTLE_SECONDS)
            cpu, inspections = self._read_cpu_seconds() - before, len(_INSPECTION.findall(log.read()))
        assert inspections, "dockerd's log no longer shows inspections"
        return cpu, inspections

    def summarize(self) -> Iterator[Measurement]:
        """Compare means, because a median would hide a periodic check of the firewall."""
        full = self._server.projects
        rows = [
            (metric, f"blocklist_{size}", "s", (size, True), (size, False), goal)
            for metric, goal in (("up_cpu", 1.3), ("recovery", 1.2))
            for size in (FEW_PROJECTS, full)
        ]
        rows.append(
            ("inspections", f"{full}_vs_{FEW_PROJECTS}", "", (full, False), (FEW_PROJECTS, False), 1.5)
        )
        rows.append(("restart_cpu", f"{full}_vs_0", "s", (full, False), (0, False), 2))
        for metric, suffix, unit, *cases, goal in rows:
            ours, peer = ([mean(self._samples[metric, *case])] for case in cases)
            yield Measurement(f"full_server.{metric}_{suffix}", unit, ours, peer, f"ratio <= {goal}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--projects", type=int, default=50)
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--source", type=Path, help="the checkout whose daemon and client to run")
    add_engine_option(parser)
    options = parser.parse_args()
    if options.projects <= FEW_PROJECTS or options.rounds < 1:
        parser.error(f"--projects must be more than {FEW_PROJECTS}, and --rounds must be positive")
    if options.source and not (options.source / "node_agent").is_dir():
        parser.error(f"{options.source} is not a checkout of Shoal")
    use_engine(options.engine)
    source = (options.source or REPOSITORY).resolve()
    with start_server("--engine-option", "debug=true", source=source) as server:
        versions = ComparedVersions(fetch_version_label(server.node), "")
        run = Run(server, options.rounds)
        run.measure_restarts()
        server.fill(FEW_PROJECTS)
        run.measure_changes()
        server.fill(options.projects)
        run.measure_restarts()
        run.measure_changes()
        (print_results if options.source else publish_results)("full_server", [*run.summarize()], versions)


if __name__ == "__main__":
    main()
