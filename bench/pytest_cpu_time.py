"""Pytest plugin that reports the CPU time of each test, including its child processes.

    .venv/bin/python -m pytest -p bench.pytest_cpu_time integration/installation/test_doctor.py

Unlike durations, CPU times remain meaningful on a busy machine, although they increase with load. Shared
fixtures, such as a cluster, are charged to the first test that requests them. Requires root to create a
cgroup.
"""

import os
from contextlib import ExitStack

import pytest

from bench.cpu_accounting import BenchmarkCgroup, temporary_cgroup

MAX_REPORTED_TESTS = 40
_PROPERTY_NAME = "processor seconds"
_CGROUP_KEY = pytest.StashKey[BenchmarkCgroup]()
_LAST_CPU_KEY = pytest.StashKey[float]()
_COSTS: dict[str, float] = {}
"""CPU seconds per test, collected in the reporting process."""


def pytest_configure(config: pytest.Config) -> None:
    resources = ExitStack()
    config.add_cleanup(resources.close)
    cgroup = config.stash[_CGROUP_KEY] = resources.enter_context(temporary_cgroup("tests"))
    cgroup.add_processes([os.getpid()])
    config.stash[_LAST_CPU_KEY] = cgroup.read_cpu_seconds()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> None:
    """Record the CPU time of the phase that just finished: setup, call or teardown."""
    stash = item.config.stash
    cpu_seconds = stash[_CGROUP_KEY].read_cpu_seconds()
    item.user_properties.append((_PROPERTY_NAME, cpu_seconds - stash[_LAST_CPU_KEY]))
    stash[_LAST_CPU_KEY] = cpu_seconds


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.when == "teardown":
        _COSTS[report.nodeid] = sum(
            float(str(value)) for name, value in report.user_properties if name == _PROPERTY_NAME
        )


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    terminalreporter.section(f"{sum(_COSTS.values()):.0f} {_PROPERTY_NAME}")
    most_expensive = sorted(_COSTS, key=_COSTS.__getitem__, reverse=True)[:MAX_REPORTED_TESTS]
    for test in most_expensive:
        terminalreporter.line(f"{_COSTS[test]:7.1f}  {test}")
