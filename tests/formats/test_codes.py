"""Error, problem, remediation, cause and update codes are stable: codes.txt may only grow."""

import re
from pathlib import Path

import pytest

from manager.diagnostics.codes import PROBLEM_CODES
from shoal_common.api.update_codes import UpdateCode
from tests.formats.codes import ROOT, current_codes


@pytest.mark.slow
def test_no_code_is_removed():
    recorded = set(Path(__file__).with_name("codes.txt").read_text().splitlines())
    assert {line.split()[0] for line in recorded} == {"cause", "error", "problem", "remediation", "update"}
    assert recorded - current_codes() == set()


def test_problem_and_update_codes_are_documented():
    documented = set(re.findall(r"`(\w+)`", (ROOT / "docs/reference/api.md").read_text()))
    assert {*PROBLEM_CODES.values(), *UpdateCode} - documented == set()
