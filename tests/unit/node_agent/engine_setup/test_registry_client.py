"""Managers ask registries for tags, digests and platforms, with what their engine says of registries."""

import json
from collections.abc import Mapping
from typing import Any

import pytest

from manager.image_updates.selection import ImageInfo, missing_platforms, placement_platforms
from node_agent.engine_setup.registry_client import ImageRegistries
from shoal_common.api.errors import NotFound, Unavailable
from shoal_common.api.specs import SECOND, Platform
from shoal_common.http.protocol import Headers
from testkit.servers.fake_registry import OCI, CannedResponse, FakeRegistry, fake_registry
from worker.engines.docker.responses import EngineResponse

AMD64 = Platform(architecture="amd64", os="linux")
DOCKER = {"IndexConfigs": {"docker.io": {"Secure": True}}, "InsecureRegistryCIDRs": ["127.0.0.0/8"]}
PODMAN = {"IndexConfigs": None, "InsecureRegistryCIDRs": None, "Mirrors": None}


def registries(said: Mapping[str, Any]) -> ImageRegistries:
    """Registries for a node whose engine answers /info with this."""

    class Engine:
        async def request(self, method: str, path: str) -> EngineResponse:
            assert (method, path) == ("GET", "/info")
            return EngineResponse(status=200, headers=Headers(), body=json.dumps(said).encode())

    engine: Any = Engine()
    return ImageRegistries(engine, {"insecure-registries": ["registry.example:5000"], "debug": True})


@pytest.mark.slow
@pytest.mark.parametrize("said", [{"RegistryConfig": DOCKER}, {"RegistryConfig": PODMAN}, {}])
async def test_versions_and_platforms_come_from_the_registry(said: Mapping[str, Any]) -> None:
    with fake_registry() as registry:
        repository, digest = f"{registry.host}/app", registry.add_image("1.0", b"layer")
        asked = registries(said)
        assert await asked.list_tags(repository, "") == ["1.0"]
        assert await asked.resolve_digest(f"{repository}:1.0", "") == digest
        assert await asked.inspect(f"{repository}:1.0@{digest}", "") == ImageInfo((AMD64,))
        with pytest.raises(NotFound):
            await asked.resolve_digest(f"{repository}:9", "")


@pytest.mark.parametrize(
    ("created", "seconds"),
    [("2023-11-14T22:13:20.123456789Z", 1_700_000_000), ("1980-01-01T00:00:01Z", 0), (None, 0)],
)
async def test_an_index_has_the_build_time_of_its_images(created: str | None, seconds: int) -> None:
    with fake_registry() as registry:
        digest = registry.add_image("1", b"layer", config={"created": created})
        entries = [
            {"digest": "sha256:attestation", "platform": {"architecture": "unknown", "os": "unknown"}},
            {"digest": digest, "platform": {"architecture": "arm", "os": "linux"}},
        ]

        async def inspect(manifests: object) -> ImageInfo:
            index = json.dumps({"mediaType": f"{OCI}.index.v1+json", "manifests": manifests}).encode()
            return await registries({}).inspect(
                f"{registry.host}/app:2@{registry.add_manifest('2', index)}", ""
            )

        info = await inspect(entries)
        assert info.created == seconds * SECOND
        assert placement_platforms(info) == (Platform(architecture="", os="linux"),)
        assert missing_platforms(info, [AMD64]) == ["linux/amd64"]
        assert missing_platforms(await inspect([]), [AMD64]) == ["linux/amd64"]


async def test_tags_and_digests_come_from_the_registry_and_not_its_mirror(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with fake_registry() as hub, fake_registry() as mirror:
        monkeypatch.setattr("worker.engines.containerd.registry_hosts.HUB_HOST", hub.host)
        digest, cached = hub.add_image("1.0", b"pushed again"), mirror.add_image("1.0", b"layer")
        hub.add_image("1.1", b"layer")
        for one in (hub, mirror):
            one.content |= {f"library/{path}": content for path, content in one.content.items()}
        asked = registries({"RegistryConfig": {"Mirrors": [mirror.url]}})
        assert await asked.list_tags("app", "") == ["1.0", "1.1"]
        assert await asked.resolve_digest("app:1.0", "") == digest
        hub.fault_hook = lambda _: CannedResponse(403)
        assert await asked.resolve_digest("app:1.0", "") == cached
        with pytest.raises(Unavailable, match="403"):
            await asked.list_tags("app", "")


async def test_what_a_registry_refuses_is_said_in_its_words() -> None:
    def refuse(_: object) -> CannedResponse:
        return CannedResponse(403, body=b'{"errors": [{"code": "DENIED", "message": "access forbidden"}]}')

    with fake_registry() as registry:
        assert isinstance(registry, FakeRegistry)
        registry.fault_hook = refuse
        with pytest.raises(Unavailable, match="denied: access forbidden"):
            await registries({}).list_tags(f"{registry.host}/app", "")
        with pytest.raises(Unavailable, match="credentials"):
            await registries({}).list_tags(f"{registry.host}/app", "no base64")
