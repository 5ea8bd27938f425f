"""The GitHub workflows run all of `make check` and `make nightly`, and a release check uses one seed."""

import os
import re
import subprocess
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[3]


def plan(*arguments: str) -> str:
    command = ("make", "--dry-run", *arguments)
    return subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)


@pytest.mark.slow
def test_jobs_cover_every_part_and_every_area_once() -> None:
    workflow = yaml.safe_load((ROOT / ".github/workflows/check.yml").read_text())
    jobs = [job.split() for job in workflow["jobs"]["make"]["strategy"]["matrix"]["targets"]]
    commands = "".join(plan(*job) for job in jobs)

    def find_parts(text: str) -> set[str]:
        return set(re.split("[ +]", re.findall("testkit.runner.suites (.*)", text)[0]))

    assert find_parts(plan("check")) <= find_parts(commands).union(*jobs)
    ignored = re.findall("collect_ignore = (.*)", (ROOT / "integration/conftest.py").read_text())[0]
    areas = {path.relative_to(ROOT).parts[1] for path in ROOT.glob("integration/**/test_*.py")}
    shards = "".join(plan(*job) for job in jobs if "test-integration" in job)
    assert sorted(re.findall(r"integration/(\w+)", shards)) == sorted(areas - set(yaml.safe_load(ignored)))


def list_stages(target: str) -> list[str]:
    return re.findall(r"[\w-]+", re.findall(r"--need-engine ([^|]*)", plan(target))[0])


def test_nightly_jobs_cover_every_stage() -> None:
    workflow = yaml.safe_load((ROOT / ".github/workflows/nightly.yml").read_text())
    assert workflow["jobs"]["make"]["strategy"]["matrix"]["stage"] == list_stages("nightly")


def test_release_check_draws_one_seed_unless_it_is_given() -> None:
    def find_seeds(*arguments: str) -> set[str]:
        return set(re.findall(r"(?:SEED=|--seed |--first )(\d+)", plan(*arguments)))

    drawn = [find_seeds("release-check") for _ in range(3)]
    assert [len(seeds) for seeds in drawn] == [1, 1, 1]
    assert len(set().union(*drawn)) > 1
    assert find_seeds("release-check", *list_stages("release-check"), "SEED=7") == {"7"}


def test_the_manual_describes_every_stage() -> None:
    table = "".join(re.findall(r"^\|.*", (ROOT / "docs/design/testing.md").read_text(), re.MULTILINE))
    stages = {*list_stages("release-check"), *list_stages("nightly")}
    assert {re.sub("^(test-vm|test-engine)-.*", r"\1-NAME", name) for name in stages} <= {
        *re.findall(r"`make ([\w-]+)`", table)
    }
