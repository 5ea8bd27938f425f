"""Benchmark how fast the console's map renders 5,000 tasks on 100 nodes, and updates to them.

    python -m bench.clients.console [--seconds 10]

Prints a table and writes bench/results/console.json. Uses a scripted daemon and a real browser. CPU times
cover only the page's main thread, so they are unaffected by other load. The remaining times are
user-perceived latency. The page is loaded several times, and the fastest load counts because it best
approximates an idle machine.
"""

import argparse
import itertools
import json
import os
import statistics
import time
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from playwright.sync_api import CDPSession, Page, sync_playwright

from testkit.console.fake_api_data import large
from testkit.console.scripted_console import ScriptedConsole, scripted_console
from testkit.console.scripted_daemon import ScriptedDaemon
from testkit.console_rig import BROWSER_FLAGS, CHROMIUM

RESULTS = Path(__file__).parents[1] / "results" / "console.json"
TASKS, CHANGES, PAGE_LOADS = 5000, 30, 8
CHANGES_PER_SECOND, BURST_INTERVAL = 1000, 0.02
"""Rate of task changes during the event storm, and seconds between bursts."""
FIRST_RENDER_JS = """
  const look = () => {
    const paths = [...document.querySelectorAll("#map .lane .tile")];
    const tiles = paths.reduce((sum, path) => sum + path.getAttribute("d").split("M").length - 1, 0);
    if (tiles < TASKS) requestAnimationFrame(look);
    else setTimeout(() => { window.drawn = performance.now(); });
  };
  requestAnimationFrame(look);
""".replace("TASKS", str(TASKS))
NEXT_CHANGE_JS = """() => new Promise((done) => {
  new MutationObserver((_, observer) => {
    observer.disconnect();
    requestAnimationFrame(() => setTimeout(() => done(Date.now())));
  }).observe(document.getElementById("map"), { subtree: true, attributeFilter: ["d"] });
  window.watches = true;
})"""
FRAME_TIMES_JS = """(seconds) => new Promise((done) => {
  const times = [], end = performance.now() + seconds * 1000;
  const next = (now) => { times.push(now); now < end ? requestAnimationFrame(next) : done(times); };
  requestAnimationFrame(next);
})"""


def fetch_cpu_times(session: CDPSession) -> dict[str, float]:
    """Return the page's CPU time counters, in seconds."""
    metrics = session.send("Performance.getMetrics")["metrics"]
    return {
        metric["name"]: metric["value"]
        for metric in metrics
        if metric["name"] in {"ScriptDuration", "TaskDuration"}
    }


def measure_update_latency(page: Page, console: ScriptedConsole) -> list[float]:
    """Return the milliseconds from each task change to the frame that renders it."""
    latencies = []
    tasks = list(console.daemon.swarm.objects["tasks"].values())
    for number in range(CHANGES):
        page.evaluate("() => { window.watches = false; }")
        observer = page.evaluate_handle(f"() => ({{ seen: ({NEXT_CHANGE_JS})() }})")
        start = time.time() * 1000
        console.script(partial(_mark_not_ready, tasks[number * 7]))
        latencies.append(page.evaluate("(watching) => watching.seen", observer) - start)
    return latencies


def _mark_not_ready(task: dict[str, Any], daemon: ScriptedDaemon) -> None:
    daemon.change_task(task, "running", ready=False)


def start_event_storm(daemon: ScriptedDaemon, seconds: float) -> None:
    """Schedule CHANGES_PER_SECOND task changes per second for `seconds`."""
    rng, loop, tasks = Random(1), daemon.loop(), list(daemon.swarm.objects["tasks"].values())
    end, start, sent = loop.time() + seconds, loop.time(), 0

    def send_burst() -> None:
        nonlocal sent
        due = int((loop.time() - start) * CHANGES_PER_SECOND)
        for _ in range(due - sent):
            task = rng.choice(tasks)
            daemon.change_task(task, "starting" if task["Status"]["State"] == "running" else "running")
        sent = due
        if loop.time() < end:
            loop.call_later(BURST_INTERVAL, send_burst)

    send_burst()


def measure_page_load(page: Page, session: CDPSession, address: str) -> tuple[float, float]:
    """Load the page and return the wall-clock and CPU milliseconds until all tiles are rendered."""
    page.goto("about:blank")
    before = fetch_cpu_times(session)["TaskDuration"]
    page.goto(address)
    page.locator("#map .lane .tile").first.wait_for(state="attached", timeout=120_000)
    while not (render_ms := page.evaluate("window.drawn")):
        time.sleep(0.1)
    return render_ms, (fetch_cpu_times(session)["TaskDuration"] - before) * 1000


def measure(page: Page, console: ScriptedConsole, seconds: float) -> dict[str, Any]:
    session = page.context.new_cdp_session(page)
    session.send("Performance.enable", {"timeDomain": "threadTicks"})
    page.add_init_script(FIRST_RENDER_JS)
    page_loads = [
        measure_page_load(page, session, console.address) for _ in range(PAGE_LOADS)
    ]  # an authenticated browser can reuse the URL
    latencies = measure_update_latency(page, console)
    before = fetch_cpu_times(session)
    console.script(lambda daemon: start_event_storm(daemon, seconds))
    times = page.evaluate(FRAME_TIMES_JS, seconds)
    after = fetch_cpu_times(session)
    gaps = [later - earlier for earlier, later in itertools.pairwise(times)]
    return {
        "5,000 tasks appear, quickest ms": round(min(render_ms for render_ms, _ in page_loads)),
        "5,000 tasks appear, median ms": round(statistics.median(render_ms for render_ms, _ in page_loads)),
        "of it the page's processor time, least ms": round(min(cpu_ms for _, cpu_ms in page_loads)),
        "a change is drawn, median ms": round(statistics.median(latencies)),
        "a change is drawn, longest ms": round(max(latencies)),
        "1,000 changes a second: frames a second": round(len(gaps) / seconds, 1),
        "1,000 changes a second: longest frame, ms": round(max(gaps)),
        "1,000 changes a second: script, % of a core": round(
            (after["ScriptDuration"] - before["ScriptDuration"]) / seconds * 100, 1
        ),
        "1,000 changes a second: the page's thread, % of a core": round(
            (after["TaskDuration"] - before["TaskDuration"]) / seconds * 100, 1
        ),
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=10)
    seconds = parser.parse_args().seconds
    with sync_playwright() as playwright, scripted_console(large(now=time.time(), well=True)) as console:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=BROWSER_FLAGS)
        page = browser.new_page(viewport={"width": 1920, "height": 1080})
        load = os.getloadavg()[0]
        results = {
            **measure(page, console, seconds),
            "load of the machine before": round(load, 1),
            "processors": os.cpu_count(),
        }
        browser.close()
    for name, value in results.items():
        print(f"{name:60} {value}")
    RESULTS.write_text(json.dumps(results, indent=2) + "\n")


if __name__ == "__main__":
    main()
