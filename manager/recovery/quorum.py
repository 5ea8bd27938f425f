"""Quorum loss diagnostics: which managers are unreachable and how to recover. No I/O."""

from collections.abc import Sequence

import msgspec
from msgspec import Struct

from shoal_common.text.humanize import join_names


class VoterStatus(Struct, frozen=True, kw_only=True):
    """A voting manager and its current reachability. The local manager is always reachable."""

    name: str
    addr: str
    reachable: bool = msgspec.field(name="answers")


def has_quorum(voters: Sequence[VoterStatus]) -> bool:
    """Return True if a majority of the voters is reachable."""
    return 2 * sum(voter.reachable for voter in voters) > len(voters)


def describe_quorum_loss(voters: Sequence[VoterStatus]) -> str:
    """Return a one-line diagnosis with a suggested fix, or "" if no other voters are known."""
    if len(voters) < 2:
        return ""
    unreachable = [f"{voter.name} ({voter.addr})" for voter in voters if not voter.reachable]
    reachable_count, needed = len(voters) - len(unreachable), len(voters) // 2 + 1
    if has_quorum(voters):
        return (
            f"{reachable_count} of {len(voters)} managers are reachable but have not agreed on a leader "
            "yet. Try again shortly. If the problem persists, run `shoald recover` for instructions"
        )
    return (
        f"quorum requires {needed} of {len(voters)} managers, but {join_names(unreachable)} cannot be "
        "reached. Start the missing managers or restore network connectivity. If they are permanently lost "
        "or their addresses have changed, run `shoald recover` on this host for instructions"
    )
