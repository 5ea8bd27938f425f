"""Shoal's version, and the oldest one that it works with.

The client, the daemon, the wheel and the Debian packages all take the version from here.
"""

import re

VERSION = "3.0.0"
MIN_RELEASE = "2.0"
"""The previous release, which has `MIN_FEATURE_LEVEL`."""

CLUSTER_UPGRADE_HINT = (
    f"Upgrade all nodes to {MIN_RELEASE} first, with that release's client. Or stop the daemons of all "
    "nodes, install this version and start them again, while containers keep running"
)


def parse_release(version: str) -> tuple[int, ...]:
    """Return the leading numbers of a version, for comparison. `1.2.0rc1` gives (1, 2, 0)."""
    match = re.match(r"[0-9]{1,9}(\.[0-9]{1,9})*", version)
    return () if match is None else tuple(map(int, match[0].split(".")))


def is_too_old(version: str) -> bool:
    return parse_release(version) < parse_release(MIN_RELEASE)
