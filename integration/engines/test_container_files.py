"""`docker cp`, `export` and `diff` give the same on containerd as on Docker: each is asked for the same of
the same service. Tasks and commands also cross from one engine to the other.
"""

import asyncio
import base64
import io
import json
import re
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pytest

from integration.clients.test_cluster_exec import Terminal
from shoal_common.kernel.isolated_python import build_helper_command
from testkit.api_client import Connection
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import CommandFailed
from testkit.containerd_rig import IMAGE, isolated_containerd, load_image, needs_containerd
from testkit.own_files import check_own_files
from testkit.waits import wait_until
from worker.engines.containerd.files import helper
from worker.engines.containerd.files.access import build_filesystem_view

pytestmark = [pytest.mark.engine, pytest.mark.root, needs_containerd]
MAKES = (
    "mkdir -p /d/sub /d/empty; echo hi > /d/f; ln -s f /d/rel; ln -s /d/sub /d/abs; ln -s /nope "
    "/d/nowhere; ln /d/f /d/hard; "
    "chmod 4755 /d/f; mkfifo /d/pipe; echo v > /v/x; rm /bin/yes; chown -R 5:6 /d/sub; echo made; "
)
FILE, FOLDER = tarfile.REGTYPE, tarfile.DIRTYPE


class Place(NamedTuple):
    """A container and its node."""

    node: Daemon
    container: str

    def ask(self, method: str, about: str, body: bytes | None = None) -> tuple[int, dict[str, Any], bytes]:
        connection = Connection(self.node.socket)
        answer = connection.begin(
            method,
            f"/containers/{self.container}/{about}",
            body,
            headers={"Content-Type": "application/x-tar"},
        )
        facts = (
            json.loads(base64.b64decode(answer.headers.get("X-Docker-Container-Path-Stat", "bnVsbA=="))) or {}
        )
        found = (
            answer.status,
            {name: value for name, value in facts.items() if name not in ("mtime", "size")},
            answer.read(),
        )
        connection.close()
        return found

    def once_made(self) -> Place:
        wait_until(lambda: "made" in self.node.docker("logs", self.container), what="its files are made")
        return self

    def entries(self, path: str) -> list[tuple[object, ...]]:
        """What `docker cp` gets of a path; nothing if that is refused."""
        status, _, content = self.ask("GET", f"archive?path={path}")
        if status != 200:
            return []
        with tarfile.open(fileobj=io.BytesIO(content)) as archive:
            return sorted(
                (one.name, one.type, one.mode & 0o7777, one.uid, one.gid, one.size, one.linkname)
                for one in archive
            )

    def files(self) -> str:
        """Without times."""
        listed = self.node.docker("exec", self.container, "ls", "-lnR", "/d", "/v")
        return re.sub(r"\w{3} +\d+ +[\d:]+ ", "", listed)


@pytest.fixture(scope="module")
def places(tmp_path_factory: pytest.TempPathFactory, archive: Path) -> Iterator[tuple[Place, Place]]:
    """On Docker, and on containerd."""
    folder = tmp_path_factory.mktemp("files")
    with Cluster("files", folder, network="10.90.4") as cluster:
        docker, bare = cluster.add("docker").start(), cluster.add("bare")
        docker.import_image(IMAGE, archive, "ENV PATH=/bin")
        (place := folder / "containerd").mkdir()
        with isolated_containerd(bare.host.command(), folder=place, namespace="shoal") as containerd:
            asyncio.run(load_image(containerd))
            bare.start("--engine", f"containerd://{containerd.socket}")
            docker.enter("init", "--advertise-addr", docker.address)
            cluster.join(bare, docker, "manager")
            created = (
                "--detach",
                "--no-resolve-image",
                "--mode",
                "global",
                "--mount",
                "type=volume,source=data,target=/v",
                "--mount",
                "type=volume,source=data,target=/fixed,readonly",
                IMAGE,
                "sh",
                "-c",
            )
            docker.docker("service", "create", "--name", "files", *created, f"{MAKES} sleep 100000")
            ended = ("--restart-condition", "none", *created, "echo bye > /last; ln -s /v /to-v")
            docker.docker("service", "create", "--name", "ended", *ended)
            docker.wait_running("files", 2)
            yield place_of(docker, "files").once_made(), place_of(bare, "files").once_made()
            bare.stop()


