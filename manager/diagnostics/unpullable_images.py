"""Finds the running services whose image only one node has, and that their registry no longer provides.

Such a service is healthy until that node fails. The registry is asked with the service's saved login, in a
request that doesn't count as a pull. Results are cached, because the console polls the status.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from manager.controlapi.stacks.rollback_images import ResolveImage
from manager.data.volumes import is_bound_to_primary
from manager.diagnostics.lost_images import CACHE_TTL, LOOKUP_TIMEOUT, LocateCopies
from manager.diagnostics.problem import Problem, Remediation
from manager.diagnostics.pull_failures import suggest_login
from manager.queries.lifecycle.drift import get_placement_constraints
from manager.queries.services.image_versions import get_spec_image
from manager.scheduler.filters import supports_platform
from manager.store.snapshot import Snapshot
from manager.streams.image_broker import select_sources
from manager.streams.image_sources import list_image_sharing_nodes, list_other_platforms
from shoal_common.aio.clock import Clock
from shoal_common.api.constraints import matches_constraints
from shoal_common.api.errors import ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.images.images import FROM_NODES, FROM_NODES_AUTO
from shoal_common.api.objects import Node, Service, Task
from shoal_common.api.registry_logins import get_saved_login
from shoal_common.api.specs import Mode, Placement, service_mode
from shoal_common.api.states import Availability, Kind, TaskState
from shoal_common.text.images import image_digest, strip_digest
from shoal_common.text.registries import is_access_denied, summarize_html
from shoal_common.text.suggestion import Suggestion

REGISTRY_TIMEOUT, NODES_TIMEOUT = 30.0, 30.0
MAX_CONCURRENT_LOOKUPS = 4


class _Candidate(NamedTuple):
    """A service that runs on one node, and could move to `target`."""

    service: Service
    node: Node
    target: Node

    @property
    def pull(self) -> tuple[str, str]:
        """The image and its login."""
        image = get_spec_image(self.service.spec)
        return image, get_saved_login(self.service, image)


class UnpullableImageDetector:
    def __init__(self, locate: LocateCopies, resolve: ResolveImage | None, clock: Clock) -> None:
        self._locate, self._resolve, self._clock = locate, resolve, clock
        self._results: dict[tuple[str, str], tuple[float, str]] = {}
        """By image and login: when the result expires, and the error or an empty string."""
        self._lookups: dict[tuple[str, str], asyncio.Future[None]] = {}
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_LOOKUPS)

    async def check(self, snapshot: Snapshot) -> Sequence[Problem]:
        """Return a note for each affected service.

        A slow registry must neither delay the status nor count as failed. Its lookup therefore outlives the
        request, within its own deadline, and a later call reports the result.
        """
        candidates = [] if self._resolve is None else [*_iter_candidates(snapshot)]
        now = self._clock.monotonic()
        self._results = {item.pull: self._results.get(item.pull, (now, "")) for item in candidates}
        node_ids = {item.pull: item.node.id for item in candidates}
        started = {
            pull: asyncio.ensure_future(self._refresh(pull, node_ids[pull], expires_at, error))
            for pull, (expires_at, error) in self._results.items()
            # An error is checked again even before it expires, because a node may have received a copy.
            if (expires_at <= now or error) and pull not in self._lookups
        }
        if started:
            self._lookups.update(started)
            with suppress(TimeoutError):
                async with self._clock.timeout(LOOKUP_TIMEOUT):
                    await asyncio.wait(started.values())
        errors = ((item, self._results.get(item.pull, (now, ""))[1]) for item in candidates)
        return [_build_note(snapshot, item, error) for item, error in errors if error]

    async def _refresh(self, pull: tuple[str, str], node_id: Id, expires_at: float, error: str) -> None:
        try:
            with suppress(ShoalError, TimeoutError):
                async with self._slots, self._clock.timeout(REGISTRY_TIMEOUT + NODES_TIMEOUT):
                    self._results[pull] = await self._look_up(*pull, node_id, expires_at, error)
        finally:
            del self._lookups[pull]

    async def _look_up(
        self, image: str, login: str, node_id: Id, expires_at: float, error: str
    ) -> tuple[float, str]:
        async def has_spare() -> bool:
            return any(source.node_id != node_id for source in select_sources(await self._locate(image)))

        if expires_at <= self._clock.monotonic():
            expires_at = self._clock.monotonic() + CACHE_TTL
            # An image without a digest is often in no registry, and has been loaded on every node.
            if not image_digest(image) and await has_spare():
                return expires_at, ""
            error = await self._query_registry(image, login)
        return expires_at, error if error and not await has_spare() else ""

    async def _query_registry(self, image: str, login: str) -> str:
        try:
            if self._resolve is not None:
                async with self._clock.timeout(REGISTRY_TIMEOUT):
                    await self._resolve(image, login)
        except TimeoutError:
            return "the registry did not respond in time"
        except ShoalError as error:
            return summarize_html(str(error))
        return ""


def _iter_candidates(snapshot: Snapshot) -> Iterator[_Candidate]:
    available = (snapshot.nodes[node_id] for node_id in list_image_sharing_nodes(snapshot))
    nodes = [node for node in available if node.spec.availability is Availability.ACTIVE]
    for service in snapshot.services.values() if len(snapshot.nodes) > 1 else ():
        is_from_nodes = service.extensions.image_from in (FROM_NODES, FROM_NODES_AUTO)
        if is_from_nodes or service_mode(service.spec) is not Mode.REPLICATED:
            continue
        if (node := snapshot.nodes.get(_find_only_node(snapshot, service))) is None:
            continue
        placement = service.spec.task_template.placement or Placement()
        constraints = get_placement_constraints(placement)
        for target in nodes:
            is_supported = not placement.platforms or supports_platform(placement.platforms, target)
            if target.id != node.id and is_supported and matches_constraints(constraints, target):
                yield _Candidate(service, node, target)
                break


def _find_only_node(snapshot: Snapshot, service: Service) -> Id:
    """Return the only node that runs the service's image, or "" if there is none or the tasks cannot move."""
    tasks, image = list[Task](), get_spec_image(service.spec)
    for task in snapshot.select_tasks(service.id, lambda task: task.state is TaskState.RUNNING):
        if snapshot.template_of(task).spec.container.image == image:
            if tasks and task.node_id != tasks[0].node_id:
                return ""
            tasks.append(task)
    return (
        tasks[0].node_id if tasks and not any(is_bound_to_primary(snapshot, task) for task in tasks) else ""
    )


def _build_note(snapshot: Snapshot, candidate: _Candidate, error: str) -> Problem:
    service, node, target = candidate
    name, image = service.spec.name, get_spec_image(service.spec)
    remediation = None
    if is_access_denied(error) and image_digest(image):
        remediation = suggest_login(service, "To restore access")
    elif not service.extensions.image_from and target.id not in list_other_platforms(snapshot, node.id):
        remediation = Remediation(
            code="copy_image",
            text="Copy the image to another node",
            command=Suggestion("image push --to-nodes --node", target.called, image),
            details={"service": name},
        )
    return Problem(
        type_key="image-not-pullable",
        kind=Kind.SERVICE,
        ids=(service.id,),
        title=f"If node {node.called} fails, {name} cannot start on another node",
        reason=f"no other node has {strip_digest(image) or image}, and it cannot be pulled: {error}",
        remediation=remediation,
        is_note=True,
        details={"service": name, "node": node.called, "image": image},
    )
