"""Verifies a rollback's images before it stops any task. Admission cannot ask nodes or registries.

An image is missing if every node that is up lacks it, and its registry does not provide it. A node that fails
to respond causes only a warning, so that a leader election cannot prevent a rollback.

A service without a digest follows its tag. If the tag has moved since the revision ran, the rollback pins the
service to the original image.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from manager.controlapi.stacks.rollback import Rollback, build_rollback, unavailable_error
from manager.controlapi.stacks.rollback_files import AskNode, ChangedMounts, preview_files
from manager.deployments.images import observe_images
from manager.deployments.migrations import list_skipped_jobs
from manager.queries.stacks.revisions import unpack_content
from manager.store.snapshot import Snapshot
from manager.streams.image_broker import MAX_CONCURRENT_QUERIES
from shoal_common.aio.clock import Clock
from shoal_common.api.commands import CreateService, RollbackStack, UpdateService
from shoal_common.api.errors import ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.images.images import FROM_NODES, FROM_NODES_AUTO, ImageOffer, directory_image_tag
from shoal_common.api.registry_logins import select_login
from shoal_common.api.stacks.deployments import ObservedImage
from shoal_common.api.states import NodeState
from shoal_common.text.images import image_digest

NODE_TIMEOUT, REGISTRY_TIMEOUT, AUTOMATIC_CHECK_TIMEOUT = 5.0, 8.0, 12.0
MAX_CONCURRENT_IMAGES = 8

InspectImage = Callable[[str, Id], Awaitable[ImageOffer | None]]
"""See `ImageBroker.inspect_image`."""
ResolveImage = Callable[[str, str], Awaitable[str]]
"""Takes an image and credentials, and returns the registry's digest. Raises ShoalError."""


class ImageCheck(NamedTuple):
    pins: Mapping[str, str] = {}
    """See `RollbackStack.images`."""
    warnings: tuple[str, ...] = ()
    files: ChangedMounts = {}

    def complete(self, command: RollbackStack) -> RollbackStack:
        return replace(command, images=self.pins, files=self.files)


CheckImages = Callable[[Snapshot, RollbackStack], Awaitable[ImageCheck]]
"""See `RollbackImages.check`."""


async def check_no_images(_snapshot: Snapshot, _command: RollbackStack) -> ImageCheck:
    """Default for a manager whose nodes have no engines."""
    return ImageCheck()


class _Requirement(NamedTuple):
    service: str
    image: str
    auth: str | None = None
    """Registry credentials, or None if the image exists only on nodes."""
    observed: ObservedImage | None = None


