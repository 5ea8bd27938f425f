"""The record of who last changed each of a project's variables, secrets and configs.

It outlives the revisions, because a checkout can be months out of date. No route returns it.
See `shoal.deploy.planner.stale_values`.
"""

from shoal_common.api.values import Value


class ValueChange(Value, frozen=True, kw_only=True):
    digest: str = ""
    """Empty if the value was removed."""
    previous_digests: tuple[str, ...] = ()
    changed_at: int = 0
    author: str = ""
    checkout: str = ""
    """As HOST:PATH. Empty for a Git sync."""
    fields: tuple[str, ...] = ()
    """The parts of the stack that received the value, such as `service/shop_db/Env/PASSWORD`."""

    # A weak password can be guessed from its digest.
    def __repr__(self) -> str:
        return f"ValueChange(author={self.author!r})"
