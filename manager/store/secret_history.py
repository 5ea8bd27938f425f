"""Storage for previous versions of secrets and configs. Pure.

The data lives in a separate table, so that objects do not grow with their history.
`manager.orchestrator.secret_versions` deletes versions that no service can roll back to.
"""

from collections.abc import Collection

from msgspec.structs import replace

from manager.store.snapshot import DataKey, Snapshot
from manager.store.tables import Map, TableDraft
from shoal_common.api.objects import Config, Secret
from shoal_common.api.services.secret_versions import DataVersions, PreviousDataVersion


def get_version_data(snapshot: Snapshot, file: Secret | Config, number: int) -> bytes | None:
    """Return the data of the given version, or None if it has been pruned."""
    if number == file.versions.number:
        return file.spec.data
    return snapshot.secret_history.get((file.id, number))


class SecretHistoryDraft:
    """Mutable secret and config history, used while a log entry is applied."""

    def __init__(self, base: Map[DataKey, bytes], at: int) -> None:
        self._timestamp = at
        self._table = TableDraft(base)

    def put[File: Secret | Config](self, before: File | None, file: File) -> File:
        """Return the object to store, creating a new version only if its data changed."""
        if before is None:
            return file
        # Clients post the full spec even to change only a label.
        if file.spec.data == before.spec.data:
            return replace(file, versions=before.versions)
        current: DataVersions = before.versions
        self._table.set((file.id, current.number), before.spec.data)
        # The first version has no timestamp, so use the object's creation time.
        previous = PreviousDataVersion(number=current.number, at=current.at or before.created_at)
        history = (previous, *current.earlier)
        versions = replace(file.versions, number=current.number + 1, at=self._timestamp, earlier=history)
        return replace(file, versions=versions)

    def prune[File: Secret | Config](self, file: File, numbers: Collection[int]) -> File:
        """Delete the given previous versions and return the updated object.

        The object's store version is unchanged, so concurrent client updates do not conflict.
        """
        for previous in file.versions.earlier:
            if previous.number in numbers:
                self._table.discard((file.id, previous.number))
        retained = tuple(previous for previous in file.versions.earlier if previous.number not in numbers)
        return replace(file, versions=replace(file.versions, earlier=retained))

    def remove(self, file: Secret | Config) -> None:
        for previous in file.versions.earlier:
            self._table.discard((file.id, previous.number))

    def finish(self) -> Map[DataKey, bytes]:
        return self._table.finish()
