"""The jobs of the GitHub workflow together run all of `make check`."""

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
        return set(re.split("[ +]", re.findall("testkit.suites (.*)", text)[0]))

    assert find_parts(plan("check")) <= find_parts(commands).union(*jobs)
    ignored = re.findall("collect_ignore = (.*)", (ROOT / "integration/conftest.py").read_text())[0]
    areas = {path.relative_to(ROOT).parts[1] for path in ROOT.glob("integration/**/test_*.py")}
    shards = "".join(plan(*job) for job in jobs if "test-integration" in job)
    assert sorted(re.findall(r"integration/(\w+)", shards)) == sorted(areas - set(yaml.safe_load(ignored)))
