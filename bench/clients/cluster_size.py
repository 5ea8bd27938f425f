"""Time commands and console pages on a large cluster and on a small one.

    make bench-cluster_size
    python -m bench.clients.cluster_size --profile    # also print what the large cluster's manager spends on each

Each cluster has one real manager, and the simulated workers of `bench.scalability.rollouts`. A stack has five
services with 50 replicas in all, a hostname, a secret and a volume, and each slot has a full task history. Both
clusters run at once, and their samples alternate. A page is loaded afresh, and timed until it shows a text
from its data.
"""

import argparse
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from playwright.sync_api import Page, sync_playwright

from bench.report import Measurement, measure_interleaved, publish_results
from bench.scalability.rollout_cluster import probe, rollout_cluster, wait_for
from testkit.cluster_rig import REPOSITORY, Daemon
from testkit.console_rig import BROWSER_FLAGS, CHROMIUM, console


class Size(NamedTuple):
    workers: int
    stacks: int


SIZES = {"large": Size(workers=100, stacks=100), "small": Size(workers=3, stacks=2)}
TASKS_PER_STACK, REVISIONS = 50, 4
STACK_FILE = """
x-app: &app {image: "localhost/app:1", secrets: [password], depends_on: [db]}
services:
  web: {<<: *app, deploy: {replicas: 20}, x-shoal: {web: [STACK.example.org=8000]}}
  api: {<<: *app, deploy: {replicas: 20, resources: {reservations: {memory: 64M}}}}
  worker: {<<: *app, deploy: {replicas: 8}}
  cache: {image: "localhost/app:1", command: cache --revision REVISION}
  db: {image: "localhost/app:1", volumes: ["data:/data"]}
volumes: {data: {}}
secrets: {password: {file: password.txt}}
"""
COMMANDS = (
    "status",
    "status --since 12h",
    "audit",
    "project ls",
    "service ls",
    "service ps app0_web",
    "service why app0_web",
    "secret ls",
    "stack status app0",
    "stack history app0",
    "stack diff -c app0.yml app0",
    "stack deploy -d -c app0.yml app0",
    "stack rollback --dry-run app0",
    "service scale -d app1_web=20",
    "node update --label-add disk=ssd host-1",
    "node update --dry-run --availability drain host-1",
)
PAGES = {
    "/": "",
    "/services": "app1_worker",
    "/services/app0_web": "app0_web.20",
    "/stacks/app0": "20/20 on",
    "/stacks/app0?tab=revisions": "Created api",
    "/stacks?deploy=app0": "No changes",
    "/nodes/host-1": "Running for",
    "/volumes": "app1_data",
    "/events": "app1",
    "/audit": "app1",
}
"""The text that ends each page's measurement. The map's ends with its tiles."""
_SHOWN_AT_JS = """(text) =>
  document.querySelector(text ? "main" : "#map .lane .tile")?.textContent.includes(text) && performance.now()"""


def deploy(manager: Daemon, stack: str, revision: int, *, detach: bool) -> None:
    file = manager.folder / f"{stack}.yml"
    file.write_text(STACK_FILE.replace("STACK", stack).replace("REVISION", str(revision)))
    manager.shoal("stack", "deploy", f"--detach={detach}".lower(), "-c", str(file), stack)


@contextmanager
def used_cluster(size: Size) -> Iterator[Daemon]:
    """Yield the manager of a cluster whose stack app0 has several revisions."""
    with rollout_cluster(REPOSITORY, managers=1, nodes=size.workers, heartbeat="") as cluster:
        (cluster.leader.folder / "password.txt").write_text("swordfish")
        for revision in range(REVISIONS):
            deploy(cluster.leader, "app0", revision, detach=False)
        for number in range(1, size.stacks):
            deploy(cluster.leader, f"app{number}", 0, detach=True)
        wait_for(lambda: cluster.read("running") >= size.stacks * TASKS_PER_STACK)
        probe(cluster.leader, "add_history")
        cluster.settle()
        yield cluster.leader


def time_command(manager: Daemon, command: str) -> float:
    shoal = (str(Path(sys.executable).with_name("shoal")), "-H", manager.url, *shlex.split(command))
    start = time.perf_counter()
    result = subprocess.run(shoal, cwd=manager.folder, capture_output=True, text=True, check=False)
    # The status has a problem, because simulated workers have no overlay network.
    if result.returncode and (command != "status" or result.stderr):
        raise RuntimeError(f"{command}: {result.stderr}")
    return (time.perf_counter() - start) * 1000


def time_page(page: Page, origin: str, path: str) -> float:
    page.goto(origin + path, wait_until="commit")
    shown_at = float(page.wait_for_function(_SHOWN_AT_JS, arg=PAGES[path], polling=20).json_value())
    page.goto("about:blank")
    return shown_at


def compare(
    managers: Mapping[str, Daemon], metric: str, run: Callable[[str, str], float], options: argparse.Namespace
) -> Measurement:
    """`run` takes the metric and the name of a size."""
    probe(managers["large"], "reset", options.profile)
    samples = measure_interleaved([*SIZES], {metric: metric}, run, rounds=options.rounds)
    if options.profile:
        functions = probe(managers["large"], "read_profile")["profile"]
        print(f"{metric}:", ", ".join(f"{function} {number}" for function, number in functions), flush=True)
    return Measurement(metric, "ms", samples[metric, "large"], samples[metric, "small"])


def measure(managers: Mapping[str, Daemon], options: argparse.Namespace) -> Iterator[Measurement]:
    for command in COMMANDS:
        yield compare(managers, command, lambda line, size: time_command(managers[size], line), options)
    with ExitStack() as stack:
        playwright = stack.enter_context(sync_playwright())
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=BROWSER_FLAGS)
        tabs: dict[str, tuple[Page, str]] = {}
        for size, manager in managers.items():
            running, page = stack.enter_context(console(manager)), browser.new_page()
            page.goto(running.address)
            page.locator("#map").wait_for(state="attached")
            page.goto("about:blank")
            tabs[size] = page, running.origin
        for path in PAGES:
            yield compare(managers, path, lambda target, size: time_page(*tabs[size], target), options)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--profile", action="store_true")
    options = parser.parse_args()
    with ExitStack() as stack:
        managers = {name: stack.enter_context(used_cluster(size)) for name, size in SIZES.items()}
        publish_results("cluster_size", [*measure(managers, options)])


if __name__ == "__main__":
    main()
