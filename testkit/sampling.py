"""Which cases of a long test run before a release, and which only in `make nightly`.

A release runs each scenario once. Further seeds, engines and cells of a table are marked `nightly`, and run only
with `pytest --nightly`. The Makefile draws one seed for a long run, which decides every sample. Tests that run in
CI must not depend on it.
"""

import os
from collections import Counter
from collections.abc import Collection, Iterable
from random import Random

import pytest

SEED = int(os.environ.get("SHOAL_TEST_SEED") or 1)


def nightly_except[Value](values: Iterable[Value], before_release: Collection[Value]) -> list[object]:
    """Return the parameters of a test. Those that are not in `before_release` are marked `nightly`."""
    return [
        pytest.param(value, marks=() if value in before_release else pytest.mark.nightly) for value in values
    ]


def draw_seeds(total: int, *, before_release: int = 1) -> list[object]:
    """Return consecutive seeds as parameters. They start at the run's seed, so any of them can be repeated."""
    seeds = range(SEED, SEED + total)
    return nightly_except(seeds, seeds[:before_release])


def sample_table(
    cells: Iterable[tuple[str, str]], *, per_row: int = 1, per_column: int = 1, seed: int = SEED
) -> set[tuple[str, str]]:
    """Return few of the (row, column) cells, but the given number in each row and column that has so many."""
    candidates = sorted(cells)
    Random(seed).shuffle(candidates)
    sample: set[tuple[str, str]] = set()
    rows, columns = Counter[str](), Counter[str]()
    for is_needed in (all, any):  # first the cells that count for both their row and their column
        for row, column in candidates:
            if (row, column) not in sample and is_needed((rows[row] < per_row, columns[column] < per_column)):
                sample.add((row, column))
                rows[row] += 1
                columns[column] += 1
    return sample
