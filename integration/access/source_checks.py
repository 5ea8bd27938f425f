"""Checks of a team member's builds and uploads, which run with several image stores."""

import json
import os
from pathlib import Path

from testkit.api_client import ClientResponse, send_request
from testkit.cluster_rig import Daemon
from testkit.engines.image_archives import digest, pack, pack_image
from testkit.forked_cli import shoal

COMPOSE = """
services:
  app:
    build: {context: ., network: none, secrets: [key]}
    stop_grace_period: 0s
    deploy: {update_config: {monitor: 1ms}}
secrets: {key: {file: version}}
"""
DOCKERFILE = """
FROM scratch
ADD image.tar /
ENV PATH=/bin
EXPOSE 80/udp
WORKDIR /tmp
COPY version /
CMD ["sh", "-c", "echo first; echo second; exec sleep 100000"]
"""


class Member:
    """A team member with a token, a checkout of the project `stack`, and a Docker to build with."""

    def __init__(self, manager: Daemon, stack: str, directory: Path, docker: Path, rootfs: Path) -> None:
        self.manager, self.stack, self.directory = manager, stack, directory
        manager.shoal("team", "create", stack, "--stack", stack, "--limit-images", "1G")
        self.token = manager.shoal("user", "token", stack, "--team", stack, "--role", "deploy").strip()
        self.env = {**os.environ, "SHOAL_TOKEN": self.token, "DOCKER_HOST": f"unix://{docker}"}
        (directory / "compose.yaml").write_text(f"name: {stack}{COMPOSE}")
        (directory / "Dockerfile").write_text(DOCKERFILE)
        (directory / "image.tar").write_bytes(rootfs.read_bytes())
        self.edit("one")

    def edit(self, version: str) -> None:
        (self.directory / "version").write_text(version)

    def run(self, *args: str, code: int = 0, **env: str) -> str:
        result = shoal("-H", self.manager.url, *args, env=self.env | env, cwd=self.directory)
        text = (result.stdout + result.stderr).decode()
        print(f"$ shoal {' '.join(args)}\n{text}")
        assert result.returncode == code, text
        return text

    def read_version(self) -> str:
        return self.run("exec", f"{self.stack}_app.1", "cat", "/version")

    def upload(self, archive: bytes) -> ClientResponse:
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/x-tar"}
        return send_request(
            self.manager, "POST", f"/shoal/stacks/{self.stack}/images", archive, headers=headers
        )


def list_tags(node: Daemon) -> dict[str, str]:
    return {tag: image["Id"] for image in node.get("/images/json") for tag in image["RepoTags"] or ()}


def check_first_deployment(member: Member) -> None:
    assert "Uploading" in member.run("up", "-d")
    assert member.read_version() == "one"
    (task,) = member.manager.wait_running(f"{member.stack}_app", 1)
    assert task["Spec"]["ContainerSpec"]["Image"].startswith(f"shoal-upload/{member.stack}:")
    assert "@sha256:" in task["Spec"]["ContainerSpec"]["Image"]
    assert "Uploading" not in member.run("up", "-d")
    assert member.manager.wait_running(f"{member.stack}_app", 1)[0]["ID"] == task["ID"]


def check_archives_reach_no_other_image(member: Member, other: str) -> None:
    manager, layer = member.manager, pack({"file": b"mine"})
    before, details = list_tags(manager), manager.get(f"/images/{other}/json")
    layers = details["RootFS"]["Layers"]
    for archive in (pack_image([layer], claims=layers), pack_image(["../other"], claims=layers)):
        assert member.upload(archive).body["code"] == "invalid_image_archive"
    index = {"manifests": [{"digest": details["Id"], "annotations": {"io.containerd.image.name": other}}]}
    files = {"index.json": json.dumps(index).encode(), "oci-layout": b'{"imageLayoutVersion":"1.0.0"}'}
    archive = pack_image([layer], tags=[other], files=files, ROOTFS={"type": "layers", "diff_ids": layers})
    name = member.upload(archive).body["Image"]
    stored = manager.get(f"/images/{name}/json")
    assert stored["RootFS"]["Layers"] == [digest(layer)]
    assert list_tags(manager) == {**before, name: stored["Id"]}
