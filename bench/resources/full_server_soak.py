"""Check that a full server keeps serving through bans, deployments, crashes and restarts of its daemon.

    python -m bench.resources.full_server_soak [--minutes 60] [--projects 50] [--engine 28]

Visitors of an untouched project use its hostname, a published port and a lasting connection, each over IPv4 and
IPv6. Before and after the measured period, the daemon is restarted twice, with SIGKILL and with SIGTERM.
Each third of the period must span several compactions of the Raft log, because memory rises and falls with it.
A bounded history looks like a leak until it is full, so the stored ones are filled first. Cheap writes
before each operation then keep replacing their contents, and take the Raft log through its compactions.

The run continues after a failure. The exit status is 1 if a request or an operation failed, or if the daemon's
memory or open files still grew at the end of the period. The daemon's log is kept in build/.
"""

import argparse
import itertools
import os
import re
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from multiprocessing.pool import ThreadPool
from pathlib import Path
from statistics import median

from bench.engines import add_engine_option, use_engine
from bench.resources.full_server_rig import DATA_PORTS, IPV6_ADDRESS, WEB_PORTS, FullServer, start_server
from bench.scalability.nodes import say
from integration.chaos.growth import LIMITS
from manager.controlapi.stacks.revisions import MAX_REVISIONS
from testkit import api_client
from testkit.cluster_rig import REPOSITORY
from testkit.traffic import Traffic

CHANGED_PROJECTS = (1, 2, 3, 4)
"""Few enough that their task histories fill up. Project 0 is the untouched one."""
REST_SECONDS, DOWNTIME_SECONDS = 10, 5
MAX_GROWTH_MIB = 1
FILES_PER_TASK = 6
"""These don't count as growth, because the number of stopping tasks depends on the pace of the run."""
LOG = REPOSITORY / "build" / "full_server_soak.log"


