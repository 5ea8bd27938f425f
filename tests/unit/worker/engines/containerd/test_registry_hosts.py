"""Images are asked for where Docker would ask, by the keys of its daemon.json as it means them."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest

from shoal_common.http.registry import (
    Credentials,
    NotInRegistry,
    RegistryClient,
    RegistryEndpoint,
    RegistryUnreachable,
)
from testkit.servers.fake_registry import CannedResponse, FakeRegistry, bare_registry
from worker.engines.containerd.registry_hosts import (
    RegistryEndpoints,
    RegistrySettings,
    combine_registry_errors,
    resolve_registry_endpoints,
    try_endpoints,
)
from worker.interfaces import EngineError

SETTINGS = RegistrySettings(
    registry_mirrors=("http://mirror:5000/", "plain.example"),
    insecure_registries=(
        "old.example",
        "https://scheme.example:5000/",
        "10.0.0.0/8",
        "mirror:5000",
        "fd00::/8",
        "not/a/subnet",
    ),
)
ADDRESSES = {
    "in-subnet.example": ["192.0.2.1", "10.1.2.3"],
    "here.example": ["127.0.0.1"],
    "six.example": ["fd00::1"],
}


def ways(registry: str, certificates: Path = Path("/nowhere")) -> RegistryEndpoints:
    return resolve_registry_endpoints(
        registry, SETTINGS, resolver=lambda host: ADDRESSES.get(host, ()), certificates=certificates
    )


@pytest.mark.parametrize(
    "registry",
    [
        "old.example",
        "scheme.example:5000",
        "10.9.8.7:5000",
        "in-subnet.example:80",
        "here.example",
        "six.example",
        "127.0.0.1:5000",
        "[::1]:5000",
    ],
)
def test_an_insecure_registry_may_have_any_certificate_or_none(registry: str) -> None:
    assert ways(registry).endpoints == (
        RegistryEndpoint(f"https://{registry}", skip_tls_verify=True),
        RegistryEndpoint(f"http://{registry}"),
    )
    assert not ways(registry).supports_transfer_service


def test_another_one_is_containerds_to_ask_unless_it_has_certificates_of_its_own(tmp_path: Path) -> None:
    assert ways("ghcr.io") == RegistryEndpoints("ghcr.io", (RegistryEndpoint("https://ghcr.io"),))
    assert ways("ghcr.io").supports_transfer_service
    assert resolve_registry_endpoints("docker.io", RegistrySettings()).supports_transfer_service
    (tmp_path / "own.example:5000").mkdir()
    own = ways("own.example:5000", tmp_path)
    assert own.endpoints == (
        RegistryEndpoint("https://own.example:5000", certs_dir=tmp_path / "own.example:5000"),
    )
    assert not own.supports_transfer_service


def test_mirrors_come_before_docker_hub_and_take_nothing() -> None:
    hub = RegistryEndpoint("https://registry-1.docker.io")
    assert ways("docker.io").endpoints == (
        RegistryEndpoint("http://mirror:5000", skip_tls_verify=True),
        RegistryEndpoint("https://plain.example"),
        hub,
    )
    assert ways("docker.io").without_mirrors().endpoints == (hub,)


def test_of_several_ways_to_a_registry_the_one_that_leads_there_is_heard() -> None:
    assert (
        str(combine_registry_errors([RegistryUnreachable("no TLS"), NotInRegistry("manifest unknown")]))
        == "manifest unknown"
    )
    assert (
        str(combine_registry_errors([RegistryUnreachable("no TLS"), RegistryUnreachable("refused")]))
        == "no TLS; refused"
    )


async def greet(name: str, *urls: str) -> None:
    found = RegistryEndpoints(name, [RegistryEndpoint(url, skip_tls_verify=True) for url in urls])
    await try_endpoints(
        name, found, Credentials("me", "secret"), lambda client: asyncio.to_thread(client.ping)
    )


async def test_a_password_does_not_go_in_the_clear_where_tls_answers(tmp_path: Path) -> None:
    with bare_registry(tmp_path) as safe, bare_registry() as clear:
        safe.fault_hook = lambda asked: CannedResponse(401, {"WWW-Authenticate": "Basic realm=x"})
        with pytest.raises(EngineError, match="401"):
            await greet(safe.host, safe.url, f"http://{safe.host}")
        assert len(safe.asked) == 2, "without credentials, and with them"
        await greet(clear.host, f"https://{clear.host}", clear.url)
        assert len(clear.asked) == 1


async def test_credentials_are_the_registrys_and_not_its_mirrors(tmp_path: Path) -> None:
    """Also if the mirror's name has the registry's in it."""
    basic = CannedResponse(401, {"WWW-Authenticate": "Basic realm=x"})
    with bare_registry() as mirror, bare_registry() as own:
        for one in (mirror, own):
            one.fault_hook = lambda asked: None if asked.authorization else basic
        await greet(own.host, f"{mirror.url}/{own.host}", own.url)
        assert [asked.authorization for asked in mirror.asked] == [""]


async def test_a_busy_registry_is_waited_for_once_its_mirrors_have_failed() -> None:
    asked = list[tuple[str, bool]]()

    async def ask(client: RegistryClient) -> None:
        asked.append((client.host, client.should_retry))
        await asyncio.to_thread(client.ping)

    def busy(registry: FakeRegistry, troubles: Sequence[CannedResponse]) -> None:
        left = list(troubles)
        registry.fault_hook = lambda _: left.pop(0) if left else None

    with bare_registry() as mirror, bare_registry() as own:
        busy(mirror, [CannedResponse(404)])
        busy(own, [CannedResponse(503)])
        await try_endpoints(
            own.host,
            RegistryEndpoints(own.host, [RegistryEndpoint(mirror.url), RegistryEndpoint(own.url)]),
            Credentials(),
            ask,
        )
        assert asked == [(mirror.host, False), (own.host, False), (own.host, True)]
