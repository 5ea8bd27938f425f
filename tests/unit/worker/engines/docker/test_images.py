"""What is here needs no registry, if it is for this platform; a pull that fails says so within its
progress.
"""

import json
from types import SimpleNamespace

import pytest

from shoal_common.http.protocol import Headers
from worker.engines.docker.image_store import DockerImageStore
from worker.engines.docker.images import has_all_layers, is_pinned_reference, parse_progress_error
from worker.engines.docker.responses import EngineApiError, EngineResponse
from worker.engines.docker.versions import ApiVersion, EngineVersions


@pytest.mark.parametrize(
    ("line", "failure"),
    [
        (b'{"errorDetail":{"message":"denied"},"error":"denied"}', "denied"),
        (b'{"errorDetail":{"code":401,"message":"denied"}}', "denied"),
        (b'{"error":"denied"}', "denied"),
        (b'{"errorDetail":{"code":401}}', "unknown error"),
        (b'{"status":"Downloading","progressDetail":{"current":1,"total":2}}', ""),
        (b'{"status":"Done","error":"","errorDetail":null}', ""),
        (b"[]", ""),
        (b"{", ""),
    ],
)
def test_a_failure_is_known_by_either_member(line: bytes, failure: str) -> None:
    assert parse_progress_error(line) == failure


KEY = "714f5bd1752e" + "0" * 52


@pytest.mark.parametrize(
    ("image", "architecture", "settled"),
    [
        (f"app:1@sha256:{KEY}", "amd64", True),
        (f"app:1@sha256:{KEY}", "arm64", False),
        (f"sha256:{KEY}", "arm64", True),
        ("714f5bd1752e", "arm64", True),
        ("app:1", "amd64", False),
    ],
)
def test_a_digest_is_asked_for_again_if_it_is_here_for_another_platform(
    image: str, architecture: str, settled: bool
) -> None:
    assert (
        is_pinned_reference(image, {"Id": f"sha256:{KEY}", "Architecture": architecture}, arch="amd64")
        is settled
    )


def describe_manifest(architecture: str, is_available: bool) -> dict[str, object]:
    platform = {"architecture": architecture, "os": "linux"}
    return {"Kind": "image", "Available": is_available, "ImageData": {"Platform": platform}}


@pytest.mark.parametrize(
    ("manifests", "is_complete"),
    [
        (None, True),
        ([describe_manifest("amd64", True)], True),
        ([describe_manifest("amd64", False)], False),
        ([describe_manifest("arm64", False), describe_manifest("amd64", True)], True),
        ([describe_manifest("arm64", True), describe_manifest("amd64", False)], False),
        ([describe_manifest("amd64", True), {"Kind": "attestation", "Available": False}], True),
        ([describe_manifest("amd64", False), {"Kind": "attestation", "Available": True}], False),
        ([describe_manifest("x86_64", True)], True),
        ([describe_manifest("x86_64", False)], False),
    ],
)
def test_only_the_described_platform_must_have_its_layers(manifests, is_complete):
    assert has_all_layers({"Architecture": "amd64", "Manifests": manifests}) is is_complete


class Docker29:
    """Describes an image without layers like any other, and lists its manifests only on request."""

    async def request_checked(self, _method, _path, *, query={}):  # noqa: B006
        details = {
            "Id": f"sha256:{KEY}",
            "Architecture": "amd64",
            "RootFS": {"Type": "layers", "Layers": ["a"]},
        }
        if query.get("manifests") == "1":
            details["Manifests"] = [describe_manifest("amd64", False)]
        return EngineResponse(status=200, headers=Headers(), body=json.dumps(details).encode())


async def test_image_without_its_layers_is_found_only_to_run_it():
    store = DockerImageStore(Docker29())
    assert await store.find("app:1") is None
    assert not (await store.find("app:1", allow_incomplete=True)).is_complete


class Docker28:
    """Lists an image without layers, but not its details. It can create a container if they are unpacked."""

    def __init__(self, is_unpacked):
        self.is_unpacked = is_unpacked

    async def request(self, method, _path, **_):
        status = 404 if method == "POST" and not self.is_unpacked else 200
        return EngineResponse(status=status, headers=Headers(), body=b'{"Id": "probe"}')

    async def request_checked(self, _method, path, **_):
        body = {"Os": "linux", "Arch": "amd64"} if path == "/version" else {"Id": "image", "RootFS": {}}
        return EngineResponse(status=200, headers=Headers(), body=json.dumps(body).encode())


async def test_image_without_details_is_found_only_if_it_can_run():
    store = DockerImageStore(Docker28(is_unpacked=True))
    assert await store.find("app:1") is None
    image = await store.find("app:1", allow_incomplete=True)
    assert (image.id, image.architecture, image.is_complete) == ("image", "amd64", False)
    assert await DockerImageStore(Docker28(is_unpacked=False)).find("app:1", allow_incomplete=True) is None


class Docker26:
    """Has the containerd image store, and never tells that an image is incomplete."""

    async def get_versions(self):
        return EngineVersions(ApiVersion(1, 45), ApiVersion(1, 24))

    async def request_checked(self, _method, path, **_):
        body = {
            "/info": {"DriverStatus": [["driver-type", "io.containerd.snapshotter.v1"]]},
            "/images/json": [{"Id": "base"}],
            "/images/base/json": {"Id": "base", "RootFS": {"Type": "layers", "Layers": ["a"]}},
        }[path]
        return EngineResponse(status=200, headers=Headers(), body=json.dumps(body).encode())


async def test_engine_that_would_not_report_a_missing_layer_gets_all_of_them():
    assert await DockerImageStore(Docker26()).count_shared_layers(["a", "b"]) == 0


class ListingEngine:
    """Holds images by ID, and counts its listings."""

    def __init__(self, **layers):
        self.layers, self.listings = layers, 0

    async def get_versions(self):
        return SimpleNamespace(supports=lambda _: True)

    async def request_checked(self, _method, path, query=None):
        if path == "/images/json":
            self.listings += 1
            return SimpleNamespace(json=lambda: [{"Id": key} for key in self.layers])
        if (key := path.split("/")[2]) not in self.layers:
            raise EngineApiError(404, "no such image")
        return SimpleNamespace(json=lambda: {"Id": key, "RootFS": {"Layers": self.layers[key]}})


async def test_images_are_listed_again_only_if_no_known_one_shares_a_layer():
    engine = ListingEngine(base=["a"], app=["a", "b"], other=["x"])
    store = DockerImageStore(engine)
    assert [await store.count_shared_layers(["a", "b", "c"]) for _ in range(2)] == [2, 2]
    del engine.layers["app"]
    assert (await store.count_shared_layers(["a", "b", "c"]), engine.listings) == (1, 1)
    engine.layers["new"] = ["n"]
    assert (await store.count_shared_layers(["n", "m"]), engine.listings) == (1, 2)
