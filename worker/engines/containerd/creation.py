"""Container creation: root filesystem, volumes, generated files and OCI spec.

Independent steps run concurrently. The container record is written last, because a restarted daemon treats
any container with a record as complete.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from shoal_common.aio.blocking_thread import run_in_daemon_thread
from shoal_common.aio.supervise import run_shielded, scoped_task
from shoal_common.api.services.run_options import RunOptions
from worker.engines.containerd.bundle.bind_sources import prepare_bind_sources
from worker.engines.containerd.bundle.container_files import render_container_files
from worker.engines.containerd.bundle.context import BundleContext, ImageMount, normalize_mount_target
from worker.engines.containerd.bundle.devices import discover_devices, load_cdi_edits
from worker.engines.containerd.bundle.host import read_host_properties
from worker.engines.containerd.bundle.image_config import (
    ImageConfig,
    parse_image_config,
    resolve_health_check,
    resolve_stop_signal,
)
from worker.engines.containerd.bundle.image_mounts import build_subpath_mount
from worker.engines.containerd.bundle.spec import build_runtime_spec, get_cgroup_parent
from worker.engines.containerd.bundle.users import User, resolve_user
from worker.engines.containerd.bundle.volumes import list_required_volumes, populate_volume, resolve_in_root
from worker.engines.containerd.client import ObjectNotFound
from worker.engines.containerd.images import ImageService
from worker.engines.containerd.manifests import ImageContent
from worker.engines.containerd.messages import Image
from worker.engines.containerd.networks import ContainerdNetworks
from worker.engines.containerd.runtimes import RuntimeSettings, resolve_runtime_binary
from worker.engines.containerd.shims import ShimPool
from worker.engines.containerd.states import ContainerMetadata, encode_metadata
from worker.engines.containerd.tasks import TaskService
from worker.engines.containerd.volumes import LocalVolumeDriver, find_volumes_to_populate
from worker.interfaces import TASK_LABEL, ContainerPlan, EngineError, NoSuchImage

NAME_LABEL = "io.shoal.name"
"""Label that stores the container name, for which containerd has no field."""
_GC_SNAPSHOT_LABEL = "containerd.io/gc.ref.snapshot"
"""Label prefix by which a record protects a snapshot from garbage collection."""
_ACCOUNT_FILES = ("etc/passwd", "etc/group")
"""Read together and cached per image."""


class ContainerCreator:
    """Creates containers from container plans."""

    def __init__(
        self,
        images: ImageService,
        tasks: TaskService,
        shims: ShimPool,
        volumes: LocalVolumeDriver,
        networks: ContainerdNetworks,
        *,
        runtimes: RuntimeSettings,
    ) -> None:
        self._images = images
        self._tasks = tasks
        self._shims = shims
        self._volumes = volumes
        self._networks = networks
        self._runtimes = runtimes
        self._account_cache: dict[str, tuple[str, ...]] = {}
        """Contents of /etc/passwd and /etc/group, keyed by image ID."""

    async def create(self, plan: ContainerPlan, container_id: str, directory: Path) -> ContainerMetadata:
        """Create a container and return the metadata stored in its record.

        Raises EngineError, NoSuchImage or RemovedExternally.
        """
        validate_supported_options(plan)
        # Allocate addresses first, because /etc/hosts lists them.
        network = await self._networks.allocate(container_id, plan.sandbox.networks)
        async with (
            # Set up the network namespace while the image is being read.
            scoped_task(self._networks.create_namespace(container_id, network, directory)) as network_setup,
            scoped_task(asyncio.to_thread(read_host_properties)) as host_read,
        ):
            image = await self._require_image(plan.spec.image)
            content = await self._images.load_content(image)
            config = await self._load_config(content)
            async with scoped_task(run_shielded(self._prepare_rootfs(container_id, content))) as rootfs_setup:
                host = await host_read
                runtime_binary = resolve_runtime_binary(
                    "" if plan.run is None else plan.run.runtime,
                    self._runtimes,
                    unified_cgroups=host.unified_cgroups,
                )
                volume_paths = await self._prepare_volumes(plan, config, content, directory)
                metadata = build_container_metadata(plan, config, content.id)
                async with self._prepare_image_mounts(plan, container_id) as (image_mounts, gc_labels):
                    context = BundleContext(
                        id=container_id,
                        state_dir=str(directory),
                        network=network.path,
                        addresses=network.addresses,
                        gateway=network.gateway,
                        dns=self._networks.default_dns,
                        volume_paths=volume_paths,
                        images=image_mounts,
                        host=host,
                    )
                    spec = await _access_storage(partial(_prepare_bundle, plan, config, context))
                    # Finish the network first: a restarted daemon treats a container with a record as
                    # complete, and only detects a missing rootfs.
                    await network_setup
                    await self._tasks.create(
                        container_id,
                        spec,
                        image=image.name,
                        shim=await self._shims.choose(),
                        runtime_binary=runtime_binary,
                        labels={
                            NAME_LABEL: plan.name,
                            TASK_LABEL: plan.labels.get(TASK_LABEL, ""),
                            **gc_labels,
                        },
                        extensions=encode_metadata(metadata),
                    )
                # The snapshot must be ready before the container starts.
                await rootfs_setup
        return metadata

    async def _prepare_rootfs(self, container_id: str, content: ImageContent) -> None:
        """Create the container's snapshot, unpacking the layers again if they were removed externally."""
        try:
            await self._tasks.prepare_rootfs(container_id, content.chain_id)
        except ObjectNotFound:
            await self._tasks.prepare_rootfs(container_id, await self._images.unpack(content))

    async def resolve_user(self, image: str, user_spec: str, groups: Sequence[str]) -> User:
        """Resolve a user and supplementary groups in the image. Raises UnknownUser or NoSuchImage."""
        config = await self._load_config(await self._images.load_content(await self._require_image(image)))
        return resolve_user(user_spec, groups, passwd=config.passwd, group=config.group)

    async def get_image_volumes(self, image: str) -> Sequence[str]:
        """Return the paths that an image declares with VOLUME. Raises NoSuchImage."""
        content = await self._images.load_content(await self._require_image(image))
        return parse_image_config(content.config).volumes

    async def _require_image(self, name: str) -> Image:
        """Return the image record, or raise NoSuchImage."""
        image = await self._images.find(name)
        if image is None:
            raise NoSuchImage(f"No such image: {name}")
        return image

    @asynccontextmanager
    async def _prepare_image_mounts(
        self, plan: ContainerPlan, container_id: str
    ) -> AsyncIterator[tuple[Mapping[str, ImageMount], Mapping[str, str]]]:
        """Yield the container's image mounts and the GC labels that reference their snapshots.

        Create the container record inside the block, because the lease that protects the snapshots ends with
        it.
        """
        requested = [mount for mount in plan.spec.mounts if mount.type == "image"]
        if not requested:
            yield {}, {}
            return
        contents = {
            f"{container_id}-{number}": await self._images.load_content(
                await self._require_image(mount.source)
            )
            for number, mount in enumerate(requested)
        }
        async with self._images.create_views(contents) as views:
            image_mounts = {}
            for mount, content, (view_mount, *_) in zip(
                requested, contents.values(), views.values(), strict=True
            ):
                subpath = "" if mount.image_options is None else mount.image_options.subpath
                # A subpath may span several layers, and its symlinks must resolve as they would inside a
                # container.
                if subpath:
                    async with self._images.mount_readonly(content) as root:
                        image_mounts[normalize_mount_target(mount.target)] = build_subpath_mount(
                            view_mount, str(resolve_in_root(root, subpath).relative_to(root))
                        )
                else:
                    image_mounts[normalize_mount_target(mount.target)] = ImageMount(
                        type=view_mount.type, source=view_mount.source, options=(*view_mount.options, "ro")
                    )
            yield (
                image_mounts,
                {
                    # The index keeps the label keys unique.
                    f"{_GC_SNAPSHOT_LABEL}.{self._tasks.snapshotter}/{number}": key
                    for number, key in enumerate(contents)
                },
            )

    async def _load_config(self, content: ImageContent) -> ImageConfig:
        """Return the image config, including its users and groups."""
        # Cached, because reading these files requires mounting the image.
        if content.id not in self._account_cache:
            async with self._images.mount_readonly(content) as root:
                self._account_cache[content.id] = read_account_files(root)
        passwd, group = self._account_cache[content.id]
        return parse_image_config(content.config, passwd=passwd, group=group)

    async def _prepare_volumes(
        self, plan: ContainerPlan, config: ImageConfig, content: ImageContent, directory: Path
    ) -> Mapping[str, str]:
        """Create the container's volumes, and populate empty ones from the image."""
        requested = list_required_volumes(plan, config)
        if not requested:
            return {}
        directories = await _access_storage(
            partial(self._volumes.prepare, requested, container_dir=directory)
        )
        if empty := await _access_storage(partial(find_volumes_to_populate, requested, directories)):
            async with self._images.mount_readonly(content) as root:
                for volume in empty:
                    await _access_storage(
                        partial(populate_volume, directories[volume.target], root=root, target=volume.target)
                    )
        return {target: str(path) for target, path in directories.items()}


