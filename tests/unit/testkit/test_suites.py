"""`make test` and `make release-check`, run on a small Makefile."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from testkit.runner.suite_summary import Outcomes, Part, iter_summary

ROOT = Path(__file__).parents[3]
MAKEFILE = f"""\
good other:
\t@echo $@ >> ran
breakable:
\t@echo $@ >> ran; test ! -e broken
unit:
\t@'{sys.executable}' -m pytest -q -p testkit.runner.pytest_failures --junitxml=$(REPORT) test_sample.py
"""
SAMPLE = """\
import pathlib, pytest
def test_fails(): assert 6 * 7 == 41
def test_failure_was_printed(): assert "6 * 7" in pathlib.Path("output").read_text()
def test_skips(): pytest.skip("needs age")
"""


@pytest.fixture
def run(tmp_path):
    (tmp_path / "Makefile").write_text(MAKEFILE)

    def run(module, *arguments, **variables):
        """Return the exit code, the output and the targets that ran."""
        (tmp_path / "ran").write_text("")
        env = {"PATH": os.environ["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **variables}
        with (tmp_path / "output").open("w") as output:
            command = (sys.executable, "-m", f"testkit.runner.{module}", *arguments)
            code = subprocess.call(command, cwd=tmp_path, env=env, stdout=output)
        return code, (tmp_path / "output").read_text(), (tmp_path / "ran").read_text().split()

    return run


@pytest.mark.slow
def test_failure_is_printed_at_once_and_later_parts_still_run(tmp_path, run):
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    code, output, ran = run("suites", "unit", "good+other")
    summary = output.partition("== Summary")[2]
    assert (code, sorted(ran)) == (1, ["good", "other"])
    assert "test_sample::test_fails" in summary
    assert "needs age (1)" in summary
    assert summary.endswith("FAILED: 1 passed, 1 failed, 1 skipped\n")


@pytest.mark.slow
def test_missing_tool_fails_its_test_if_tools_are_required(tmp_path, run):
    (tmp_path / "test_sample.py").write_text(SAMPLE + 'def test_other(): pytest.skip("only on Podman")')
    output = run("suites", "unit", PYTEST_ADDOPTS="--require-tools")[1]
    assert output.endswith("FAILED: 1 passed, 2 failed, 1 skipped\n")


@pytest.mark.slow
def test_part_without_tests_decides_the_exit_code(tmp_path, run):
    assert run("suites", "good+breakable")[0] == 0
    (tmp_path / "broken").touch()
    assert run("suites", "good+breakable")[0] == 1


def test_missing_privilege_is_named_in_one_line():
    part = Part("unit", has_passed=True, seconds=1, tests=Outcomes(1, (), ("needs root", "needs root")))
    assert sum("needs root" in line for line in iter_summary([part, part], "needs root")) == 1


@pytest.mark.slow
@pytest.mark.root
def test_privileged_ci_fails_instead_of_skipping_containers(tmp_path, run):
    without_programs = str(tmp_path)
    assert run("suites", PATH=without_programs)[0] == 0
    code, output, _ = run("suites", PATH=without_programs, CI="true")
    assert (code, "nft" in output) == (1, True)


@pytest.mark.root
@pytest.mark.parametrize(
    ("wrapper", "missing"),
    [
        ((), ""),
        ((ROOT / "packaging/unprivileged.sh", "container"), "CAP_SYS_ADMIN and CAP_NET_ADMIN"),
        (("setpriv", "--bounding-set=-net_admin"), "CAP_NET_ADMIN"),
        (
            ("unshare", "--mount", "sh", "-c", 'mount -o bind,ro /proc/sys /proc/sys && exec "$@"', "sh"),
            "a writable /proc/sys",
        ),
    ],
)
def test_probe_names_the_missing_privilege(wrapper, missing):
    command = (*wrapper, sys.executable, "-I", ROOT / "testkit/privileges.py")
    assert subprocess.check_output(command, text=True).strip() == missing


@pytest.mark.slow
def test_release_check_does_not_pass_by_skipping_containers(tmp_path, run):
    assert run("suites", "--need-engine", PATH=str(tmp_path))[0] == 1
