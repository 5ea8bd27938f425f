"""A release check runs each test function, and each row and column of a table, whatever its seed."""

import os
import re
import subprocess
import sys
from collections import Counter
from functools import cache
from pathlib import Path

import pytest

from integration.backup_faults.faults import FAULTS, OPERATIONS
from integration.rollouts.releases import RELEASES
from integration.rollouts.table import ENTRY_POINTS
from testkit.sampling import sample_table

ROOT = Path(__file__).parents[3]
ONLY_NIGHTLY = {
    "test_mutant_is_detected": "It tests the simulation's checkers, not the product.",
    "test_every_generated_command_is_accepted_and_every_rare_event_occurs": "It tests the simulation's generator.",
}
"""Functions that no release runs, with the reason."""


@cache
def collect(*options, seed):
    """Return the IDs of the cases in all files that can have `nightly` ones."""
    paths = [
        path.relative_to(ROOT)
        for directory in ("tests", "integration")
        for path in sorted((ROOT / directory).rglob("test_*.py"))
        if path != Path(__file__)
        and re.search(r"mark\.nightly|testkit\.sampling|@before_release", path.read_text())
    ]
    command = (sys.executable, "-m", "pytest", "--collect-only", "-q", *options, *paths)
    env = {"PATH": os.environ["PATH"], "ROLLOUTS": "all", "SHOAL_TEST_SEED": str(seed)}
    lines = subprocess.check_output(command, cwd=ROOT, env=env, text=True).splitlines()
    return {line for line in lines if "::" in line}


def list_functions(cases):
    return {case.partition("[")[0] for case in cases}


def list_cells(cases, function):
    return [case.partition("[")[2][:-1].split("-") for case in cases if f"::{function}[" in case]


@pytest.mark.slow
def test_function_with_only_nightly_cases_has_a_reason():
    missing = list_functions(collect("--nightly", seed=7)) - list_functions(collect(seed=7))
    assert {name.rpartition("::")[2] for name in missing} == ONLY_NIGHTLY.keys()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "first", "second"),
    [("test_reports_agree_with_observer", ENTRY_POINTS, RELEASES), ("test_cell", OPERATIONS, FAULTS)],
)
def test_release_runs_a_sample_with_each_row_and_column(function, first, second):
    sample = list_cells(collect(seed=7), function)
    assert [*map(set, zip(*sample, strict=True))] == [{*first}, {*second}]
    assert len(sample) * 3 < len(list_cells(collect("--nightly", seed=7), function))


@pytest.mark.parametrize("seed", range(20))
def test_sample_fills_each_row_and_column_of_a_table_with_gaps(seed):
    cells = {(row, column) for row in "abcdefghij" for column in "vwxy"} | {("k", "v"), ("a", "z")}
    sample = sample_table(cells, per_row=2, per_column=3, seed=seed)
    assert sample < cells
    for axis, wanted in enumerate((2, 3)):
        drawn = Counter(cell[axis] for cell in sample)
        available = Counter(cell[axis] for cell in cells)
        assert all(drawn[name] >= min(wanted, count) for name, count in available.items())


def test_seed_determines_the_sample():
    cells = [(row, column) for row in "abcdefghij" for column in "vwxy"]
    assert sample_table(cells, seed=1) == sample_table(reversed(cells), seed=1) != sample_table(cells, seed=2)
