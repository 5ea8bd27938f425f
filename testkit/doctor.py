"""Runs `shoald doctor` on a test host, and checks that it has nothing to report about a healthy cluster."""

import json

from testkit.cluster_rig import Daemon
from testkit.forked_daemon import run_forked
from testkit.waits import wait_until

ABOUT_THE_MACHINE = ("disk", "sysctl", "cgroups", "conntrack", "descriptors")
"""Subjects whose warnings depend on the machine that runs the tests."""


def doctor_problems(daemon: Daemon) -> list[dict[str, str]]:
    """Return the warnings and failures."""
    arguments = ("doctor", "--socket", daemon.url, "--format", "json")
    findings = json.loads(run_forked(arguments, namespace=daemon.host.namespace).stdout)
    return [
        finding
        for finding in findings
        if finding["Level"] == "fail"
        or (finding["Level"] == "warn" and finding["About"] not in ABOUT_THE_MACHINE)
    ]


def assert_doctor_is_clean(*daemons: Daemon, expected: tuple[str, ...] = ()) -> None:
    """Wait until doctor has no finding, as a node may still be cleaning up. `expected`: subjects to ignore."""
    for daemon in daemons:

        def is_clean(daemon: Daemon = daemon) -> bool:
            if problems := [found for found in doctor_problems(daemon) if found["About"] not in expected]:
                raise ValueError(problems)
            return True

        wait_until(is_clean, what=f"doctor is clean on {daemon.name}")
