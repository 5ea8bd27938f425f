"""Runs `shoald doctor` on test hosts to check that a healthy cluster produces no findings."""

import json

from testkit.cluster_rig import Daemon
from testkit.forked_daemon import run_forked
from testkit.waits import wait_until

MACHINE_DEPENDENT_SUBJECTS = ("disk", "sysctl", "cgroups", "conntrack", "descriptors", "software")
"""Subjects whose warnings depend on the machine that runs the tests."""


def doctor_problems(daemon: Daemon) -> list[dict[str, str]]:
    """Run doctor and return its failures and warnings, except machine-dependent warnings."""
    arguments = ("doctor", "--socket", daemon.url, "--format", "json")
    findings = json.loads(run_forked(arguments, namespace=daemon.host.namespace).stdout)
    return [
        finding
        for finding in findings
        if finding["Level"] == "fail"
        or (finding["Level"] == "warn" and finding["About"] not in MACHINE_DEPENDENT_SUBJECTS)
    ]


def assert_doctor_is_clean(*daemons: Daemon, expected: tuple[str, ...] = ()) -> None:
    """Wait until doctor reports no problems, since nodes may still be cleaning up. Ignores subjects in
    `expected`.
    """
    for daemon in daemons:

        def is_clean(daemon: Daemon = daemon) -> bool:
            if problems := [
                finding for finding in doctor_problems(daemon) if finding["About"] not in expected
            ]:
                raise ValueError(problems)
            return True

        wait_until(is_clean, what=f"doctor is clean on {daemon.name}")
