"""A good release survives each disturbance, and loses no more requests than a copy without protections.

Runs a sample of the rows, or all of them with ROLLOUTS=all. The selected rows run concurrently, and each test
collects the result of its row.
"""

import os
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext, suppress
from itertools import groupby

import pytest

from integration.rollouts.disturbances import DISTURBANCES, Disturbance
from integration.rollouts.sites import (
    CONTROL,
    DEFAULTS,
    VISIT_INTERVAL,
    Site,
    Topology,
    Visit,
    run_on_all,
    start_cluster,
    visit,
)
from manager.queries.lifecycle.working_version import PROBATION_PERIOD
from testkit.cluster_rig import Cluster
from testkit.engine_choice import skip_without_dockerd
from testkit.netlab import Host, engine_skip_reason
from testkit.waits import scale_for_load, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(2400)]

IS_WHOLE_TABLE = os.environ.get("ROLLOUTS") == "all"
CONCURRENCY = int(os.environ.get("DISTURBANCES_AT_ONCE", "4"))
SAMPLE = ("closed_second_port", "maintenance_mode")
"""The results of these rows don't depend on the machine's speed."""
OLD, NEW = "v1", "v2"
STEADY_VISITS = 4
MAX_SLOWDOWN = 3
"""A larger allowance for a busy machine would exceed the outages themselves."""


def run_row(name: str, shared: tuple[Cluster, Host] | None) -> tuple[list[str], str]:
    """Return the faults, and what the visitor saw."""
    kind = DISTURBANCES[name]
    with nullcontext(shared) if shared else start_cluster(kind.topology) as (cluster, client):
        manager, orders = cluster.daemons[kind.topology.entry], kind.orders[: None if IS_WHOLE_TABLE else 1]
        sites = [
            Site(f"{name.replace('_', '-')}-{variant}", variant, manager)
            for variant in (CONTROL, DEFAULTS, *orders)
        ]
        row = kind(cluster, sites)
        row.prepare()
        row.deploy(1)
        with visit(client, sites) as visits:
            start, slowdown = release_and_disturb(row, visits)
        counted = [one for one in visits if one.at >= start]
        faults, report = [*find_faults(row, counted, slowdown)], [*describe(sites, counted)]
        if faults:
            report += run_on_all(lambda site: site.run("stack", "ps", "--no-trunc", site.name), sites)
        if shared and IS_WHOLE_TABLE:
            run_on_all(lambda site: site.run("stack", "rm", site.name), sites)
        return faults, "\n".join(report)


def release_and_disturb(row: Disturbance, visits: Sequence[Visit]) -> tuple[float, float]:
    """Return the time from which requests count, and the factor by which the machine was slow."""

    def is_steady(version: str) -> bool:
        return [{*one.responses} for one in visits[-STEADY_VISITS:]] == [{version}] * STEADY_VISITS

    wait_until(lambda: is_steady(OLD), what="the first version responds", every=0.5)
    started_at = time.monotonic()
    row.deploy(2)
    # A stop-first rollout has an outage of its own.
    finished_at = time.monotonic()
    wait_until(
        lambda: visits[-1].at > finished_at and len({*visits[-1].responses}) == 1, what="all copies are alike"
    )
    released_at = time.monotonic()
    row.disturb()
    slowdown = scale_for_load(1)
    time.sleep(max(0, finished_at + PROBATION_PERIOD - time.monotonic()))
    with suppress(TimeoutError):  # `find_faults` names the site
        wait_until(lambda: is_steady(NEW), what="the release responds", seconds=40, every=0.5)
    return started_at if row.includes_rollout else released_at, max(slowdown, scale_for_load(1))


def count_lost(visits: Sequence[Visit], index: int) -> int:
    return sum(one.responses[index] not in (OLD, NEW) for one in visits)


def find_faults(row: Disturbance, visits: Sequence[Visit], slowdown: float) -> Iterator[str]:
    control = allowed = count_lost(visits, 0)
    if (row.jitter is None) != (control == 0):
        yield f"the control lost {control} requests, so the row doesn't test what it describes"
    if row.jitter is not None:
        # An outage can end between the requests of one visit.
        allowed += 1 + round(row.jitter * min(slowdown, MAX_SLOWDOWN) / VISIT_INTERVAL)
    for index, site in enumerate(row.sites):
        if (lost := count_lost(visits, index)) > allowed:
            yield f"{site.variant}: lost {lost} requests, and the control {control}"
        if (seen := {one.responses[index] for one in visits[-STEADY_VISITS:]}) != {NEW}:
            yield f"{site.variant}: visitors see {seen} at the end"
        revisions = site.manager.get(f"/shoal/stacks/{site.name}/deployments")
        if site.variant != CONTROL and (revisions[0]["Outcome"], revisions[0]["Source"]) != ("live", "cli"):
            yield f"{site.variant}: the history is {[(one['Outcome'], one['Message']) for one in revisions]}"


def describe(sites: Sequence[Site], visits: Sequence[Visit]) -> Iterator[str]:
    for index, site in enumerate(sites):
        periods = groupby(visits, key=lambda one, index=index: one.responses[index])
        changes = (f"{response} at {next(group).at - visits[0].at:.0f} s" for response, group in periods)
        yield f"{site.variant} lost {count_lost(visits, index)} of {len(visits)}: {', '.join(changes)}"


@pytest.fixture(scope="module")
def results(request):
    skip_without_dockerd()
    if reason := engine_skip_reason():
        pytest.skip(reason)
    names = [item.callspec.params["name"] for item in request.session.items if item.path == request.path]
    sharing = [name for name in names if DISTURBANCES[name].topology == Topology()]
    with ExitStack() as cleanup:
        shared = cleanup.enter_context(start_cluster(Topology())) if sharing else None
        pool = ThreadPoolExecutor(CONCURRENCY)
        cleanup.callback(pool.shutdown, cancel_futures=True)
        yield {name: pool.submit(run_row, name, shared if name in sharing else None) for name in names}


@pytest.mark.parametrize("name", DISTURBANCES if IS_WHOLE_TABLE else SAMPLE)
def test_release_survives(results, name):
    faults, report = results[name].result()
    print(report)
    if faults:
        pytest.fail("\n".join(faults), pytrace=False)
