"""Records which images Shoal added to the engine, when it last used each, and when it ran builds.

Engines record none of this. Every failure errs toward keeping images: without a record, an image is the
user's. The ledger also records which pulls had a login, because teams may not share those images.
"""

import asyncio
import logging
import re
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from pathlib import Path
from typing import Protocol
from urllib.parse import unquote

import msgspec
from msgspec.structs import replace

from node_agent.docker_api.http.exchange import Exchange
from node_agent.docker_api.http.messages import ApiRequest, EnginePassthrough
from node_agent.docker_api.http.server import Upstream
from node_agent.image_gc.plan import MIN_BUILD_AGE, History, ImageRecord
from node_agent.state.durable import write_file
from shoal_common.aio.clock import Clock
from shoal_common.api.errors import ShoalError
from shoal_common.api.images.image_gc import normalize_image_name
from shoal_common.api.images.images import directory_image_tag
from shoal_common.api.registry_logins import select_login
from shoal_common.api.specs import SECOND
from shoal_common.text.images import get_full_repository, image_digest, strip_digest
from worker.images import FindImage

log = logging.getLogger(__name__)

SAVE_INTERVAL = 3600 * SECOND
"""Maximum time for which a change that affects only the time of use stays unsaved."""
TRACK_TIMEOUT = 10.0
"""Seconds for which recording may delay the start or the end of a use. An engine can hang in a removal."""
MAX_BUILDS = 1000
_BUILD_PATHS = ("/build", "/grpc")
"""buildx sends its builds to /grpc."""
_INSPECT_PATH = re.compile("/images/(.+)/json")


class ImageInventory(Protocol):
    async def list_ids(self) -> Collection[str]: ...

    async def has_digests_as_ids(self) -> bool: ...


