"""Image lookup, layer unpacking and read-only mounts in the containerd namespace."""

import json
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from pathlib import Path
from typing import Any as AnyValue

from shoal_common.aio.supervise import run_shielded
from worker.engines.containerd.client import ContainerdClient, ObjectExists, ObjectNotFound
from worker.engines.containerd.manifests import (
    ImageContent,
    compute_chain_id,
    parse_image_content,
    select_manifest,
)
from worker.engines.containerd.messages import (
    APPLY,
    COMMIT,
    CONTENT_INFO,
    CREATE_IMAGE,
    DELETE_IMAGE,
    GET_IMAGE,
    LIST_IMAGES,
    PREPARE,
    READ_CONTENT,
    REMOVE_SNAPSHOT,
    STAT_SNAPSHOT,
    UPDATE_CONTENT,
    UPDATE_IMAGE,
    USAGE,
    VIEW,
    ApplyRequest,
    CommitSnapshotRequest,
    ContentInfo,
    DeleteImageRequest,
    Descriptor,
    DigestRequest,
    FieldMask,
    IdRequest,
    Image,
    ImageMessage,
    ListRequest,
    Mount,
    PrepareSnapshotRequest,
    SnapshotRef,
    UpdateContentRequest,
    UpdateImageRequest,
)
from worker.engines.containerd.orphans import run_host_command
from worker.engines.containerd.references import extract_digest, is_possible_image_id, normalize_reference
from worker.interfaces import EngineError, NoSuchImage