# -- helpers -------------------------------------------------------------------------------------------------
async def _access_storage[T](access: Callable[[], T]) -> T:
    """Run a call that touches a task's volumes or host paths.

    It gets its own thread, so that an unresponsive file server cannot exhaust the shared pool. Cancellation
    is deferred, or it could remove the container's directory or unmount the image during the call.
    """
    future = run_in_daemon_thread(access, name="volumes")
    await run_shielded(asyncio.wait([future]))
    return future.result()


def build_container_metadata(plan: ContainerPlan, config: ImageConfig, image_id: str) -> ContainerMetadata:
    """Collect the container settings that containerd has no fields for."""
    return ContainerMetadata(
        name=plan.name,
        # Include image labels, which reverse proxies and monitoring tools also read.
        labels={**config.labels, **plan.labels},
        tty=plan.spec.tty,
        stdin=plan.spec.open_stdin,
        stop_signal=resolve_stop_signal(plan.spec, config),
        stop_timeout=plan.spec.stop_timeout,
        health=resolve_health_check(plan.spec, config),
        log_driver=plan.log_driver,
        ports=plan.host_ports,
        exposed_ports=config.exposed_ports,
        image=plan.spec.image,
        image_id=image_id,
        groups=plan.spec.groups,
        cgroup_parent=get_cgroup_parent(plan.run or RunOptions()),
    )