class Soak:
    def __init__(self, server: FullServer) -> None:
        self._server, self._node = server, server.node
        self._operations = self._generate_operations()
        self.completed = Counter[str]()
        self.failures: list[str] = []
        addresses = (server.node.address, IPV6_ADDRESS)
        visit = partial(Traffic, server.visitor, addresses, target="/", pause=0.25, timeout=30)
        self.traffic = {
            "hostname": visit(port=80, host_name="p0.test", keep_alive_clients=0, one_shot_clients=1),
            "port": visit(port=WEB_PORTS, keep_alive_clients=0, one_shot_clients=1),
            "lasting connection": visit(port=DATA_PORTS, keep_alive_clients=1, one_shot_clients=0),
        }
        self._reported = Counter[str]()

    def _generate_operations(self) -> Iterator[tuple[str, Callable[[], object]]]:
        server = self._server
        for new in itertools.count(server.projects):
            yield "new project", partial(server.deploy, new)
            for number in CHANGED_PROJECTS:
                yield "deployment", partial(server.deploy, number)
            for number in CHANGED_PROJECTS:
                yield "crash", partial(server.crash, number)
            yield "removal", partial(server.run_project_command, new, "down")

    def _fail(self, message: str) -> None:
        self.failures.append(message)
        say("FAILED:", message)

    def _attempt(self, name: str, operation: Callable[[], object], rest: float = REST_SECONDS) -> None:
        start = time.monotonic()
        try:
            operation()
            self.completed[name] += 1
        except Exception as error:  # noqa: BLE001 - the rest of the run is still informative
            self._fail(f"{name}: {type(error).__name__}: {error}")
        say(f"{name} took {time.monotonic() - start:.1f} s at load {os.getloadavg()[0]:.0f}")
        time.sleep(rest)
        self._report_failed_requests()
        if not self._node.is_up:
            self._fail(f"the daemon has exited:\n{self._node.tail()}")
            self._node.start()

    def _report_failed_requests(self) -> None:
        for name, traffic in self.traffic.items():
            for sample in traffic.failures[self._reported[name] :]:
                self._reported[name] += 1
                self._fail(
                    f"{name} at {sample.via}, {time.monotonic() - sample.at:.1f} s ago: {sample.failed}"
                )

    def _restart(self, end: Callable[[], object]) -> None:
        end()
        time.sleep(DOWNTIME_SECONDS)
        self._node.start()
        self._server.deploy(CHANGED_PROJECTS[0])

    def age(self) -> None:
        """Fill the histories. A restart must follow, because the memory that this frees could hide a leak."""
        self._server.fill_histories()
        with ThreadPool(len(CHANGED_PROJECTS)) as pool:
            for _ in range(MAX_REVISIONS):
                pool.map(self._server.deploy, CHANGED_PROJECTS)

    def run_period(self, deadline: float) -> None:
        memory, files = list[float](), list[float]()
        while time.monotonic() < deadline or len(memory) < 3:
            self._attempt("writes", partial(self._server.fill_histories, 0.05), rest=0)
            self._attempt(*next(self._operations))
            process = Path(f"/proc/{self._node.pid}")
            memory.append(int(re.findall(r"RssAnon:\s*(\d+)", (process / "status").read_text())[0]) / 1024)
            tasks = len(api_client.get(self._node.engine_socket, "/containers/json"))
            files.append(len(os.listdir(process / "fd")) - FILES_PER_TASK * tasks)
            say(f"{memory[-1]:.1f} MiB, {files[-1]} open files besides those of {tasks} tasks")
        self._check_growth("MiB", memory, MAX_GROWTH_MIB)
        self._check_growth("open files", files, LIMITS.files)

    def restart_twice(self) -> None:
        for end in (self._node.kill, self._node.stop):
            self._attempt("restart", partial(self._restart, end))

    def _check_growth(self, unit: str, values: Sequence[float], limit: float) -> None:
        third = len(values) // 3
        first, second, last = map(median, (values[:third], values[third:-third], values[-third:]))
        say(f"medians of the period's thirds: {first:.1f}, {second:.1f} and {last:.1f} {unit}")
        if last - second > limit:
            self._fail(f"the daemon grew from {second:.1f} to {last:.1f} {unit}")

    def summarize(self) -> None:
        self._report_failed_requests()
        for (name, traffic), via in itertools.product(
            self.traffic.items(), (self._node.address, IPV6_ADDRESS)
        ):
            samples = [sample for sample in traffic.samples if sample.via == via]
            bodies = [sample.body for sample in samples if not sample.failed]
            slowest = max(sample.seconds for sample in samples)
            say(f"{name} at {via}: {len(bodies)} of {len(samples)} answered, the slowest in {slowest:.2f} s")
            if len(set(bodies)) != 1:
                self._fail(f"{name} at {via} was answered by {len(set(bodies))} processes")
        if tracebacks := self._node.log.read_text(errors="replace").count("Traceback"):
            self._fail(f"{LOG} has {tracebacks} tracebacks")
        say(f"{self._server.bans} bans, {dict(self.completed)}, {len(self.failures)} failures")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--projects", type=int, default=50)
    add_engine_option(parser)
    options = parser.parse_args()
    if options.projects <= max(CHANGED_PROJECTS):
        parser.error(f"--projects must be more than {max(CHANGED_PROJECTS)}")
    use_engine(options.engine)
    LOG.parent.mkdir(exist_ok=True)
    with start_server() as server:
        soak = Soak(server)
        with ExitStack() as stack:
            stack.callback(shutil.copy, server.node.log, LOG)
            server.fill(options.projects)
            say(options.projects, "projects are running")
            soak.age()
            for traffic in soak.traffic.values():
                stack.enter_context(traffic)
            stack.enter_context(server.banning())
            soak.restart_twice()
            soak.run_period(time.monotonic() + 60 * options.minutes)
            soak.restart_twice()
        soak.summarize()
    return 1 if soak.failures else 0


if __name__ == "__main__":
    sys.exit(main())
