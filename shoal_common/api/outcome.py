"""The result of a command. Workers need it, but none of the commands and objects."""

from msgspec import Struct

from shoal_common.api.ids import Id


class Outcome(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """Result of a command that is committed and durable on a quorum.

    `version` is the Raft index at which its effect becomes visible.
    """

    id: Id
    version: int
    warnings: tuple[str, ...] = ()
