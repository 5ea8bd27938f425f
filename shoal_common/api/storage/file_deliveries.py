"""How a revision's files reach a volume that running services mount.

A client only stages an upload on the volume's node. The change set that commits the revision sets
`Volume.delivery`, and the leader then has the node apply it. A rollback delivers an earlier version in the
same way. No task that mounts the volume is scheduled in between.
"""

from collections.abc import Iterable
from typing import Annotated

import msgspec
from msgspec import Struct

from shoal_common.api.values import Value

Digest = Annotated[str, msgspec.Meta(pattern="^([0-9a-f]{32})?$")]
"""Names an upload or a version in the history on the volume's node."""


class TreeUpdate(Value, frozen=True, kw_only=True):
    """The files that a deployment has for one volume."""

    volume: str
    version: Digest = ""
    """The uploaded files after the deployment."""
    upload: Digest = ""
    """The staged upload. Empty if the volume already has the version, and for a rollback."""
    previous: Digest = ""
    """The version before the upload. It completes a revision that a release before 1.2 recorded."""
    is_rollback: bool = False
    services: tuple[str, ...] = ()
    """Names of the deployed services that see a change."""

    @property
    def needs_delivery(self) -> bool:
        return bool(self.upload) or self.is_rollback


class FileDelivery(Value, frozen=True, kw_only=True):
    """Committed files that the volume's node has yet to apply, or could not."""

    stack: str
    version: str = ""
    upload: str = ""
    """Empty to restore `version`."""
    error: str = ""
    failed_at: int = 0
    """The Raft index at which the delivery failed. It is not retried."""


class DeliveryRequest(Value, frozen=True, kw_only=True):
    version: Digest = ""
    upload: Digest = ""
    mount_points: tuple[str, ...] = ()
    """The subpaths that the stack's services mount."""
    retained: tuple[Digest, ...] = ()
    """The versions of the stack's revisions, newest first."""


class DeliveryResult(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """What a delivery did or would do. Like `OperationResult`, it can be an error instead."""

    changed_mounts: tuple[str, ...] = ()
    conflicts: str = ""
    """Lists the files that stay as a container left them."""
    missing: str = ""
    """Lists the files whose earlier content the node no longer has."""
    error: str = ""
    code: str = ""


VERSION_MISSING = "file_version_missing"
"""Error code: the node's history lacks the version or the upload."""
_MAX_LISTED = 5


def format_paths(paths: Iterable[str]) -> str:
    unique = [*dict.fromkeys(paths)]
    more = f" and {len(unique) - _MAX_LISTED} more" if len(unique) > _MAX_LISTED else ""
    return ", ".join(unique[:_MAX_LISTED]) + more
