"""The last line of `make test` states what was not tested."""

import pytest

from testkit.skip_report import summarize


@pytest.mark.parametrize(
    ("skips", "no_engine_reason", "line"),
    [
        ([], "", "All 1 tests ran."),
        (["needs age", "needs age"], "", "Not tested: 2 of 3 tests were skipped: needs age (2)."),
        (
            ["needs root"],
            "needs root",
            "NOT TESTED: containers, networks and clusters (needs root). 1 of 2 tests were skipped.",
        ),
    ],
)
def test_skipped_tests_are_reported_with_their_reasons(tmp_path, skips, no_engine_reason, line):
    cases = "".join(f'<testcase><skipped message="{reason}"/></testcase>' for reason in skips)
    report = tmp_path / "report.xml"
    report.write_text(f"<testsuites><testsuite><testcase/>{cases}</testsuite></testsuites>")
    assert summarize([report], no_engine_reason) == line
