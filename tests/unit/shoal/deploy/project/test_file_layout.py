"""Two mounts share files exactly if their sources do, and existing data stays mounted."""

import json
import shutil
import subprocess
from types import SimpleNamespace

import pytest

from shoal.client.errors import ApiError, CliError
from shoal.deploy.project.files.resolve import prepare_files
from shoal.deploy.project.render import UpOptions, convert_with_images, render_project
from shoal_common.api.stacks.project_files import name_content_image
from stack_specs.compose.files import ProjectOptions
from stack_specs.compose.project_loader import read_project


class Daemon:
    """Remembers the last deployment, and has every upload."""

    def __init__(self, directory):
        self.directory, self.services, self.volumes, self.requests = directory, {}, {}, 0
        self.image_users = {}

    def get(self, path, query=None):
        self.requests += 1
        if path.startswith("/images/"):
            if (image := path.split("/")[2]) not in self.image_users:
                raise ApiError(404, "no such image")
            return {"Config": {"User": self.image_users[image]}}
        volumes = [
            {"Name": name, "HasData": True, "Beside": beside, "Home": {"NodeID": "n2"}}
            for name, beside in self.volumes.items()
        ]
        return {"Services": self.services, "Volumes": volumes, "NodeID": "n1"}

    def post(self, path, body):
        self.requests += 1
        listings = () if path == "/shoal/data" else body
        return [{"Image": name_content_image("shop", listing.get("Buckets", {}))} for listing in listings]

    def up(self, *mounts, address="ssh://node", root="/", exclude=None, **keys):
        """Deploy a service for each mount, and return what each of them gets."""
        services = {f"s{n}": {"image": "a", "volumes": [mount], **keys} for n, mount in enumerate(mounts)}
        text = json.dumps({"services": services, "x-shoal": {"exclude": exclude}}).encode()
        self.project = project = read_project(
            ProjectOptions(files=("compose.yaml",), name="shop"),
            files=SimpleNamespace(read=lambda _: text, is_file=lambda path: path.endswith("compose.yaml")),
            env={"HOME": str(self.directory.parent), "PWD": str(self.directory)},
            cwd=str(self.directory),
        )
        context = SimpleNamespace(client=self, endpoint=SimpleNamespace(address=address))
        self.files = files = prepare_files(context, project, root=root)
        requests = convert_with_images(files.apply(project), {}, bytes, files.embedded).requests.services
        self.services = {request.name: request.body["TaskTemplate"]["ContainerSpec"] for request in requests}
        self.volumes = {name: f"shop:{source.path}" for name, source in files.volumes.items()} | self.volumes
        return [self._describe(container) for container in self.services.values()]

    def _describe(self, container):
        parts = [f"config:{config['ConfigName']}" for config in container.get("Configs") or ()]
        for mount in container.get("Mounts") or ():
            path = f"{mount['Source']}/{mount.get('VolumeOptions', {}).get('Subpath', '')}".rstrip("/")
            parts.append("image" if mount["Type"] == "image" else path)
        return " ".join(parts).replace("shop_", "").replace(str(self.directory), "$PWD")


