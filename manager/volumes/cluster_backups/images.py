"""Provides the repository entry that a cluster backup requires for an image.

An entry counts only if its archive is known to have the image's layers. Nodes check that while they save, and
say so in the entry's name. An entry from a release before 1.5 is saved again, which adds no data because the
repository deduplicates it. Only if that is impossible is it read back.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from manager.deployments.images import list_current_images
from manager.store.snapshot import Snapshot
from manager.streams.image_broker import ImageLocation, select_sources
from manager.volumes.backups.nodes import RepositoryBackup, RepositoryFields
from shoal_common.api.errors import ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.images.images import IMAGE_INCOMPLETE, directory_image_tag
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.cluster_backups import image_entry_name, is_unchecked_image
from shoal_common.api.storage.volumes import VolumeBackup
from shoal_common.text.images import image_digest


class ImageSaver(NamedTuple):
    snapshot: Snapshot
    saved: Sequence[RepositoryBackup]
    """This cluster's entries, newest first."""
    reader_id: Id
    """A node that can read the repository."""
    get_fields: Callable[[], RepositoryFields]
    execute: Callable[[Id, ops.VolumeRequest], Awaitable[VolumeBackup]]

    async def save(self, reference: str, locations: Sequence[ImageLocation]) -> str:
        """Return the ID of the image's entry, or "" if neither the nodes nor the repository have it.

        Raises ShoalError if the image is in use and every copy is incomplete, or if the repository fails.
        """
        # If the nodes disagree about a tag, prefer the latest build.
        latest = max(locations, key=lambda found: found.image.created, default=None)
        copies = [found for found in locations if latest and found.image.layers == latest.image.layers]
        # Only a tag that can move needs the ID, which differs between types of image stores.
        can_move = not image_digest(reference) and not directory_image_tag(reference)
        ids = [found.image.id for found in copies if can_move] or [""]
        names = tuple(image_entry_name(reference, image_id) for image_id in ids)
        entries = [entry for entry in self.saved if entry.volume.startswith(names)]
        if checked := [entry for entry in entries if not is_unchecked_image(entry.volume)]:
            return checked[0].backup.id
        failure = None
        try:
            if backup_id := await self._save_from_nodes(reference, select_sources(copies)):
                return backup_id
        except ShoalError as error:
            failure = error
        for entry in entries:
            if await self._has_all_layers(entry.backup.id):
                return entry.backup.id
        if failure is not None:
            raise failure
        if copies and reference in list_current_images(self.snapshot):
            raise ShoalError(
                f"the copy on {copies[0].node_name} lacks layers, and no available node has a complete one. "
                "Deploy a new build, use the image by its digest in a registry, or load it on another node",
                code=IMAGE_INCOMPLETE,
            )
        return ""

    async def _save_from_nodes(self, reference: str, sources: Sequence[ImageLocation]) -> str:
        """Return "" if the archive of every source is incomplete."""
        for source in sorted(sources, key=lambda source: source.node_id != self.reader_id):
            name = image_entry_name(reference, source.image.id)
            request = ops.SaveImage(name=name, **self.get_fields(), image=source.image.id)
            if (backup := await self._try(source.node_id, request)) is not None:
                return backup.id
        return ""

    async def _has_all_layers(self, backup_id: str) -> bool:
        request = ops.CheckImage(name="", **self.get_fields(), backup=backup_id)
        return await self._try(self.reader_id, request) is not None

    async def _try(self, node_id: Id, request: ops.VolumeRequest) -> VolumeBackup | None:
        """Return None if the node finds the archive incomplete."""
        try:
            return await self.execute(node_id, request)
        except ShoalError as error:
            if error.code != IMAGE_INCOMPLETE:
                raise
        return None
