"""The types that the leader and the nodes exchange during `shoal cluster upgrade`.

Nodes of two versions exchange them in every upgrade, so they can only gain fields.
"""

import enum

from shoal_common.api.values import Value

MAX_PACKAGE_SIZE = 64 * 1024 * 1024
TRIAL_TIMEOUT = 120
"""Seconds within which the leader must confirm a new daemon, or its host restores the previous version.

A timeout that differs from the default replaces it.
"""
REINSTALL_ADVICE = (
    "Reinstall it with `shoal node add USER@HOST`, or with `shoal cluster create USER@HOST` if your context "
    "points to that host. Both keep the node's state"
)
BROKEN_INSTALLATION = f"Shoal is not installed for the host's current Python. {REINSTALL_ADVICE}"


class Package(Value, frozen=True, kw_only=True):
    """Describes the archive that `shoal.client.provision.wheel.build_installer` returns."""

    version: str
    build_id: str
    feature_level: int
    sha256: str


class InstallationState(enum.StrEnum):
    SETTLED = "settled"
    PREPARED = "prepared"
    """The new version is installed next to the running one."""
    TRIAL = "trial"
    """The new version is running, and its host restores the previous one unless the leader confirms it."""
    FAILED = "failed"
    """The previous version is still running, or running again."""


class Installation(Value, frozen=True, kw_only=True):
    """What a node reports about the version that it runs."""

    version: str = ""
    """Empty if the node cannot take an `UpgradeOrder`."""
    build_id: str = ""
    """Empty unless the node was installed from a client's package."""
    unsupported: str = ""
    """Why the daemon cannot replace its installation."""
    state: InstallationState = InstallationState.SETTLED
    attempt: str = ""
    """The attempt that was prepared or that failed."""
    error: str = ""
    is_broken: bool = False
    """True if the daemon could not start again, because the host's Python has changed."""
    needs_restart: bool = False
    """True if the daemon uses libraries that an update has replaced."""


class UpgradeAction(enum.StrEnum):
    PREPARE = "prepare"
    SWITCH = "switch"
    CONFIRM = "confirm"