class ImageLedger:
    """Implements `worker.images.ImageTracker`."""

    def __init__(self, path: Path, engine: ImageInventory, clock: Clock) -> None:
        self._path, self._engine, self._clock = path, engine, clock
        self.history = _load(path)
        self.lock = asyncio.Lock()
        """Held while an image is removed, so that no use begins between the decision and the removal."""
        self.active_references = Counter[str]()
        self._existing_ids: dict[str, Collection[str]] = {}
        """For each active reference, images that the engine had when its use began."""
        self._pinned_ids: dict[str, str] = {}
        """Resolved references that have a digest. Saves engine requests when further tasks start."""
        self._reserved_at: dict[str, int] = {}
        self._saved_at = 0
        self._save_lock = asyncio.Lock()
        self._is_dirty = False

    @asynccontextmanager
    async def track(
        self, reference: str, find: FindImage, *, from_registry: bool = False
    ) -> AsyncIterator[None]:
        self.active_references[reference] += 1
        try:
            # A failed lookup must not fail the task. The pull reports what is wrong with the engine.
            with suppress(ShoalError, TimeoutError):
                async with self._clock.timeout(TRACK_TIMEOUT), self.lock:
                    await self._begin(reference, find)
            yield
            with suppress(ShoalError, TimeoutError):
                async with self._clock.timeout(TRACK_TIMEOUT), self.lock:
                    await self._record(reference, find, from_registry=from_registry)
            await self._save_if_due()
        finally:
            self.active_references -= Counter([reference])
            if reference not in self.active_references:
                self._existing_ids.pop(reference, None)

    async def _begin(self, reference: str, find: FindImage) -> None:
        if reference in self._pinned_ids or reference in self._existing_ids:
            return
        image = await find(reference)
        if image is not None and not await self._confirm_ownership(image.id, reference, find):
            # The user may rebuild or load the tag while a pull fails, so no image that it moves to is new.
            return
        if image is not None and image_digest(reference):
            self._existing_ids[reference] = (image.id,)
        elif image is not None and reference in self.history.images.get(image.id, ImageRecord()).references:
            # Listing all images for every task would be slow. If the tag moves to an image that the user has
            # under another tag, that tag protects it.
            self._existing_ids[reference] = (image.id,)
        elif image_digest(reference) and await self._engine.has_digests_as_ids():
            self._existing_ids[reference] = ()  # the lookup would have found the image under any name
        else:
            # The user may have the same image under another name.
            self._existing_ids[reference] = await self._engine.list_ids()
            self.retain(self._existing_ids[reference])

    async def _confirm_ownership(self, image_id: str, reference: str, find: FindImage) -> bool:
        """Return True if the image is Shoal's. Give it up if the reference has a tag that a user added."""
        record, name = self.history.images.get(image_id, ImageRecord()), normalize_image_name(reference)
        if not record.is_pulled or not name or name in map(normalize_image_name, record.references):
            return record.is_pulled
        tagged = await find(strip_digest(reference))
        if tagged is None or tagged.id != image_id:
            return True
        record = replace(record, is_pulled=False, is_from_registry=False)
        self.history = replace(self.history, images={**self.history.images, image_id: record})
        self._is_dirty = True
        return False

    async def _record(self, reference: str, find: FindImage, *, from_registry: bool) -> None:
        image_id = self._pinned_ids.get(reference)
        if image_id is None:
            image = await find(reference)
            if image is None:
                return
            image_id = image.id
            if image_digest(reference):
                self._pinned_ids[reference] = image_id
        record = self.history.images.get(image_id)
        if record is None:
            is_new = image_id not in self._existing_ids.get(reference, (image_id,))
            record = ImageRecord(is_pulled=is_new, is_from_registry=is_new and from_registry)
        self._is_dirty |= reference not in record.references
        record = replace(record, references=record.references | {reference}, used_at=self._clock.wall())
        self.history = replace(self.history, images={**self.history.images, image_id: record})

    async def record_pull(self, reference: str, registry_auth: str) -> None:
        if select_login(registry_auth, reference) and not self.has_pulled_with_login(reference):
            logins = self.history.logins | {get_full_repository(reference)}
            self.history, self._is_dirty = replace(self.history, logins=logins), True
            await self._save_if_due()

    def has_pulled_with_login(self, reference: str) -> bool:
        return get_full_repository(reference) in self.history.logins

    def is_from_registry(self, image_id: str) -> bool:
        return self.history.images.get(image_id, ImageRecord()).is_from_registry

    async def reserve(self, reference: str) -> None:
        """Protect an image for as long as a new upload, and wait for a removal that is already decided."""
        self._reserved_at = {**self.get_reservations(), reference: self._clock.wall()}
        with suppress(TimeoutError):
            async with self._clock.timeout(TRACK_TIMEOUT), self.lock:
                pass

    def get_reservations(self) -> dict[str, int]:
        """Return the time of each current reservation, by reference."""
        now = self._clock.wall()
        return {name: at for name, at in self._reserved_at.items() if now - at < MIN_BUILD_AGE}

    def retain(self, image_ids: Collection[str]) -> None:
        """Forget all other images. If a user pulls one of them again, it is theirs. Requires the lock."""
        images = {key: record for key, record in self.history.images.items() if key in image_ids}
        self._is_dirty |= len(images) < len(self.history.images)
        self.history = replace(self.history, images=images)
        self._pinned_ids = {name: key for name, key in self._pinned_ids.items() if key in images}

    async def touch(self, references: Collection[str]) -> None:
        """Record that tasks still use these references, and save pending changes."""
        now = self._clock.wall()
        used = {
            key: replace(record, used_at=now)
            for key, record in self.history.images.items()
            if not record.references.isdisjoint(references)
        }
        self.history = replace(self.history, images={**self.history.images, **used})
        if used or self._is_dirty:
            await self._save_if_due()

    @asynccontextmanager
    async def track_build(self) -> AsyncIterator[None]:
        start = self._clock.wall()
        try:
            yield
        finally:
            builds = (*self.history.builds, (start, self._clock.wall()))
            self.history, self._is_dirty = replace(self.history, builds=builds[-MAX_BUILDS:]), True
            await self._save_if_due()

    async def _save_if_due(self) -> None:
        if not self._is_dirty and self._clock.wall() - self._saved_at < SAVE_INTERVAL:
            return
        self._is_dirty, self._saved_at = False, self._clock.wall()
        async with self._save_lock:
            try:
                await asyncio.to_thread(write_file, self._path, msgspec.json.encode(self.history))
            except OSError as error:
                # The disk is probably full, which is when the records in memory are needed.
                log.debug("cannot save %s: %s", self._path, error)
                self._is_dirty = True


def _load(path: Path) -> History:
    try:
        return msgspec.json.decode(path.read_bytes(), type=History)
    except FileNotFoundError:
        return History()
    except (OSError, msgspec.DecodeError) as error:
        log.warning("cannot read %s, so existing images will not be garbage collected: %s", path, error)
        return History()


class BuildTracker:
    """API upstream that records when builds run, which identifies the build cache that they create.

    It also records pulls, and reserves an uploaded directory that is inspected, because a deploy that finds
    it skips the upload.
    """

    def __init__(
        self,
        upstream: Upstream,
        ledger: ImageLedger,
        monitor_build: Callable[[], AbstractAsyncContextManager[None]] = nullcontext,
    ) -> None:
        self._upstream, self._ledger, self._monitor_build = upstream, ledger, monitor_build

    async def forward(self, exchange: Exchange, request: ApiRequest, passthrough: EnginePassthrough) -> None:
        if (match := _INSPECT_PATH.fullmatch(request.path)) and directory_image_tag(unquote(match[1])):
            await self._ledger.reserve(unquote(match[1]))
        if request.path == "/images/create" and (image := request.query.get("fromImage")):
            await self._ledger.record_pull(image, request.headers.get("x-registry-auth"))
        if request.method == "POST" and request.path in _BUILD_PATHS:
            async with self._ledger.track_build(), self._monitor_build():
                await self._upstream.forward(exchange, request, passthrough)
        else:
            await self._upstream.forward(exchange, request, passthrough)
