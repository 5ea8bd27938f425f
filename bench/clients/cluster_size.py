"""Time commands and console pages on a large cluster and on a small one.

    make bench-cluster_size
    python -m bench.clients.cluster_size --profile    # also print what the large cluster's manager spends on each
    python -m bench.clients.cluster_size --release    # also compare the large cluster with the previous release's

Each cluster has one real manager, and the simulated workers of `bench.scalability.rollouts`. A stack has five
services with 50 replicas in all, a hostname, a secret and a volume, and each slot has a full task history. Both
clusters run at once, and their samples alternate. A page is loaded afresh, and timed until it shows a text
from its data.

`--release` saves its rows as `large_cluster`: the commands, and the CPU time of both leaders while they are idle
at the same time.
"""

import argparse
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from playwright.sync_api import Error as PageError
from playwright.sync_api import Page, sync_playwright

from bench.report import Measurement, measure_interleaved, print_results, publish_results
from bench.scalability.rollout_cluster import probe, rollout_cluster, wait_for
from bench.source_trees import export_commit
from manager.queries.lifecycle.working_version import PROBATION_PERIOD
from testkit.cluster_rig import REPOSITORY, Daemon
from testkit.console_rig import BROWSER_FLAGS, CHROMIUM, console
from testkit.netlab import run_parallel
from testkit.releases import PREVIOUS_RELEASE, RELEASES, run_own_client


class Size(NamedTuple):
    workers: int
    stacks: int


SIZES = {"large": Size(workers=100, stacks=100), "small": Size(workers=3, stacks=2)}
TASKS_PER_STACK, REVISIONS = 50, 4
CONCURRENT_DEPLOYS = 6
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
    "/events": "Revision",
    "/audit": "app",
}
"""The text that ends each page's measurement. The map's ends with its tiles."""
_SHOWN_AT_JS = """(text) =>
  document.querySelector(text ? "main" : "#map .lane .tile")?.textContent.includes(text) && performance.now()"""


def deploy(manager: Daemon, stack: str, revision: int, *, detach: bool) -> None:
    file = manager.folder / f"{stack}.yml"
    file.write_text(STACK_FILE.replace("STACK", stack).replace("REVISION", str(revision)))
    arguments = ("stack", "deploy", f"--detach={detach}".lower(), "-c", str(file), stack)
    if manager.source == REPOSITORY:
        manager.shoal(*arguments)
    else:
        run_own_client(manager, *arguments)


@contextmanager
def used_cluster(size: Size, source: Path = REPOSITORY) -> Iterator[Daemon]:
    """Yield the manager of a cluster whose stack app0 has several revisions."""
    with rollout_cluster(source, managers=1, nodes=size.workers, heartbeat="") as cluster:
        probe(cluster.leader, "stop_watching_stalls")
        (cluster.leader.folder / "password.txt").write_text("swordfish")
        for revision in range(REVISIONS):
            deploy(cluster.leader, "app0", revision, detach=False)
        with ThreadPoolExecutor(CONCURRENT_DEPLOYS) as pool:
            others = (f"app{number}" for number in range(1, size.stacks))
            list(pool.map(lambda name: deploy(cluster.leader, name, 0, detach=True), others))
        wait_for(lambda: cluster.read("running") >= size.stacks * TASKS_PER_STACK)
        probe(cluster.leader, "add_history")
        cluster.settle()
        yield cluster.leader


def time_command(manager: Daemon, command: str) -> float:
    shoal = (str(Path(sys.executable).with_name("shoal")), "-H", manager.url, *shlex.split(command))
    env = {**os.environ, "PYTHONPATH": str(manager.source)}
    start = time.perf_counter()
    result = subprocess.run(shoal, cwd=manager.folder, env=env, capture_output=True, text=True, check=False)
    if result.returncode:
        raise RuntimeError(f"{command}: {result.stdout}{result.stderr}")
    return (time.perf_counter() - start) * 1000


