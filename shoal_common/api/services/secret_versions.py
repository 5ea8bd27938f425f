"""Secret and config versions, numbered from 1.

A service records the version that its tasks use, and tracks newer ones.
"""

from shoal_common.api.values import Value


class PreviousDataVersion(Value, frozen=True, kw_only=True):
    """A previous version. Its data is stored separately for as long as a service can roll back to it."""

    number: int
    at: int = 0
    """Creation time."""


class DataVersions(Value, frozen=True, kw_only=True):
    """The current and previous versions of a secret or config.

    Version history is maintained by `apply`. A submitted change only specifies how services pick up the new
    version.
    """

    number: int = 1
    at: int = 0
    """Creation time; 0 for version 1, which was created with the object."""
    earlier: tuple[PreviousDataVersion, ...] = ()
    """Newest first."""
    in_place: tuple[str, ...] = ()
    """Hot reload action for services that do not set `Extensions.files_in_place`."""
    follow_after: int = 0
    """Grace period, in ns, for clients to update services before they are updated automatically."""