@pytest.fixture
def daemon(tmp_path):
    for name in ("shop/web/acme/f", "shop/web/f", "shop/web-f", "shop/f", "out/f"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(name)
    (tmp_path / "shop/link").symlink_to("web")
    return Daemon(tmp_path / "shop")


@pytest.mark.parametrize(
    "expected",
    [
        {"./f:/a:ro": "file-f/f", "./f:/b": "file-f/f"},
        {"./web:/a:ro": "folder-web", "./web/acme:/b": "folder-web/acme", "./web/f:/c:ro": "config:web-f"},
        {"./link:/a": "folder-web", "./web:/b:ro": "folder-web", "./link/f:/c:ro": "folder-web/f"},
        {".:/code": "folder-.", "./data/db:/db": "folder-./data/db", "/srv:/srv": "/srv"},
        {"../out:/a:ro": "image", "../out/f:/b:ro": "config:..-out-f", "./none:/c:ro": "image"},
        {"~/db:/a": "folder--db", "$HOME/db/x:/b": "folder--db/x", "$PWD/../up:/c": "folder-..-up"},
    ],
)
def test_layout_is_the_same_for_a_new_running_and_stopped_project(daemon, expected):
    assert daemon.up(*expected) == [*expected.values()]
    deployed, daemon.requests = daemon.services, 0
    daemon.up(*expected)
    assert (daemon.services, daemon.requests) == (deployed, 2)
    daemon.services = {}
    daemon.up(*expected)
    assert daemon.services == deployed


def test_similar_paths_are_separate_also_when_one_is_added_later(daemon):
    first = daemon.up("./a/b:/a", "./web/f:/a:ro")
    later = daemon.up("./a/b:/a", "./web/f:/a:ro", "./a-b:/a", "./web-f:/a:ro", "./照片:/a", "./音乐:/a")
    assert (later[:2], len({*later})) == (first, 6)


def test_data_stays_mounted_when_the_mounts_change(daemon):
    daemon.up("./web/acme:/a")
    assert daemon.up("./web/acme:/a:ro") == ["folder-web-acme"]
    assert daemon.up("./web:/a") == ["folder-web folder-web-acme"]
    assert daemon.up("./web/acme/f:/a", address="unix://node") == ["folder-web-acme/f"]


def test_node_mounts_its_own_files_and_other_computers_find_them(daemon):
    mounts = ("./f:/a:ro", "./f:/b", "./web/acme:/c", "./link:/d:ro")
    assert daemon.up(*mounts, address="unix://node") == ["$PWD/f", "$PWD/f", "$PWD/web/acme", "$PWD/link"]
    daemon.services, daemon.volumes = {}, {"/srv/x": "shop/web", "/srv/y": "shop/../db", "/z": "other/new"}
    assert daemon.up("./web/acme:/a", "../db:/b", "./new:/c") == ["/srv/x/acme", "/srv/y", "folder-new"]


def test_console_keeps_the_layout_and_reads_no_files(daemon):
    mounts = ("./web:/a:ro", "./link/acme:/b", "./f:/c", "~/db:/d", "../out:/e:ro")
    assert daemon.up(*mounts)[:-1] == daemon.up(*mounts, root="")[:-1]
    assert daemon.files.reused_targets == {"s4": ("/e",)}
    assert not any(transfer.entries for transfer in daemon.files.transfers)


@pytest.mark.parametrize("mount", ["../out:/a", "../out/f:/a:ro", "~/out:/a:ro"])
def test_commit_cannot_mount_files_outside_its_repository(daemon, mount):
    with pytest.raises(CliError, match="outside the repository"):
        daemon.up(mount, root=str(daemon.directory))


def test_mounts_that_would_be_empty_are_rejected(daemon):
    with pytest.raises(CliError, match="each node"):
        daemon.up("./web:/a", deploy={"mode": "global"})
    assert daemon.up("./web:/a:ro", deploy={"mode": "global"}) == ["image"]


def test_checkout_without_a_read_only_source_keeps_the_deployed_one(daemon):
    daemon.up("./f:/a:ro", "./web:/b:ro", "./none:/c:ro")
    (daemon.directory / "f").unlink()
    shutil.rmtree(daemon.directory / "web")
    assert daemon.up("./f:/a:ro", "./web:/b:ro", "./none:/c:ro") == ["", "", "image"]
    assert daemon.files.reused_targets == {"s0": ("/a",), "s1": ("/b",)}


def test_very_deep_read_only_directory_is_rejected(daemon):
    subprocess.run(("mkdir", "-p", "web/" + "d/" * 1200), cwd=daemon.directory, check=True)
    try:
        with pytest.raises(CliError, match="directories deep"):
            daemon.up("./web:/a:ro")
    finally:
        subprocess.run(("rm", "-r", "web"), cwd=daemon.directory, check=True)  # too deep for shutil


def test_excluded_files_are_not_read_even_if_they_are_a_source(daemon):
    assert daemon.up("./f:/a:ro", "./web:/b:ro", exclude=["f", "**/acme"]) == ["image", "image"]
    assert [sorted(transfer.entries) for transfer in daemon.files.transfers] == [[b""], [b"", b"f"]]
    with pytest.raises(CliError, match=r"x-shoal\.exclude"):
        daemon.up("./f:/a:ro", exclude="f")


@pytest.mark.parametrize(
    ("keys", "built", "user"),
    [
        ({}, {}, "node"),
        ({"build": "."}, {"s0": "built"}, "4321"),
        ({"user": "4322"}, {}, "4322"),
        ({"user": "root"}, {}, ""),
        ({"image": "plain"}, {}, ""),
        ({"image": "absent"}, {}, ""),
    ],
)
def test_plan_says_how_to_let_the_services_or_images_user_write_to_a_new_mount(daemon, keys, built, user):
    daemon.image_users = {"a": "node", "built": "4321", "plain": ""}
    (daemon.directory / "web").chmod(0o755)
    daemon.up("./web:/a", "./f:/b:ro", **keys)
    context = SimpleNamespace(
        client=daemon, env={}, config_dir=daemon.directory, offered_logins={}, saved_logins={}
    )
    render_project(context, daemon.project, built, UpOptions(), files=daemon.files)
    commands = [note.partition("--entrypoint ")[2] for note in daemon.files.iter_warnings()]
    assert commands == ([f"chown s0 -R {user} /a`"] if user else [])