def time_page(page: Page, origin: str, path: str) -> float:
    page.goto(origin + path, wait_until="commit")
    try:
        shown_at = float(page.wait_for_function(_SHOWN_AT_JS, arg=PAGES[path], polling=20).json_value())
    except PageError as error:
        error.add_note(f"{path} lacks {PAGES[path]!r}, and shows: {page.inner_text('body')[:2000]}")
        raise
    page.goto("about:blank")
    return shown_at


def compare(
    managers: Mapping[str, Daemon], metric: str, run: Callable[[str, str], float], options: argparse.Namespace
) -> dict[str, Sequence[float]]:
    """Return the samples of each cluster. `run` takes the metric and the name of a cluster."""
    probe(managers["large"], "reset", options.profile)
    samples = measure_interleaved([*managers], {metric: metric}, run, rounds=options.rounds)
    if options.profile:
        functions = probe(managers["large"], "read_profile")["profile"]
        print(f"{metric}:", ", ".join(f"{function} {number}" for function, number in functions), flush=True)
    return {name: samples[metric, name] for name in managers}


def measure_pages(managers: Mapping[str, Daemon], options: argparse.Namespace) -> Iterator[Measurement]:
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
            samples = compare(managers, path, lambda target, size: time_page(*tabs[size], target), options)
            yield Measurement(path, "ms", samples["large"], samples["small"], "ratio <= 2")


def measure_idle(ours: Daemon, theirs: Daemon, seconds: float) -> Measurement:
    """The window should be a multiple of a minute, so that it has the same share of each periodic job."""
    for leader in (ours, theirs):
        # A worker that has tried gRPC under the load of the setup would keep pinging on that connection.
        leader.host.run("ss", "--kill", "state", "established", "( sport = :2377 )")
    before = [probe(leader, "read")["cpu"] for leader in (ours, theirs)]
    time.sleep(seconds)
    after = [probe(leader, "read")["cpu"] for leader in (ours, theirs)]
    now, earlier = ([1000 * (end - start) / seconds] for start, end in zip(before, after, strict=True))
    return Measurement("idle leader", "ms/s", now, earlier, "ratio <= 0.65")


def measure(managers: Mapping[str, Daemon], options: argparse.Namespace) -> None:
    time.sleep(options.settle)
    idle = [measure_idle(managers["large"], managers["release"], options.idle)] if options.release else []
    commands = {
        command: compare(managers, command, lambda line, name: time_command(managers[name], line), options)
        for command in COMMANDS
    }

    def list_commands(peer: str) -> list[Measurement]:
        return [Measurement(line, "ms", times["large"], times[peer]) for line, times in commands.items()]

    publish = print_results if options.no_save else publish_results
    if options.release:
        publish("large_cluster", [*idle, *list_commands("release")])
    pages = measure_pages({size: managers[size] for size in SIZES}, options)
    publish("cluster_size", [*list_commands("small"), *pages])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--profile", action="store_true")
    parser.add_argument("--release", action="store_true", help="compare with the previous release too")
    parser.add_argument("--idle", type=float, default=60, help="seconds for which idle leaders are measured")
    parser.add_argument(
        "--settle", type=float, default=PROBATION_PERIOD, help="seconds until the last probation has ended"
    )
    parser.add_argument("--stacks", type=int, default=SIZES["large"].stacks, help="of the large cluster")
    parser.add_argument("--no-save", action="store_true")
    options = parser.parse_args()
    large = SIZES["large"]._replace(stacks=options.stacks)
    with ExitStack() as stack:
        clusters = {"large": used_cluster(large), "small": used_cluster(SIZES["small"])}
        if options.release:
            release = stack.enter_context(export_commit(RELEASES[PREVIOUS_RELEASE]))
            clusters["release"] = used_cluster(large, release)
        managers = run_parallel(stack.enter_context, clusters.values())
        measure(dict(zip(clusters, managers, strict=True)), options)


if __name__ == "__main__":
    main()
