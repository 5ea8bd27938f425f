"""Records of forced recoveries, and of the logs that they leave behind."""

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
    """True if the user restored or passed `--overrule`. Returning managers then always step down."""
    excluded_managers: Mapping[Id, str] = msgspec.field(default={}, name="Without")
    """Maps the other managers to their addresses (host:port).

    They may still lead the old cluster, even after their nodes are removed.
    """


class LastChange(Value, frozen=True, kw_only=True):
    """The last change in a Raft log, apart from tasks and statuses. See `manager.recovery.split_brain`."""

    index: int = 0
    request_index: int = 0
    request_at: int = 0
    """Together with `request_index`, this timestamp identifies the last audit record. It orders nothing."""


class QuarantinedLog(Value, frozen=True, kw_only=True):
    """What the managers need in order to tell whether a quarantined log has changes that they lack."""

    name: str = ""
    cluster_id: Id
    recoveries: tuple[Recovery, ...] = ()
    last_change: LastChange


class Outage(Value, frozen=True, kw_only=True):
    """A period without a leader, in Unix nanoseconds. Only releases before 1.5 stored these."""

    since: int
    until: int