class ImageService:
    """Access to containerd's image store, content store and image snapshots."""

    def __init__(
        self,
        containerd: ContainerdClient,
        *,
        generate_name: Callable[[], str],
        snapshotter: str,
        mount_dir: Path,
    ) -> None:
        """`mount_dir` holds temporary mounts for reading image files."""
        self._mount_dir = mount_dir
        self._containerd = containerd
        self._generate_name = generate_name
        self._snapshotter = snapshotter
        self._content_cache: dict[str, ImageContent] = {}
        """Keyed by image ID. Content is immutable, so entries never go stale."""
        self._usage_cache: dict[str, int] = {}

    async def list(self) -> Sequence[Image]:
        """Return all image records, one per name."""
        return (await self._containerd.call(LIST_IMAGES, ListRequest())).images

    async def find(self, reference: str) -> Image | None:
        """Look up an image by name, digest or ID prefix. A digest takes precedence over the name."""
        digest = extract_digest(reference)
        if not digest:
            try:
                return (
                    await self._containerd.call(GET_IMAGE, IdRequest(id=normalize_reference(reference)))
                ).image
            except ObjectNotFound:
                # A string such as `facade` is valid as both a name and an ID prefix.
                if not is_possible_image_id(reference):
                    return None
        digest_prefix = digest or f"sha256:{reference.removeprefix('sha256:')}"
        reply = await self._containerd.call(
            LIST_IMAGES, ListRequest(filters=(f'target.digest~="^{digest_prefix}"',))
        )
        return reply.images[0] if reply.images else None

    async def load_content(self, image: Image) -> ImageContent:
        """Return an image's config and layers for this platform.

        Raises NoSuchImage if the image lacks this platform, or its content is missing or invalid.
        """
        image_id = image.target.digest if image.target is not None else ""
        if image_id not in self._content_cache:
            try:
                self._content_cache[image_id] = await self._read_content(image_id)
            except ObjectNotFound as not_found_error:
                raise NoSuchImage(f"No such image: {image.name}: {not_found_error}") from not_found_error
            except (
                ValueError,
                TypeError,
                LookupError,
                AttributeError,
                RecursionError,
            ) as error:  # image metadata is untrusted
                raise NoSuchImage(
                    f"No such image: {image.name}: malformed manifest or config. Rebuild the image",
                    code="invalid_image",
                    image=image.name,
                ) from error
        return self._content_cache[image_id]

    async def _read_content(self, image_id: str) -> ImageContent:
        """Read an image's index, platform manifest and config from the content store."""
        documents = [image_id]
        manifest = await self.read_json(image_id)
        # A multi-platform index.
        if "manifests" in manifest:
            documents.append(select_manifest(manifest))
            if not documents[-1]:
                raise NoSuchImage(f"No such image: {image_id}: no manifest matches this node's platform")
            manifest = await self.read_json(documents[-1])
        documents.append(str(manifest["config"]["digest"]))
        return parse_image_content(documents, manifest, await self.read_json(documents[-1]))

    async def read_json(self, digest: str) -> Mapping[str, AnyValue]:
        """Read an index, manifest or config. Raises ObjectNotFound."""
        document: Mapping[str, AnyValue] = json.loads(
            b"".join([chunk async for chunk in self.read_blob(digest)])
        )
        return document

    async def read_blob(self, digest: str) -> AsyncGenerator[bytes]:
        """Stream a blob from the content store. Raises ObjectNotFound."""
        async with aclosing(self._containerd.stream(READ_CONTENT, DigestRequest(digest=digest))) as chunks:
            async for chunk in chunks:
                yield chunk.data

    async def get_blob_size(self, digest: str) -> int:
        info = (await self._containerd.call(CONTENT_INFO, DigestRequest(digest=digest))).info
        return 0 if info is None else info.size

    async def has_registry_source(self, digest: str) -> bool:
        """Return True if containerd has pulled the blob from a registry, or pushed it to one."""
        info = (await self._containerd.call(CONTENT_INFO, DigestRequest(digest=digest))).info
        return info is not None and any(
            key.startswith("containerd.io/distribution.source.") for key in info.labels
        )

    async def has_all_layers(self, content: ImageContent) -> bool:
        """Return True if the content store has the layers. An unpacked image runs without them."""
        try:
            for layer in content.layers:
                await self.get_blob_size(layer.digest)
        except ObjectNotFound:
            return False
        return True

    async def tag(self, image: Image, name: str) -> None:
        """Point a name at the image, moving it from another image if necessary."""
        record = Image(name=normalize_reference(name), target=image.target)
        try:
            await self._containerd.call(CREATE_IMAGE, ImageMessage(image=record))
        except ObjectExists:
            await self._containerd.call(
                UPDATE_IMAGE, UpdateImageRequest(image=record, update_mask=FieldMask(paths=("target",)))
            )

    async def remove(self, name: str, *, sync: bool = True) -> None:
        """Delete an image record.

        Deleting the last name frees the content; existing containers keep their snapshots. With `sync`, wait
        for garbage collection.
        """
        try:
            await self._containerd.call(DELETE_IMAGE, DeleteImageRequest(name=name, sync=sync))
        except ObjectNotFound:
            return

    # -- layers ----------------------------------------------------------------------------------------------
    async def unpack(self, content: ImageContent) -> str:
        """Unpack an image's layers and return its chain ID. Shared layers are unpacked only once."""
        if len(content.diff_ids) != len(content.layers):
            raise EngineError(
                f"invalid image {content.id}: the manifest lists {len(content.layers)} layers, but the "
                f"config lists {len(content.diff_ids)}. Rebuild the image"
            )
        # An image may consist of only a config.
        if not content.diff_ids or await self._is_unpacked(content.chain_id):
            return content.chain_id
        async with self._containerd.lease(
            f"unpack {content.chain_id} {self._generate_name()}"
        ) as containerd:  # protects intermediate snapshots until the last layer is unpacked
            for number, layer in enumerate(content.layers, 1):
                parent, chain_id = (
                    compute_chain_id(content.diff_ids[: number - 1]),
                    compute_chain_id(content.diff_ids[:number]),
                )
                if not await self._is_unpacked(chain_id):
                    await self._unpack_layer(
                        containerd, layer, content.diff_ids[number - 1], parent, chain_id
                    )
            # Reference the snapshot from the config blob, so that it outlives the lease.
            label = f"containerd.io/gc.ref.snapshot.{self._snapshotter}"
            info = ContentInfo(digest=content.config_digest, labels={label: content.chain_id})
            await containerd.call(
                UPDATE_CONTENT,
                UpdateContentRequest(info=info, update_mask=FieldMask(paths=(f"labels.{label}",))),
            )
        return content.chain_id

    async def unpack_base_layer(self, containerd: ContainerdClient, layer: Descriptor) -> str:
        """Unpack the only layer of a new image, and return its diff ID, which is also its snapshot name."""
        key = f"unpack {layer.digest} {self._generate_name()}"
        digest = await self._apply(containerd, layer, key)
        await self._commit(containerd, key, digest)
        return digest

    async def get_disk_usage(self, chain_id: str) -> int:
        """Return the unpacked size of a chain's top layer. Raises ObjectNotFound."""
        if chain_id not in self._usage_cache:
            self._usage_cache[chain_id] = (
                await self._containerd.call(USAGE, SnapshotRef(snapshotter=self._snapshotter, key=chain_id))
            ).size
        return self._usage_cache[chain_id]

    @asynccontextmanager
    async def mount_readonly(self, content: ImageContent) -> AsyncIterator[Path]:
        """Mount an image's root filesystem read-only and yield the mount point."""
        name = self._generate_name()
        mount_point, mounted = self._mount_dir / name, list[Mount]()

        async def apply_mount(mount: Mount) -> None:
            await run_host_command(
                "mount", "-t", mount.type, "-o", ",".join(mount.options), mount.source, str(mount_point)
            )
            mounted.append(mount)

        async with self._containerd.lease(name) as containerd:
            view = PrepareSnapshotRequest(
                snapshotter=self._snapshotter, key=name, parent=await self.unpack(content)
            )
            mounts = (await containerd.call(VIEW, view)).mounts
            mount_point.mkdir(parents=True, mode=0o700)
            try:
                for mount in mounts:
                    # Cancellation midway would leak the mount.
                    await run_shielded(apply_mount(mount))
                yield mount_point
            finally:
                for _ in mounted:
                    await run_host_command("umount", str(mount_point))
                mount_point.rmdir()
                await containerd.call(REMOVE_SNAPSHOT, SnapshotRef(snapshotter=self._snapshotter, key=name))

    async def remove_stale_mounts(self) -> None:
        """Clean up mounts and leases left when the daemon or containerd was killed.

        They would otherwise pin their layers forever.
        """
        for mount_point in self._mount_dir.glob("*"):
            if mount_point.name not in self._containerd.leases:
                with suppress(EngineError):  # it may not be mounted
                    await run_host_command("umount", str(mount_point))
                with suppress(OSError):
                    mount_point.rmdir()
        await self._containerd.delete_stale_leases()

    @asynccontextmanager
    async def create_views(
        self, contents: Mapping[str, ImageContent]
    ) -> AsyncIterator[Mapping[str, Sequence[Mount]]]:
        """Create read-only snapshots of images and yield their mounts, keyed by snapshot name.

        A record must reference the snapshots before the block ends, or they are garbage collected.
        """
        async with self._containerd.lease(self._generate_name()) as containerd:
            views = {
                key: PrepareSnapshotRequest(
                    snapshotter=self._snapshotter, key=key, parent=await self.unpack(content)
                )
                for key, content in contents.items()
            }
            yield {key: (await containerd.call(VIEW, view)).mounts for key, view in views.items()}

    async def _is_unpacked(self, chain_id: str) -> bool:
        try:
            await self._containerd.call(
                STAT_SNAPSHOT, SnapshotRef(snapshotter=self._snapshotter, key=chain_id)
            )
        except ObjectNotFound:
            return False
        return True

    async def _unpack_layer(
        self, containerd: ContainerdClient, layer: Descriptor, diff_id: str, parent: str, chain_id: str
    ) -> None:
        """Unpack a layer and verify its diff ID.

        Snapshots are shared by chain ID, so a forged diff ID would corrupt other images.
        """
        key = f"unpack {chain_id} {self._generate_name()}"
        digest = await self._apply(containerd, layer, key, parent=parent)
        if digest != diff_id:
            await containerd.call(REMOVE_SNAPSHOT, SnapshotRef(snapshotter=self._snapshotter, key=key))
            raise EngineError(
                f"wrong diff id for layer {layer.digest}: expected {diff_id}, got {digest}. Rebuild the image"
            )
        await self._commit(containerd, key, chain_id)

    async def _apply(
        self, containerd: ContainerdClient, layer: Descriptor, key: str, *, parent: str = ""
    ) -> str:
        """Unpack a layer into a new snapshot and return its diff ID."""
        mounts = (
            await containerd.call(
                PREPARE, PrepareSnapshotRequest(snapshotter=self._snapshotter, key=key, parent=parent)
            )
        ).mounts
        applied = (await containerd.call(APPLY, ApplyRequest(diff=layer, mounts=mounts))).applied
        return "" if applied is None else applied.digest

    async def _commit(self, containerd: ContainerdClient, key: str, chain_id: str) -> None:
        """Commit a snapshot under its chain ID, or discard it if that ID already exists."""
        try:
            await containerd.call(
                COMMIT, CommitSnapshotRequest(snapshotter=self._snapshotter, name=chain_id, key=key)
            )
        except ObjectExists:
            await containerd.call(REMOVE_SNAPSHOT, SnapshotRef(snapshotter=self._snapshotter, key=key))