def place_of(node: Daemon, service: str) -> Place:
    return Place(
        node,
        wait_until(
            lambda: node.docker("ps", "-aq", "--no-trunc", "--filter", f"name={service}."),
            what=f"{service} is here",
        ),
    )


@pytest.mark.parametrize(
    "path",
    [
        "/d",
        "/d/",
        "/d/.",
        "d",
        "/d/f",
        "/d/rel",
        "/d/abs",
        "/d/abs/",
        "/d/nowhere",
        "/d/pipe",
        "/v",
        "/d/../d/f",
        "/d/sub/..",
        "/nope",
        "/d/f/x",
        "",
    ],
)
def test_what_is_read_is_the_same(places: tuple[Place, Place], path: str) -> None:
    docker, bare = places
    asked = f"archive?path={path}"
    (status, ours, _), (expected, theirs, _) = bare.ask("HEAD", asked), docker.ask("HEAD", asked)
    if (
        theirs.get("name") == ".."
    ):  # Docker 28 gives the word that was asked for, older ones the folder's name
        theirs["name"] = ours["name"]
    assert (status, ours) == (expected, theirs)
    assert bare.entries(path) == docker.entries(path)


def test_what_is_written_is_the_same(places: tuple[Place, Place]) -> None:
    written: list[tuple[str, tuple[tuple[str, bytes, bytes], ...]]] = [
        ("path=/d", (("new", FILE, b"n"), ("deep/er/new", FILE, b"n"))),
        ("path=/d/abs", (("through-a-link", FILE, b"n"),)),
        ("path=/d", (("empty", FILE, b"a folder gives way"),)),
        ("path=/d&noOverwriteDirNonDir=1", (("sub", FILE, b"n"),)),
        ("path=/d&noOverwriteDirNonDir=1", (("f", FOLDER, b""),)),
        ("path=/d", (("../outside", FILE, b"n"),)),
        ("path=/v", (("volume", FILE, b"n" * 3_000_000),)),
        ("path=/d/f", (("new", FILE, b"n"),)),
        ("path=/nope", (("new", FILE, b"n"),)),
        ("path=/fixed", (("new", FILE, b"n"),)),
    ]
    docker, bare = places
    for query, entries in written:
        there, here = (one.ask("PUT", f"archive?{query}", packed(*entries))[0] for one in places)
        assert (here < 400) == (there < 400), (query, entries, here, there)
    assert bare.ask("PUT", "archive?path=/d", b"no archive" * 100)[0] == 400
    assert bare.files() == docker.files()


@pytest.mark.parametrize(("option", "below"), [("ro", True), ("rro", False)])
def test_a_read_only_mount_is_so_for_whoever_copies(tmp_path: Path, option: str, below: bool) -> None:
    """`rro` is so with what is mounted below it."""
    for name in ("at", "root/data", "source/inner", "other"):
        (tmp_path / name).mkdir(parents=True)
    subprocess.run(("mount", "--bind", str(tmp_path / "other"), str(tmp_path / "source/inner")), check=True)
    spec = {
        "mounts": [
            {
                "destination": "/data",
                "type": "bind",
                "source": str(tmp_path / "source"),
                "options": ["rbind", option],
            }
        ]
    }
    view = msgspec.json.encode(
        build_filesystem_view(spec, mount_dir=str(tmp_path / "at"), root=str(tmp_path / "root"))
    ).decode()
    try:
        codes = {
            path: subprocess.run(
                build_helper_command(helper.__name__, view, "write", path, "", ""),
                input=packed(("new", FILE, b"n")),
                capture_output=True,
                check=False,
            ).returncode
            for path in ("/", "/data", "/data/inner")
        }
    finally:
        subprocess.run(("umount", str(tmp_path / "source/inner")), check=True)
    assert codes == {"/": 0, "/data": helper.EXIT_INVALID, "/data/inner": 0 if below else helper.EXIT_INVALID}


def test_the_files_of_an_image_in_a_container_are_read_and_never_written(tmp_path: Path) -> None:
    for name in ("at", "root/image", "a", "b"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "b" / "file").write_text("of the image")
    layers = f"lowerdir={tmp_path}/a:{tmp_path}/b"
    spec = {
        "mounts": [
            {"destination": "/image", "type": "overlay", "source": "overlay", "options": [layers, "ro"]}
        ]
    }
    view = msgspec.json.encode(
        build_filesystem_view(spec, mount_dir=str(tmp_path / "at"), root=str(tmp_path / "root"))
    ).decode()
    read = subprocess.run(
        build_helper_command(helper.__name__, view, "read", "/image/file"), capture_output=True, check=False
    )
    assert b"of the image" in read.stdout, read.stderr
    written = subprocess.run(
        build_helper_command(helper.__name__, view, "write", "/image", "", ""),
        input=packed(("new", FILE, b"n")),
        capture_output=True,
        check=False,
    )
    assert (written.returncode, written.stderr) == (
        helper.EXIT_INVALID,
        b"mounted volume is marked read-only",
    )


