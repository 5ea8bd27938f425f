"""Exit codes, `stack status`, `status` and the console agree with an outside observer.

CI runs two cells. With ROLLOUTS=all, a sample covers each row and column, and --nightly adds the rest. The
selected cells run concurrently on one cluster, because they mostly wait, and each test collects the result of
its cell. A row that affects a whole node has its own cluster, on which its cells run in turn, so that each exit
code belongs to one release.
"""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from integration.rollouts.judge import run_cell
from integration.rollouts.releases import RELEASES
from integration.rollouts.rig import Rig
from integration.rollouts.table import ENTRY_POINTS
from integration.rollouts.task_changes import CHECKS
from testkit.console_rig import CHROMIUM
from testkit.netlab import engine_skip_reason
from testkit.sampling import sample_table

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(2400)]

CONCURRENCY = int(os.environ.get("ROLLOUTS_AT_ONCE", "20"))
IN_CI = (
    ("compose_up", "stops_listening"),
    ("compose_reserve", "stops_listening"),
    ("compose_up", "never_listens"),
)
CELLS = [
    (entry, release)
    for release in RELEASES
    for entry, kind in ENTRY_POINTS.items()
    if release not in kind.impossible
]
SAMPLE = sample_table(CELLS, per_row=2, per_column=3)
TABLE = [pytest.param(*cell, marks=() if cell in SAMPLE else pytest.mark.nightly) for cell in CELLS]


@pytest.fixture(scope="module")
def results(request):
    if reason := engine_skip_reason() or ("" if CHROMIUM else "needs chromium-headless-shell"):
        pytest.skip(reason)
    selected = [item.callspec.params for item in request.session.items if item.path == request.path]
    with ExitStack() as cleanup:
        clusters, futures = {}, {}
        for number, params in enumerate(selected):
            entry, release = params.get("entry", "compose_up"), params.get("release")
            kind = ENTRY_POINTS[entry]
            if (owner := entry if kind.own_nodes else "") not in clusters:
                rig = Rig(f"rollouts{len(clusters)}", (kind.own_nodes or 2) - 1, cleanup)
                pool = ThreadPoolExecutor(1 if owner else CONCURRENCY)
                cleanup.callback(pool.shutdown, cancel_futures=True)
                clusters[owner] = rig, pool
            rig, pool = clusters[owner]
            if check := params.get("check"):
                futures[check] = pool.submit(CHECKS[check], rig)
                continue
            futures[entry, release] = pool.submit(run_cell, rig, f"app{number:03}", kind, RELEASES[release])
        yield futures


@pytest.mark.parametrize(("entry", "release"), TABLE if os.environ.get("ROLLOUTS") == "all" else IN_CI)
def test_reports_agree_with_observer(results, entry, release):
    disagreements, timeline = results[entry, release].result()
    if disagreements:
        pytest.fail("\n".join((*disagreements, timeline)), pytrace=False)
    print(timeline)


@pytest.mark.parametrize("check", CHECKS)
def test_requests_follow_the_tasks(results, check):
    results[check].result()
