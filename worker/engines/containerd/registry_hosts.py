"""Registry endpoint resolution and fallback, based on Docker's daemon.json settings."""

import asyncio
import base64
import binascii
import socket
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from pathlib import Path
from threading import Event
from typing import NamedTuple

import msgspec

from shoal_common.http.registry import (
    DOCKER_CERTS_DIR,
    Credentials,
    RegistryBusy,
    RegistryClient,
    RegistryEndpoint,
    RegistryError,
    RegistryUnreachable,
    find_certs_dir,
)
from shoal_common.text.registries import HUB, HUB_HOST
from worker.engines.containerd.references import extract_registry
from worker.interfaces import EngineError

_LOOPBACK_SUBNETS = ("127.0.0.0/8", "::1/128")
"""Docker treats registries in these subnets as insecure."""
_EXECUTOR = ThreadPoolExecutor(16, "registry")
"""Dedicated pool, so that slow registries do not delay other work."""


async def run_in_registry_thread[**P, T](function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run a blocking registry call in the registry thread pool."""
    return await asyncio.get_running_loop().run_in_executor(_EXECUTOR, partial(function, *args, **kwargs))


class RegistrySettings(msgspec.Struct, frozen=True, kw_only=True, rename="kebab"):
    """Registry settings from dockerd's daemon.json."""

    registry_mirrors: tuple[str, ...] = ()
    """Docker Hub mirrors."""
    insecure_registries: tuple[str, ...] = ()
    """Hosts or subnets for which TLS verification is skipped, with fallback to HTTP if HTTPS is unreachable.
    """
    max_concurrent_downloads: int = 3
    """Maximum parallel layer downloads across all images."""


class RegistryEndpoints(NamedTuple):
    """A registry's endpoints, in the order in which they are tried."""

    registry: str
    endpoints: Sequence[RegistryEndpoint]

    @property
    def supports_transfer_service(self) -> bool:
        """True if containerd can pull directly, which needs a single HTTPS endpoint with default TLS."""
        return (
            len(self.endpoints) == 1
            and self.endpoints[0] == RegistryEndpoint(self.endpoints[0].url)
            and self.endpoints[0].url.startswith("https://")
        )

    def without_mirrors(self) -> RegistryEndpoints:
        """Return the endpoints for pushes and tag listing, which mirrors cannot serve."""
        return self._replace(endpoints=self.endpoints[-1:]) if self.registry == HUB else self

    def with_mirrors_last(self) -> RegistryEndpoints:
        """Return the endpoints for tag resolution, which uses mirrors only as a fallback."""
        return (
            self._replace(endpoints=(self.endpoints[-1], *self.endpoints[:-1]))
            if self.registry == HUB
            else self
        )


def resolve_host(host: str) -> Sequence[str]:
    """Return a hostname's IP addresses, or an empty sequence if it does not resolve."""
    try:
        return [str(address[4][0]) for address in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
    except OSError, UnicodeError:
        return ()


class _RegistryAuth(msgspec.Struct, frozen=True, kw_only=True):
    """Payload of the X-Registry-Auth header."""

    username: str | None = None
    password: str | None = None
    identitytoken: str | None = None
    registrytoken: str | None = None


def decode_registry_auth(registry_auth: str) -> Credentials:
    """Decode an X-Registry-Auth value. Raises EngineError if it is malformed."""
    if not registry_auth:
        return Credentials()
    try:
        auth = msgspec.json.decode(
            # Some clients omit the padding.
            base64.urlsafe_b64decode(registry_auth + "=" * (-len(registry_auth) % 4)),
            type=_RegistryAuth,
        )
    except (binascii.Error, ValueError) as error:
        raise EngineError(
            f"invalid registry credentials: {error}. Log in to the registry again",
            code="invalid_registry_auth",
        ) from error
    return Credentials(*(value or "" for value in msgspec.structs.astuple(auth)))


# -- endpoint resolution -------------------------------------------------------------------------------------
def resolve_registry_endpoints(
    registry: str,
    settings: RegistrySettings,
    *,
    resolver: Callable[[str], Sequence[str]] = resolve_host,
    certificates: Path = DOCKER_CERTS_DIR,
) -> RegistryEndpoints:
    """Return a registry's endpoints.

    Call this in a thread: matching a hostname against insecure subnets requires a DNS lookup.
    """

    def make_endpoint(url: str) -> RegistryEndpoint:
        host = RegistryEndpoint(url).host
        if _is_insecure(host, settings.insecure_registries, resolver):
            return RegistryEndpoint(url, skip_tls_verify=True)
        # As in dockerd, certs.d may provide a CA for this registry.
        return RegistryEndpoint(url, certs_dir=find_certs_dir(host, certificates))

    if registry == HUB:
        mirrors = (url if "://" in url else f"https://{url}" for url in settings.registry_mirrors)
        return RegistryEndpoints(
            registry,
            (*(make_endpoint(url.rstrip("/")) for url in mirrors), RegistryEndpoint(f"https://{HUB_HOST}")),
        )
    https_endpoint = make_endpoint(f"https://{registry}")
    return RegistryEndpoints(
        registry,
        (https_endpoint, RegistryEndpoint(f"http://{registry}"))
        if https_endpoint.skip_tls_verify
        else (https_endpoint,),
    )


def _is_insecure(
    registry: str, insecure_registries: Sequence[str], resolver: Callable[[str], Sequence[str]]
) -> bool:
    """Return True if the registry is listed as insecure, by name or subnet. Loopback is always insecure."""
    # Docker accepts entries with a scheme.
    names = {entry.rpartition("://")[2].rstrip("/") for entry in insecure_registries}
    if registry in names:
        return True
    host = registry if registry.endswith("]") or ":" not in registry else registry.rpartition(":")[0]
    subnets = list(_parse_subnets((*_LOOPBACK_SUBNETS, *names)))
    try:
        addresses = [ip_address(host.strip("[]"))]
    except ValueError:
        addresses = [ip_address(address.partition("%")[0]) for address in resolver(host)]
    return any(_unmap_ipv4(address) in subnet for address in addresses for subnet in subnets)


def _parse_subnets(names: Sequence[str]) -> Iterator[IPv4Network | IPv6Network]:
    """Yield the entries that are valid CIDR subnets."""
    for name in names:
        if "/" in name:
            try:
                yield ip_network(name, strict=False)
            except ValueError:
                continue


def _unmap_ipv4(address: IPv4Address | IPv6Address) -> IPv4Address | IPv6Address:
    """Convert an IPv4-mapped IPv6 address to IPv4. Other addresses are unchanged."""
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


# -- endpoint fallback ---------------------------------------------------------------------------------------
async def try_endpoints[T](
    name: str,
    endpoints: RegistryEndpoints,
    credentials: Credentials,
    operation: Callable[[RegistryClient], Awaitable[T]],
    *,
    actions: str = "pull",
) -> T:
    """Run `operation` against each endpoint in turn and return the first successful result.

    `name` is an image name or a bare registry. Credentials are sent only to the registry, never to mirrors. A
    host that responded over TLS is not retried over HTTP. A busy host is retried after all others have
    failed. Raises EngineError with the errors from all endpoints.
    """
    # Docker Hub's API host differs from its domain.
    registry_host = HUB_HOST if endpoints.registry == HUB else endpoints.registry
    repository = name.partition("/")[2].partition("@")[0].partition(":")[0]
    errors, responded_hosts, busy = list[RegistryError](), set[str](), list[RegistryClient]()
    canceled = Event()

    def pause(seconds: float) -> None:
        """Sleep in the worker thread, aborting immediately if the caller is canceled."""
        if canceled.wait(seconds):
            raise RegistryError("request canceled")

    try:
        for endpoint in endpoints.endpoints:
            if endpoint.host in responded_hosts:
                continue
            endpoint_credentials = credentials if endpoint.host == registry_host else Credentials()
            client = RegistryClient(
                endpoint,
                repository,
                endpoint_credentials,
                actions=actions,
                has_fallback=len(endpoints.endpoints) > 1,
                sleep=pause,
            )
            try:
                return await operation(client)
            except RegistryError as error:
                errors.append(error)
                if not isinstance(error, RegistryUnreachable):
                    responded_hosts.add(endpoint.host)
                if isinstance(error, RegistryBusy):
                    busy.append(client)
        # Retry only the last one, because mirrors precede the registry itself.
        for client in busy[-1:]:
            client.should_retry = True
            try:
                return await operation(client)
            except RegistryError as error:
                errors.append(error)
        # Prefer a busy error as the cause, because that registry may still have the image.
        raise combine_registry_errors(errors) from next(
            (candidate for candidate in errors if isinstance(candidate, RegistryBusy)), errors[-1]
        )
    finally:
        canceled.set()


def combine_registry_errors(errors: Sequence[RegistryError]) -> EngineError:
    """Merge the errors from several endpoints, dropping connection errors if any endpoint responded."""
    response_errors = [error for error in errors if not isinstance(error, RegistryUnreachable)]
    return EngineError("; ".join(dict.fromkeys(str(error) for error in response_errors or errors)))


async def resolve_image_endpoints(name: str, settings: RegistrySettings) -> RegistryEndpoints:
    """Return the registry endpoints for a fully qualified image name."""
    return await run_in_registry_thread(resolve_registry_endpoints, extract_registry(name), settings)
