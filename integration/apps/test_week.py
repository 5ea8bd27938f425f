"""Commands change only what they name, and a rollback undoes all of it. See `integration.week`.

The seeds share one cluster. A few run at the same time, because each of them often waits.
"""

import os
import traceback
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from integration.apps.test_compose_oracle import parse_seeds
from integration.week.player import play_week
from integration.week.site import Site, start_site
from integration.week.steps import SEEDS

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1800)]
SELECTED = parse_seeds(os.environ["APP_SEEDS"]) if os.environ.get("APP_SEEDS") else SEEDS
AT_ONCE = int(os.environ.get("WEEKS_AT_ONCE") or 4)
RESULTS = os.environ.get("WEEK_RESULTS")
"""A directory for each seed's history. Seeds that have passed there are not played again."""
REMAINING = [seed for seed in SELECTED if not (RESULTS and Path(RESULTS, f"{seed}.passed").exists())]


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with start_site() as started:
        yield started


def play_and_record(site: Site, seed: int) -> None:
    def record(outcome: str, text: str) -> None:
        if RESULTS:
            Path(RESULTS).mkdir(parents=True, exist_ok=True)
            Path(RESULTS, f"{seed}.failed").unlink(missing_ok=True)
            Path(RESULTS, f"{seed}.{outcome}").write_text(text)

    try:
        record("passed", "\n".join(play_week(site, seed)))
    except Exception:
        record("failed", traceback.format_exc())
        raise


@pytest.fixture(scope="module")
def weeks(site: Site, request: pytest.FixtureRequest) -> Iterator[Mapping[int, Future[None]]]:
    seeds = [item.callspec.params["seed"] for item in request.session.items if item.path == request.path]
    pool = ThreadPoolExecutor(AT_ONCE)
    yield {seed: pool.submit(play_and_record, site, seed) for seed in seeds}
    pool.shutdown(cancel_futures=True)


@pytest.mark.parametrize("seed", REMAINING)
def test_commands_change_only_what_they_name(weeks: Mapping[int, Future[None]], seed: int) -> None:
    weeks[seed].result()
