"""Older engines mount a folder as a volume, which is never empty in place of its files."""

import json
from typing import Any

import pytest

from shoal_common.api.specs import ImageOptions, Mount
from shoal_common.http.protocol import Headers
from worker.engines.docker.image_mounts import (
    emulate_image_mounts,
    needs_emulation,
    remove_unused_mount_volumes,
    seed_volume,
    verify_emulated_mounts,
)
from worker.engines.docker.responses import EngineApiError, EngineResponse
from worker.engines.docker.versions import MAX_API_VERSION, MIN_API_VERSION, ApiVersion, EngineVersions
from worker.interfaces import RemovedExternally

FOLDER = Mount(
    type="image",
    source="shoal-folder/shop:abc",
    target="/www",
    read_only=True,
    image_options=ImageOptions(subpath="files"),
)
OTHER = Mount(type="volume", source="data", target="/data")


class Engine:
    """Has containers by their names, and remembers requests that change something."""

    def __init__(self) -> None:
        self.containers: set[str] = set()
        self.changes: list[str] = []

    async def get_versions(self) -> EngineVersions:
        return EngineVersions(ApiVersion(1, 41), ApiVersion(1, 12))

    async def request(self, method: str, path: str) -> EngineResponse:
        if method != "GET":
            self.changes.append(f"{method} {path}")
        return reply(200 if path.split("/")[2] in self.containers else 404)

    async def request_checked(self, method: str, path: str, *, query: Any, json: Any) -> EngineResponse:
        self.changes.append(f"{method} {path}")
        if query["name"] in self.containers:
            raise EngineApiError(409, "in use")
        self.containers.add(query["name"])
        assert json["HostConfig"]["Mounts"] == [
            {"Type": "volume", "Source": "shoal-folder-abc", "Target": "/files"}
        ]
        return reply(201)


def reply(status: int) -> EngineResponse:
    return EngineResponse(status=status, headers=Headers(), body=b"{}")


async def test_a_folder_becomes_a_volume_that_is_filled_once() -> None:
    engine: Any = Engine()
    other, folder = await emulate_image_mounts(engine, (OTHER, FOLDER))
    assert other is OTHER
    assert (folder.type, folder.source, folder.read_only) == ("volume", "shoal-folder-abc", True)
    # the remains of an interrupted attempt go first
    assert engine.changes == ["DELETE /volumes/shoal-folder-abc", "POST /containers/create"]
    await emulate_image_mounts(engine, (FOLDER,))
    assert len(engine.changes) == 2


async def test_a_folder_that_is_cleaned_up_meanwhile_is_noticed() -> None:
    engine: Any = Engine()
    await emulate_image_mounts(engine, (FOLDER,))
    await verify_emulated_mounts(engine, (OTHER, FOLDER))
    engine.containers.clear()
    with pytest.raises(RemovedExternally, match="/www"):
        await verify_emulated_mounts(engine, (FOLDER,))


class FillingEngine:
    """Removes and creates what it is asked to, up to the point where it fails."""

    def __init__(self) -> None:
        self.containers: set[str] = set()
        self.done: list[str] = []
        self.fails_at = ""

    async def get_versions(self) -> EngineVersions:
        return EngineVersions(max_api_version=MAX_API_VERSION, min_api_version=MIN_API_VERSION)

    async def request(self, method: str, path: str, *, query: str = "") -> EngineResponse:
        name = path.split("/")[2]
        if method == "GET":
            return reply(200 if name in self.containers else 404)
        self.done.append(f"{method} {path}")
        self.containers.discard(name)
        return reply(204)

    async def request_checked(
        self, method: str, path: str, *, query: Any = None, json: Any = None
    ) -> EngineResponse:
        if method == "DELETE":
            return await self.request(method, path)
        name = (query or {}).get("name", "")
        if name and name == self.fails_at:
            raise EngineApiError(500, "no space left on device")
        self.done.append(f"{method} {path} {name}".strip())
        if name:
            self.containers.add(name)
        return EngineResponse(status=201, headers=Headers(), body=b'{"Name": "data"}')


async def test_what_an_interrupted_copy_left_is_removed_and_never_taken_for_data() -> None:
    engine: Any = FillingEngine()
    engine.fails_at = "shoal-filler-data"
    with pytest.raises(EngineApiError):
        await seed_volume(engine, "data", "shoal-folder/data:abc", "shop")
    assert engine.containers == {"shoal-filling-data"}

    engine.fails_at, engine.done = "", []
    await seed_volume(engine, "data", "shoal-folder/data:abc", "shop")
    assert engine.done[:3] == [
        "DELETE /containers/shoal-filler-data",
        "DELETE /volumes/data",
        "POST /volumes/create",
    ]
    assert not engine.containers


async def test_a_first_copy_removes_no_volume() -> None:
    engine: Any = FillingEngine()
    await seed_volume(engine, "data", "shoal-folder/data:abc", "shop")
    assert "DELETE /volumes/data" not in engine.done


async def test_a_folder_goes_when_no_container_mounts_it() -> None:
    containers = [
        {"Names": ["/shoal-folder-old"], "Mounts": [{"Name": "shoal-folder-old"}]},
        {"Names": ["/shoal-folder-new"], "Mounts": [{"Name": "shoal-folder-new"}]},
        {"Names": ["/shop_web.1"], "Mounts": [{"Name": "shoal-folder-new"}, {"Source": "/srv"}]},
    ]
    removed = []

    class Listing:
        async def request(self, method: str, path: str, *, query: str = "") -> EngineResponse:
            if method == "DELETE":
                removed.append(path)
            return EngineResponse(status=200, headers=Headers(), body=json.dumps(containers).encode())

    engine: Any = Listing()
    await remove_unused_mount_volumes(engine)
    assert removed == ["/containers/shoal-folder-old", "/volumes/shoal-folder-old"]


@pytest.mark.parametrize(
    ("release", "api", "once", "twice"),
    [
        ("26.1.5+dfsg1", 45, True, True),
        ("28.5.2", 51, False, True),
        ("29.0.0-rc.1", 52, True, True),
        ("29.1.3-0ubuntu3~24.04.1", 52, True, True),
        ("29.1.4", 52, False, False),
        ("29.10.0", 54, False, False),
    ],
)
def test_defective_image_mounts_are_emulated(release, api, once, twice):
    versions = EngineVersions(ApiVersion(1, api), ApiVersion(1, 44), release)
    assert needs_emulation(versions, (OTHER, FOLDER)) == once
    assert needs_emulation(versions, (FOLDER, FOLDER)) == twice