def validate_supported_options(plan: ContainerPlan) -> None:
    """Raise EngineError if the plan uses an option that is unsupported on containerd."""
    spec, run = plan.spec, plan.run or RunOptions()
    privileges = spec.privileges
    unsupported = {
        f"user namespace mode {run.userns}": run.userns not in ("", "host"),
    }
    if feature := next((name for name, is_requested in unsupported.items() if is_requested), ""):
        raise EngineError(
            f"{feature} requires a node with Docker. Remove the option, or constrain the service to nodes "
            "with Docker",
            code="requires_docker",
            feature=feature,
        )
    if spec.isolation not in ("", "default") or (
        privileges is not None and privileges.credential_spec is not None
    ):
        raise EngineError(
            "isolation and credential specs are only supported for Windows containers. Remove these options",
            code="windows_only",
        )


def _prepare_bundle(plan: ContainerPlan, config: ImageConfig, context: BundleContext) -> Mapping[str, object]:
    """Build the OCI spec and write the generated files that it references."""
    prepare_bind_sources(plan)
    context = replace(context, devices=discover_devices(plan), edits=load_cdi_edits(plan))
    spec, directory = build_runtime_spec(plan, config, context), Path(context.state_dir)
    for name, text in render_container_files(plan, context).items():
        (directory / name).write_text(text)
    return spec


def read_account_files(root: Path) -> tuple[str, ...]:
    """Read an image's /etc/passwd and /etc/group.

    A missing file reads as empty. Symlinks cannot escape the image root.
    """
    # Both are symlinks in some images, such as NixOS.
    files = [resolve_in_root(root, name) for name in _ACCOUNT_FILES]
    return tuple(file.read_text(errors="replace") if file.is_file() else "" for file in files)
