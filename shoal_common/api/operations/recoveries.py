"""Records of quorum loss and forced recovery."""

from collections.abc import Mapping

import msgspec

from shoal_common.api.ids import Id
from shoal_common.api.values import Value


class Recovery(Value, frozen=True, kw_only=True):
    """A forced recovery from a single manager, by `--force-new-cluster` or from a snapshot.

    Writes that the other managers acknowledged after `index` are lost. These records distinguish divergent
    logs of the same cluster.
    """

    at: int
    """Unix time in ns."""
    index: int
    """Last Raft index in the recovering manager's state."""
    node_id: Id
    overrules: bool = False
    """True if `--overrule` was passed: in a split-brain, the other side's managers always step down."""
    excluded_managers: Mapping[Id, str] = msgspec.field(default={}, name="Without")
    """Maps the other managers to their addresses (host:port).

    They may still lead the old cluster, even after their nodes are removed.
    """


class Outage(Value, frozen=True, kw_only=True):
    """A period without a leader because quorum was lost.

    Recorded by the next leader. Timestamps are Unix time in ns.
    """

    since: int
    until: int
