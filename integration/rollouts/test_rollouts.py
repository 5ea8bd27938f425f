"""Exit codes, `stack status`, `status` and the console agree with an outside observer.

Runs a sample of the table, or all of it with ROLLOUTS=all. The selected cells run concurrently on one
cluster, because they mostly wait, and each test collects the result of its cell.
"""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from integration.rollouts.entry_points import ENTRY_POINTS
from integration.rollouts.judge import run_cell
from integration.rollouts.releases import RELEASES
from integration.rollouts.rig import start_rig
from testkit.console_rig import CHROMIUM
from testkit.netlab import engine_skip_reason

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1200)]

CONCURRENCY = int(os.environ.get("ROLLOUTS_AT_ONCE", "14"))
SAMPLE = (
    ("service_update", "never_ready"),
    ("compose_up", "never_listens"),
    ("compose_up", "crashes_later"),
    ("stack_deploy", "failing_migration"),
)
TABLE = [
    pytest.param(entry, release, marks=[pytest.mark.skip(reason)] if reason else [])
    for release in RELEASES
    for entry, kind in ENTRY_POINTS.items()
    for reason in [kind.impossible.get(release)]
]


@pytest.fixture(scope="module")
def results(request):
    if reason := engine_skip_reason() or ("" if CHROMIUM else "needs chromium-headless-shell"):
        pytest.skip(reason)
    cells = [
        (item.callspec.params["entry"], item.callspec.params["release"])
        for item in request.session.items
        if item.path == request.path and not item.get_closest_marker("skip")
    ]
    with start_rig() as rig, ThreadPoolExecutor(CONCURRENCY) as pool:
        yield {
            (entry, release): pool.submit(run_cell, rig, f"app{n:03}", ENTRY_POINTS[entry], RELEASES[release])
            for n, (entry, release) in enumerate(cells)
        }
        pool.shutdown(cancel_futures=True)


@pytest.mark.parametrize(("entry", "release"), TABLE if os.environ.get("ROLLOUTS") == "all" else SAMPLE)
def test_reports_agree_with_observer(results, entry, release):
    disagreements, timeline = results[entry, release].result()
    print(timeline)
    if disagreements:
        pytest.fail("\n".join(disagreements), pytrace=False)
