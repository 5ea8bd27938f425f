"""Commands change only what they name, and a rollback undoes all of it. See `integration.week`.

The seeds share one cluster. A few run at the same time, because each of them often waits.
"""

import os
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from integration.apps.test_compose_oracle import parse_seeds
from integration.week.player import play_week, prepare_cluster
from integration.week.steps import SEEDS
from testkit.remote_checkout import RemoteCluster, start_remote_cluster

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1800)]
SELECTED = parse_seeds(os.environ["APP_SEEDS"]) if os.environ.get("APP_SEEDS") else SEEDS
AT_ONCE = int(os.environ.get("WEEKS_AT_ONCE") or 4)


@pytest.fixture(scope="module")
def remote(archive: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RemoteCluster]:
    with start_remote_cluster("week", archive) as started:
        prepare_cluster(started, tmp_path_factory.mktemp("week"))
        yield started


@pytest.fixture(scope="module")
def weeks(remote: RemoteCluster, request: pytest.FixtureRequest) -> Iterator[Mapping[int, Future[None]]]:
    seeds = [item.callspec.params["seed"] for item in request.session.items if item.path == request.path]
    pool = ThreadPoolExecutor(AT_ONCE)
    yield {seed: pool.submit(play_week, remote, seed) for seed in seeds}
    pool.shutdown(cancel_futures=True)


@pytest.mark.parametrize("seed", SELECTED)
def test_commands_change_only_what_they_name(weeks: Mapping[int, Future[None]], seed: int) -> None:
    weeks[seed].result()