class RollbackImages:
    """Caches its lookups, so an instance must serve only one request."""

    def __init__(
        self, inspect: InspectImage, resolve: ResolveImage, clock: Clock, ask_node: AskNode | None = None
    ) -> None:
        """`ask_node` previews the rollback of a project's files."""
        self._inspect, self._resolve, self._clock, self._ask_node = inspect, resolve, clock, ask_node
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_IMAGES)
        self._image_ids: dict[tuple[str, Id], str | None] = {}
        self._digests: dict[tuple[str, str], str | ShoalError] = {}
        self._unresponsive: set[Id] = set()
        self._complete: set[str] = set()
        """The images of which a node has a copy that it can send."""

    async def check(self, snapshot: Snapshot, command: RollbackStack) -> ImageCheck:
        """Raise `rollback_unavailable` if the rollback needs something that is missing."""
        rollback = await asyncio.to_thread(build_rollback, snapshot, command)
        pins: dict[str, str] = {}
        warnings: list[str] = []

        async def find_problem(item: _Requirement) -> str:
            async with self._slots:
                has_moved = await self._has_tag_moved(item)
                reference = item.observed.image_id if item.observed and has_moved else item.image
                is_present = await self._is_on_any_node(snapshot, reference)
                if is_present is False and (problem := await self._explain_absence(item, reference)):
                    return problem
            subject = f"image {item.image} of service {item.service}"
            if has_moved:
                pins[item.service] = reference
                warnings.append(f"{subject} has changed, so the service is pinned to the original image")
            elif has_moved is None:
                warnings.append(f"{subject} has no digest, so it may have changed since that revision")
            elif is_present is None:
                warnings.append(f"{subject} was not verified, because a node did not respond")
            elif item.auth is None and reference not in self._complete and len(snapshot.nodes) > 1:
                warnings.append(f"{subject} lacks layers, so it runs only on the nodes that already have it")
            return ""

        required = [*_iter_requirements(snapshot, rollback)]
        for item, problem in zip(required, await asyncio.gather(*map(find_problem, required)), strict=True):
            if problem:
                raise unavailable_error(
                    rollback.target,
                    "image",
                    item.image,
                    f"of service {item.service} {problem}. Load the image on a node, choose another "
                    "revision, or deploy that revision's files again",
                )
        files: ChangedMounts = {}
        if self._ask_node is not None:
            files, notes = await preview_files(snapshot, rollback.target, self._ask_node, self._clock)
            warnings += notes
        return ImageCheck(pins, tuple(sorted(warnings)), files)

    async def _explain_absence(self, item: _Requirement, reference: str) -> str:
        """Return why an image that no node has is unavailable, or "" if it can be pulled."""
        if reference != item.image:
            return f"has changed, and the original ({reference}) is on no available node"
        if item.auth is None:
            return "is on no available node"
        digest = await self._fetch_digest(item.image, item.auth)
        return "" if isinstance(digest, str) else f"is on no available node, and cannot be pulled: {digest}"

    async def _has_tag_moved(self, item: _Requirement) -> bool | None:
        """Return whether a new task would run another image than the revision did, or None if unknown."""
        if image_digest(item.image) or item.auth is None:
            return False
        if item.observed is None:
            return None
        node_id, original = item.observed.node_id, item.observed.image_id
        # A node prefers the registry's image to its own.
        digest = await self._fetch_digest(item.image, item.auth)
        current = await self._fetch_image_id(
            f"{item.image}@{digest}" if isinstance(digest, str) else item.image, node_id
        )
        if current is None or (not current and not await self._fetch_image_id(original, node_id)):
            return None
        return current != original

    async def _is_on_any_node(self, snapshot: Snapshot, image: str) -> bool | None:
        """Return None if unknown. Managers are asked first, because they build and receive the images."""
        nodes = [node for node in snapshot.nodes.values() if node.status.state is not NodeState.DOWN]
        workers = sorted(node.id for node in nodes if node.member is None)
        batches = [sorted(node.id for node in nodes if node.member is not None)]
        batches += [
            workers[start : start + MAX_CONCURRENT_QUERIES]
            for start in range(0, len(workers), MAX_CONCURRENT_QUERIES)
        ]
        image_ids: list[str | None] = []
        for batch in batches:
            image_ids += await asyncio.gather(*(self._fetch_image_id(image, node_id) for node_id in batch))
            if image in self._complete:
                return True
        if any(image_ids):
            return True
        return None if any(node.id in self._unresponsive for node in nodes) else False

    async def _fetch_image_id(self, image: str, node_id: Id) -> str | None:
        """Return "" if the node lacks the image, or None if it does not respond."""
        if (image, node_id) not in self._image_ids and node_id not in self._unresponsive:
            try:
                async with self._clock.timeout(NODE_TIMEOUT):
                    offer = await self._inspect(image, node_id)
                self._image_ids[image, node_id] = "" if offer is None else offer.id
                if offer is not None and offer.is_complete:
                    self._complete.add(image)
            except ShoalError, TimeoutError:
                self._unresponsive.add(node_id)
        return self._image_ids.get((image, node_id))

    async def _fetch_digest(self, image: str, auth: str) -> str | ShoalError:
        if (image, auth) not in self._digests:
            try:
                async with self._clock.timeout(REGISTRY_TIMEOUT):
                    self._digests[image, auth] = await self._resolve(image, auth)
            except TimeoutError:
                self._digests[image, auth] = ShoalError("the registry did not respond")
            except ShoalError as error:
                self._digests[image, auth] = error
        return self._digests[image, auth]


def _iter_requirements(snapshot: Snapshot, rollback: Rollback) -> Iterator[_Requirement]:
    """Yield the images of the services that the rollback changes and starts."""
    target = rollback.target
    observed = snapshot.deployments[target.id].observed_images
    if target == snapshot.current_revision(target.stack):
        observed = observe_images(snapshot, target)
    changed = {
        part.spec.name: select_login(part.registry_auth, part.spec.task_template.container.image)
        for part in rollback.command.parts
        if isinstance(part, CreateService | UpdateService)
    }
    skipped = list_skipped_jobs(snapshot, target)
    for name, service in unpack_content(target).services.items():
        container, replicated = service.spec.task_template.container, service.spec.mode.replicated
        if name not in changed or name in skipped or (replicated is not None and replicated.replicas == 0):
            continue
        for mount in container.mounts:
            if mount.type == "image" and directory_image_tag(mount.source):
                yield _Requirement(name, mount.source)
        is_from_nodes = service.extensions.image_from in (FROM_NODES, FROM_NODES_AUTO)
        yield _Requirement(
            name, container.image, None if is_from_nodes else changed[name], observed.get(name)
        )
