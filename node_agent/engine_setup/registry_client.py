"""Image registry client for managers, configured from the local engine's settings.

The Engine API can resolve a tag to a digest but cannot list tags. The manager therefore queries registries
directly, honoring the engine's mirrors and insecure registries.
"""

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime

import msgspec

from manager.image_updates.selection import ImageInfo
from shoal_common.api.errors import NotFound, Unavailable
from shoal_common.api.specs import SECOND, Platform
from shoal_common.http.registry import (
    NotInRegistry,
    RegistryClient,
    RegistryError,
    list_image_platforms,
    parse_json_object,
)
from shoal_common.text.registries import is_access_denied
from worker.engines.containerd.references import extract_digest, normalize_reference
from worker.engines.containerd.registry_hosts import (
    RegistryEndpoints,
    RegistrySettings,
    decode_registry_auth,
    resolve_image_endpoints,
    run_in_registry_thread,
    try_endpoints,
)
from worker.engines.docker.client import EngineClient
from worker.interfaces import EngineError


class ImageRegistries:
    """Implements `manager.image_updates.selection.Registries`."""

    def __init__(self, engine: EngineClient, options: Mapping[str, object]) -> None:
        """`options` are the configured engine options. A running dockerd may have additional settings."""
        self._engine = engine
        self._settings = msgspec.convert(options, RegistrySettings)

    async def list_tags(self, repository: str, auth: str) -> Sequence[str]:
        # A pull-through cache lists only the tags that it has cached.
        return await self._query(
            repository,
            auth,
            lambda client: run_in_registry_thread(client.list_tags),
            RegistryEndpoints.without_mirrors,
        )

    async def resolve_digest(self, image: str, auth: str) -> str:
        # A normalized reference always has a tag. A registry also accepts a digest in its place.
        tag = extract_digest(image) or normalize_reference(image).rpartition(":")[2]

        async def resolve_digest(client: RegistryClient) -> str:
            # Fall back to GET for registries that don't support HEAD. Docker Hub counts a GET as a pull.
            return (
                await run_in_registry_thread(client.resolve_tag, tag)
                or (await run_in_registry_thread(client.fetch_manifest, tag)).digest
            )

        # A mirror may serve a stale digest for the tag.
        return await self._query(image, auth, resolve_digest, RegistryEndpoints.with_mirrors_last)

    async def inspect(self, image: str, auth: str) -> ImageInfo:
        return await self._query(
            image, auth, lambda client: run_in_registry_thread(_inspect, client, extract_digest(image))
        )

    async def _query[T](
        self,
        image: str,
        auth: str,
        operation: Callable[[RegistryClient], Awaitable[T]],
        select_hosts: Callable[[RegistryEndpoints], RegistryEndpoints] = lambda ways: ways,
    ) -> T:
        """Run an operation against the image's registry or a mirror. Raises NotFound or Unavailable."""
        name = normalize_reference(image)
        try:
            hosts = select_hosts(await resolve_image_endpoints(name, await self._fetch_settings()))
            return await try_endpoints(name, hosts, decode_registry_auth(auth), operation)
        except (EngineError, RegistryError) as error:
            if auth and is_access_denied(str(error)):
                with suppress(
                    NotFound, Unavailable
                ):  # like a node, which may pull a public image anonymously
                    return await self._query(image, "", operation, select_hosts)
            error_type = NotFound if isinstance(error.__cause__, NotInRegistry) else Unavailable
            raise error_type(str(error)) from error
        except (ValueError, KeyError, TypeError, AttributeError) as parse_error:
            raise Unavailable(
                f"cannot parse the registry response for image {image}",
                code="invalid_registry_response",
                image=image,
            ) from parse_error

    async def _fetch_settings(self) -> RegistrySettings:
        """Merge the configured registry settings with those reported by the engine."""
        info = (await self._engine.request("GET", "/info")).json()
        registries = (info.get("RegistryConfig") if isinstance(info, dict) else None) or {}
        hosts = registries.get("IndexConfigs") or {}
        insecure = [host for host, config in hosts.items() if not config.get("Secure", True)]
        insecure += registries.get("InsecureRegistryCIDRs") or ()
        return RegistrySettings(
            registry_mirrors=(*self._settings.registry_mirrors, *(registries.get("Mirrors") or ())),
            insecure_registries=(*self._settings.insecure_registries, *insecure),
        )


def _inspect(client: RegistryClient, digest: str) -> ImageInfo:
    """Fetch the platforms and the build time of an image."""
    root_manifest = manifest = json.loads(client.fetch_manifest(digest).content)
    if "manifests" in root_manifest:
        # Build attestations are listed like images. All platforms are built at about the same time.
        images = [
            entry
            for entry in root_manifest["manifests"] or ()
            if entry.get("platform", {}).get("os") != "unknown"
        ]
        if not images:
            return ImageInfo((Platform(architecture="unknown", os="unknown"),))
        manifest = json.loads(client.fetch_manifest(images[0]["digest"]).content)
    config = (
        parse_json_object(client.fetch_config(manifest["config"]["digest"])) if "config" in manifest else None
    )
    platforms = (
        Platform(architecture=entry.get("architecture", ""), os=entry.get("os", ""))
        for entry in list_image_platforms(root_manifest, config or {})
    )
    return ImageInfo(tuple(platforms), _build_time(config or {}))


def _build_time(config: Mapping[str, object]) -> int:
    """Return the image's build time in Unix nanoseconds, or 0 if it is unknown."""
    try:
        created = datetime.fromisoformat(str(config.get("created")))
    except ValueError:
        return 0
    # Reproducible builds use a fixed date from before Docker existed, such as 1970 or 1980.
    return int(created.timestamp()) * SECOND if created.year >= 2013 else 0