def packed(*entries: tuple[str, bytes, bytes]) -> bytes:
    made = io.BytesIO()
    with tarfile.open(fileobj=made, mode="w:gz") as archive:
        for name, kind, content in entries:
            entry = tarfile.TarInfo(name)
            entry.type, entry.mode, entry.uid, entry.gid, entry.size = kind, 0o640, 1234, 77, len(content)
            archive.addfile(entry, io.BytesIO(content))
    return made.getvalue()


def test_so_is_what_has_changed_and_what_is_exported(places: tuple[Place, Place]) -> None:
    there, here = (set(one.node.docker("diff", one.container).splitlines()) for one in places)
    assert {"D /bin/yes", "C /bin", "A /d/f"} <= here
    assert here <= there, "Docker also counts the place of the volume"
    for one in places:
        with tarfile.open(fileobj=io.BytesIO(one.ask("GET", "export")[2])) as exported:
            assert exported.getmember("d/f").mode & 0o7777 == 0o4755
            assert {"bin/sh", "v"} <= set(exported.getnames())
            assert not {"bin/yes", "v/x"} & set(exported.getnames())


def test_an_ended_task_has_its_files_still_and_other_managers_reach_them(
    places: tuple[Place, Place], tmp_path: Path
) -> None:
    docker, bare = places
    wait_until(
        lambda: bare.node.docker("ps", "-aq", "--filter", "name=ended.", "--filter", "status=exited"),
        what="it has ended",
    )
    ended = place_of(bare.node, "ended").container
    bare.node.docker("cp", f"{ended}:/last", str(tmp_path))
    assert (tmp_path / "last").read_text() == "bye\n"
    bare.node.docker("cp", str(tmp_path / "last"), f"{ended}:/to-v")
    assert bare.node.docker("exec", bare.container, "cat", "/v/last") == "bye"
    docker.node.docker("cp", f"{bare.container}:/v/last", str(tmp_path / "again"))
    assert (tmp_path / "again").read_text() == "bye\n"
    with pytest.raises(CommandFailed, match="Could not find the file /nope in container"):
        docker.node.docker("cp", f"{bare.container}:/nope", str(tmp_path))


def test_tasks_on_containerd_and_on_docker_reach_one_another(places: tuple[Place, Place]) -> None:
    docker, bare = (place.node for place in places)
    serves = "while true; do printf 'HTTP/1.0 200 OK\\r\\n\\r\\n%s' $HOSTNAME | nc -l -p 8000; done"
    bare.docker("network", "create", "--driver", "overlay", "both")
    for name, other in (("bare", "docker"), ("docker", "bare")):
        bare.docker(
            *("service", "create", "--detach", "--no-resolve-image", "--name", f"on-{name}"),
            *("--network", "both", "--constraint", f"node.hostname=={name}", IMAGE, "sh", "-c"),
            f"(until wget -q -O - http://on-{other}:8000; do sleep 0.2; done) & {serves}",
        )
    for name in ("bare", "docker"):
        wait_until(
            lambda name=name: bare.docker("service", "logs", "--raw", f"on-{name}"), what="the other answered"
        )
    on_bare, on_docker = (
        bare.wait_running(name, 1)[0]["Status"]["ContainerStatus"]["ContainerID"]
        for name in ("on-bare", "on-docker")
    )
    assert docker.shoal("exec", "on-bare.1", "hostname").strip() == on_bare[:12]
    with Terminal("docker", "-H", docker.url, "exec", "-it", on_bare, "sh") as terminal:
        terminal.types("exit 5\n")
        assert terminal.wait() == 5
    assert "sh -c" in docker.docker("top", on_bare)
    assert bare.docker("exec", on_docker, "hostname") == on_docker[:12]


def test_a_services_own_file_replaces_the_one_that_is_provided(
    places: tuple[Place, Place], tmp_path: Path
) -> None:
    check_own_files(places[0].node, IMAGE, tmp_path, nodes=2)
