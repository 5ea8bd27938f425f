"""Docker Engine API version negotiation and feature detection."""

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, NamedTuple

from shoal_common.api.errors import InvalidArgument
from worker.interfaces import EngineError


# -- API versions --------------------------------------------------------------------------------------------
class ApiVersion(NamedTuple):
    """An API version, compared numerically: 1.9 < 1.24."""

    major: int
    minor: int

    def __str__(self) -> str:
        return f"{self.major}.{self.minor}"

    @classmethod
    def parse(cls, text: str) -> ApiVersion:
        """Parse a version such as 1.41. Raises InvalidArgument."""
        match = re.fullmatch(r"(\d{1,4})\.(\d{1,4})", text)
        if match is None:
            raise InvalidArgument(
                f"invalid API version {text!r}: expected MAJOR.MINOR, such as {MAX_API_VERSION}",
                code="invalid_api_version",
                version=text,
            )
        return cls(int(match[1]), int(match[2]))


MAX_API_VERSION = ApiVersion(1, 52)
DEFAULT_API_VERSION = ApiVersion(1, 51)
"""Applies to unversioned requests, and caps those to engines. Version 1.52 removes response fields."""
MIN_API_VERSION = ApiVersion(1, 24)

PODMAN_API_VERSION = ApiVersion(1, 41)
"""The Docker API version that Podman effectively implements.

Podman 5.8 reports 1.44, but ignores most features added since this version.
"""
PodmanRelease = tuple[int, int]
PODMAN_UNSUPPORTED: PodmanRelease = (10**6, 0)
"""Sentinel for features that no Podman release supports."""

LIBPOD_PREFIX = "/v4.0.0/libpod"
"""Path prefix of Podman's native API, which is versioned separately."""

_VERSION_PREFIX = re.compile(r"/v(\d[\d.]*)(?=/)")


_parse = lru_cache(maxsize=64)(ApiVersion.parse)


def split_version(path: str) -> tuple[ApiVersion, str]:
    """Split a request path into its API version and the remaining path.

    An unversioned path gets the default version. The result is not validated; see `check_version`.
    """
    match = _VERSION_PREFIX.match(path)
    if match is None:
        return DEFAULT_API_VERSION, path
    return _parse(match[1]), path[match.end() :]


def check_version(version: ApiVersion) -> None:
    """Raise InvalidArgument, with Docker's exact message, if a client's API version is unsupported."""
    if version > MAX_API_VERSION:
        raise InvalidArgument(
            f"client version {version} is too new. Maximum supported API version is {MAX_API_VERSION}",
            code="client_too_new",
            version=str(version),
            max_version=str(MAX_API_VERSION),
        )
    if version < MIN_API_VERSION:
        raise InvalidArgument(
            f"client version {version} is too old. Minimum supported API version is {MIN_API_VERSION}, "
            "please upgrade your client to a newer version",
            code="client_too_old",
            version=str(version),
            min_version=str(MIN_API_VERSION),
        )


# -- engine capabilities -------------------------------------------------------------------------------------
class Unsupported(EngineError):
    """The engine or platform does not support a feature that the service requires."""

    code = "unsupported_by_engine"


def is_podman_response(version: Mapping[str, Any]) -> bool:
    """Return True if the `GET /version` response is from Podman."""
    return any(component.get("Name") == "Podman Engine" for component in version.get("Components") or ())


class EngineVersions(NamedTuple):
    """Version information reported by an engine."""

    max_api_version: ApiVersion
    """The engine's newest API version, which may be newer than Shoal's."""
    min_api_version: ApiVersion
    release: str = ""
    """Engine release, such as 20.10.24."""
    arch: str = ""
    """Architecture, such as amd64."""
    builder: str = ""
    """The Builder-Version header of the ping response."""
    is_podman: bool = False
    """Podman implements an older Docker API. The `podman` module handles the differences."""

    @property
    def negotiated_version(self) -> ApiVersion:
        """The newest API version that both Shoal and the engine support.

        Newer versions are unsafe: for example, Docker 29 drops `status`, `id` and `from` from events.
        """
        return min(self.max_api_version, PODMAN_API_VERSION if self.is_podman else DEFAULT_API_VERSION)

    def clamp_version(self, client_version: ApiVersion) -> ApiVersion:
        """Return the supported API version closest to `client_version`."""
        return min(max(client_version, self.min_api_version), self.negotiated_version)

    def supports(
        self, min_version: tuple[int, int], *, min_podman_version: PodmanRelease = PODMAN_UNSUPPORTED
    ) -> bool:
        """Return True if the engine meets `min_version` (Docker API) or, for Podman, `min_podman_version`."""
        if self.is_podman:
            return self._podman_release >= min_podman_version
        return self.negotiated_version >= min_version

    def always_supports(
        self, min_version: tuple[int, int], *, min_podman_version: PodmanRelease = PODMAN_UNSUPPORTED
    ) -> bool:
        """Like `supports`, but the feature must also apply to requests that use an older API version.

        Docker 29 rejects such requests, and Podman ignores the requested version.
        """
        if self.is_podman:
            return self._podman_release >= min_podman_version
        return self.min_api_version >= min_version

    def describe_unsupported(
        self,
        feature: str,
        min_version: tuple[int, int],
        *,
        min_podman_version: PodmanRelease = PODMAN_UNSUPPORTED,
    ) -> str:
        """Return an error message that names the engine version required for `feature`."""
        if not self.is_podman:
            return (
                f"{feature} requires engine API {ApiVersion(*min_version)}, but the engine's API version is "
                f"{self.negotiated_version}"
            )
        before = (
            "" if min_podman_version is PODMAN_UNSUPPORTED else " before {}.{}".format(*min_podman_version)
        )
        return f"{feature} is not supported on Podman{before}. Schedule the service on nodes that run Docker"

    @property
    def release_numbers(self) -> tuple[int, ...]:
        """The release as (major, minor, patch), without a distribution's suffix."""
        return (*map(int, re.findall(r"\d+", self.release)), 0, 0, 0)[:3]

    @property
    def _podman_release(self) -> PodmanRelease:
        """Podman's (major, minor) version."""
        major, minor, _ = self.release_numbers
        return major, minor
