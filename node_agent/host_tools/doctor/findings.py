"""Check results and their severity levels."""

from collections.abc import Callable, Iterator

import msgspec

from node_agent.host_tools.doctor.facts import HostFacts
from shoal_common.api.values import Value

OK, WARN, FAIL = "ok", "warn", "fail"
"""WARN means that something may break later or affects only some clients. FAIL means that it is broken now.
"""


class Finding(Value, frozen=True, kw_only=True):
    """One result in the doctor's report."""

    subject: str = msgspec.field(name="About")
    level: str
    text: str
    remediation: str = msgspec.field(default="", name="Cure")
    """A single line. Empty for OK findings."""
    is_tuning: bool = False
    """True for a warning about a host that works as it is, but could be set up better."""


def ok(subject: str, text: str) -> Finding:
    return Finding(subject=subject, level=OK, text=text)


def warn(subject: str, text: str, remediation: str) -> Finding:
    return Finding(subject=subject, level=WARN, text=text, remediation=remediation)


def suggest_tuning(subject: str, text: str, remediation: str) -> Finding:
    return Finding(subject=subject, level=WARN, text=text, remediation=remediation, is_tuning=True)


def fail(subject: str, text: str, remediation: str) -> Finding:
    return Finding(subject=subject, level=FAIL, text=text, remediation=remediation)


Check = Callable[[HostFacts], Iterator[Finding]]
"""A pure function that checks one aspect of the host."""
