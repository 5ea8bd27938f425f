"""The deliberate differences between Shoal and Docker Compose that the comparison accepts.

Each is a row of the table in docs/reference/compose.md, which tests/unit/test_compose_differences.py checks.
A rule accepts only what its row describes: keeping more data than Compose may be deliberate, but losing data
is not.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from integration.apps.sequences import SERVICES, Step


class Mismatch(NamedTuple):
    steps: Sequence[Step]
    """The sequence so far. The mismatch was observed after the last step."""
    aspect: str
    subject: str
    compose: Any
    shoal: Any
    context: Mapping[tuple[str, str], Any]
    """What else was observed of Shoal at the same time."""


def _is_lost_container_file(mismatch: Mismatch) -> bool:
    return mismatch.aspect == "file outside volumes" and mismatch.shoal == ""


def _is_retained_anonymous_volume(mismatch: Mismatch) -> bool:
    """True if Shoal has all of Compose's marks, and older ones from a container that Compose removed.

    A mark is the number of the step after which it was written.
    """
    if mismatch.aspect != "data" or None in (mismatch.compose, mismatch.shoal):
        return False
    older = mismatch.shoal[: len(mismatch.shoal) - len(mismatch.compose)]
    if not older or older + mismatch.compose != mismatch.shoal:
        return False
    if any("--volumes" in step.arguments for step in mismatch.steps[older[0] :]):
        return False
    commands = {step.command for step in mismatch.steps[older[-1] :]}
    return "down" in commands or ("worker" in mismatch.subject and not commands.isdisjoint(("scale", "up")))


def _is_name_of_stopped_service(mismatch: Mismatch) -> bool:
    services = json.loads(mismatch.steps[-1].file)["services"]
    aliases = (*services["app"]["networks"]["default"]["aliases"], services["cache"]["container_name"])
    is_service_name = mismatch.subject.partition(".")[0] in (*SERVICES, *aliases)
    return mismatch.aspect == "name" and is_service_name and mismatch.shoal


def _is_replacement_order(mismatch: Mismatch) -> bool:
    command = mismatch.steps[-1].command
    if mismatch.aspect == "stop order":
        return command in ("up", "restart")
    if mismatch.aspect != "start order" or None in (mismatch.compose, mismatch.shoal):
        return False
    if command == "restart":
        return mismatch.shoal
    dependency, _, dependent = mismatch.subject.split()
    return (
        command == "up" and mismatch.context["stops", dependency] and not mismatch.context["stops", dependent]
    )


ALLOWED: dict[str, Callable[[Mismatch], bool]] = {
    "Writes outside volumes": _is_lost_container_file,
    "Image `VOLUME` or `volumes: [/path]`": _is_retained_anonymous_volume,
    "DNS name of a stopped service": _is_name_of_stopped_service,
    "Replacement order in `restart` and `up`": _is_replacement_order,
}
"""The rule for each difference, by the first cell of its row."""


def is_allowed(mismatch: Mismatch) -> bool:
    return any(rule(mismatch) for rule in ALLOWED.values())
