"""Commands change only what they name, and a rollback undoes all of it. See `integration.week`.

The seeds share one cluster. A few run at the same time, because each of them often waits.
"""

import os
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from integration.week.player import play_week
from integration.week.site import Site, start_site
from integration.week.steps import CYCLE
from testkit.sampling import draw_seeds

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1800)]
AT_ONCE = int(os.environ.get("WEEKS_AT_ONCE") or 4)


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with start_site() as started:
        yield started


@pytest.fixture(scope="module")
def weeks(site: Site, request: pytest.FixtureRequest) -> Iterator[Mapping[int, Future[list[str]]]]:
    seeds = [item.callspec.params["seed"] for item in request.session.items if item.path == request.path]
    pool = ThreadPoolExecutor(AT_ONCE)
    yield {seed: pool.submit(play_week, site, seed) for seed in seeds}
    pool.shutdown(cancel_futures=True)


@pytest.mark.parametrize("seed", draw_seeds(30, before_release=CYCLE))
def test_commands_change_only_what_they_name(weeks: Mapping[int, Future[list[str]]], seed: int) -> None:
    weeks[seed].result()
