"""Image pull policy.

Concurrent pulls of an image are deduplicated, and local images remain usable when their registry is down.
"""

import asyncio
from enum import Enum
from typing import Protocol

from shoal_common.aio.clock import Clock
from shoal_common.api.services.exit_reasons import NO_SUCH_IMAGE, PULL_DENIED, PULL_RATE_LIMITED
from shoal_common.text.registries import is_access_denied, is_rate_limited
from worker.interfaces import EngineError, EngineUnavailable, NoSuchImage, PullRateLimited

REGISTRY_RESPONSE_TIMEOUT = 15.0
"""Seconds to wait for a registry's first response if the image is already present."""
_REGISTRY_RETRY_DELAY = 60.0
"""Seconds to skip pulling a locally present image after its registry failed."""


class ImagePresence(Enum):
    """Local availability of an image."""

    ABSENT = "absent"
    PRESENT = "here"
    """Present, but the registry may have a newer image with this tag."""
    PINNED = "settled"
    """Present and referenced by ID or digest, so it cannot be outdated."""


class ImageSource(Protocol):
    """Interface for looking up and pulling images."""

    async def check_presence(self, image: str) -> ImagePresence: ...

    async def pull(self, image: str, *, registry_auth: str, response_timeout: float | None) -> None:
        """Pull an image, waiting at most `response_timeout` seconds for the registry's first response.

        Raises EngineError or TimeoutError.
        """


class ImagePuller:
    """Applies the pull policy to an `ImageSource`."""

    def __init__(
        self, source: ImageSource, clock: Clock, *, response_timeout: float = REGISTRY_RESPONSE_TIMEOUT
    ) -> None:
        self._source = source
        self._clock = clock
        self._response_timeout = response_timeout
        self._pulls: dict[tuple[str, str], _SharedPull] = {}
        self._failed_at: dict[str, float] = {}

    async def ensure(self, image: str, *, registry_auth: str) -> None:
        """Ensure that the image is present for this platform.

        Tags are mutable, so they are checked against the registry each time. IDs and digests are not.
        """
        key = (image, registry_auth)
        pull = self._pulls.setdefault(key, _SharedPull())
        pull.waiters += 1
        finished_before = pull.finished
        try:
            async with pull.lock:
                if pull.finished == finished_before:
                    await self._ensure(image, registry_auth)
                    pull.finished += 1
        finally:
            pull.waiters -= 1
            if not pull.waiters:
                self._pulls.pop(key, None)

    async def _ensure(self, image: str, registry_auth: str) -> None:
        """Pull the image if necessary, falling back to the local image if the registry fails."""
        presence = await self._source.check_presence(image)
        if presence is ImagePresence.PINNED:
            return
        is_present = presence is ImagePresence.PRESENT
        if (
            is_present
            and self._clock.monotonic() - self._failed_at.get(image, float("-inf")) < _REGISTRY_RETRY_DELAY
        ):
            return
        try:
            # Only time out if there is a local image to fall back to.
            await self._pull(image, registry_auth, self._response_timeout if is_present else None)
        except EngineUnavailable:
            raise
        except (EngineError, TimeoutError) as error:
            if not is_present:
                if _is_temporary(error):
                    raise PullRateLimited(f"{PULL_RATE_LIMITED}{image}: {error}") from error
                summary = PULL_DENIED if is_access_denied(str(error)) else NO_SUCH_IMAGE
                raise NoSuchImage(f"{summary}{image}: {error}") from error
            self._failed_at[image] = self._clock.monotonic()
        else:
            self._failed_at.pop(image, None)

    async def _pull(self, image: str, registry_auth: str, response_timeout: float | None) -> None:
        """Retry without a rejected login. Registries reject a revoked one even for a public image."""
        try:
            await self._source.pull(image, registry_auth=registry_auth, response_timeout=response_timeout)
        except EngineError as error:
            if not registry_auth or not is_access_denied(str(error)):
                raise
            try:
                await self._source.pull(image, registry_auth="", response_timeout=response_timeout)
            except EngineUnavailable:
                raise
            except EngineError as anonymous_error:
                raise (anonymous_error if _is_temporary(anonymous_error) else error) from None


def _is_temporary(error: Exception) -> bool:
    return isinstance(error, PullRateLimited) or is_rate_limited(str(error))


class _SharedPull:
    """State shared by concurrent callers that need the same image.

    `finished` counts completed pulls, so that a caller can detect one that completed while it waited.
    """

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.waiters = 0
        self.finished = 0
