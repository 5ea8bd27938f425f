"""A service that starts again reads the files beside the Compose file as they are now."""

from __future__ import annotations

import base64
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from cli.project.refresh_files import refresh_mounted_files
from tests.unit.compose_specs.compose_projects import project


class Swarm:
    """A daemon that has one version of each file, and all images."""

    def __init__(self, **configs: str) -> None:
        self._configs = [
            {"ID": name, "Version": {"Index": 7}, "Spec": {"Name": f"shop_{name}", "Data": encoded(text)}}
            for name, text in configs.items()
        ]
        self.updated: dict[str, str] = {}

    def get(self, path: str, query: object = None) -> object:
        if path.endswith("/files"):
            return {"Services": {}, "Volumes": [], "CanUpload": False, "NodeID": ""}
        assert path.startswith("/images/shoal-folder/shop:")
        return {}

    def list(self, path: str, query: dict[str, list[str]]) -> list[dict[str, Any]]:
        assert path == "/configs"
        return [config for config in self._configs if config["Spec"]["Name"] in query["name"]]

    def post(self, path: str, body: dict[str, str], query: object, headers: object = None) -> None:
        self.updated[path] = base64.b64decode(body["Data"]).decode()


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def test_only_what_is_in_the_files_changes(tmp_path: Path) -> None:
    for name in ("edited", "same", "others"):
        (tmp_path / name).write_text("new")
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "index").write_text("new")
    mounts = [f"{tmp_path}/{name}:/etc/{name}:ro" for name in ("edited", "same", "site")]
    shop = project(
        f"services: {{web: {{image: newer, volumes: {mounts}}}, "
        f"db: {{build: ., volumes: ['{tmp_path}/others:/etc/others:ro']}}}}"
    )
    folder = {"Type": "image", "Source": "shoal-folder/shop:old", "Target": "/etc/site"}
    folder |= {"ReadOnly": True, "ImageOptions": {"Subpath": "files"}}
    data = {"Type": "volume", "Source": "data", "Target": "/data"}
    spec = {"TaskTemplate": {"ContainerSpec": {"Image": "older", "Mounts": [folder, data]}}}

    swarm = Swarm(edited="old", same="new", others="old")
    session: Any = SimpleNamespace(
        client=swarm,
        endpoint=SimpleNamespace(address="ssh://node"),
        report_progress=print,
        report_warnings=print,
    )
    after = refresh_mounted_files(session, replace(shop, directory=str(tmp_path)), {"web": spec})["web"]

    assert swarm.updated == {"/configs/edited/update": "new"}
    container = after["TaskTemplate"]["ContainerSpec"]
    source = container["Mounts"][0]["Source"]
    assert source != folder["Source"]
    assert container == {"Image": "older", "Mounts": [{**folder, "Source": source}, data]}
