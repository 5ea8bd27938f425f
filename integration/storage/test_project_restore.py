"""A project's data is backed up and restored together, and Shoal says what is wrong with it.

The tests run in order, each on the previous result.
"""

import json
import re
import shlex
import shutil
import subprocess
from contextlib import contextmanager

import pytest

from integration.rollouts.sites import BASE, Site, Topology, start_cluster
from testkit.assertions import fails_with, mentions
from testkit.engine_choice import skip_without_dockerd
from testkit.forked_cli import shoal
from testkit.images import busybox_archive
from testkit.restic_repository import flip_bytes, locate_content, make_repository
from testkit.waits import wait_until

pytestmark = [
    pytest.mark.root,
    pytest.mark.engine,
    pytest.mark.skipif(shutil.which("restic") is None, reason="needs restic (apt-get install restic)"),
]
IDLE = BASE | {"command": ["sleep", "inf"]}
DATABASE = (
    "[ -e /data/value ] || echo $$PASSWORD >/data/value; grep -q $$PASSWORD /data/value && exec sleep inf"
)


def deploy(site, password):
    database = {"command": ["sh", "-c", DATABASE], "environment": {"PASSWORD": password}, "restart": "no"}
    services = {
        "cache": IDLE,
        "db": BASE | database | {"volumes": ["tables:/data"]},
        "web": IDLE | {"volumes": ["uploads:/data"]},
    }
    site.deploy({"services": services, "volumes": {"tables": {}, "uploads": {}}})


def attempt(site, *arguments, status):
    done = shoal("-H", site.manager.url, *arguments, cwd=site.directory)
    text = (done.stdout + done.stderr).decode()
    print(text)
    assert done.returncode == status
    return text


def write(site, **values):
    for service, value in values.items():
        site.run("exec", service, "sh", "-c", f"echo {value} >/data/value")


def read(site, *services):
    return [site.run("exec", service, "cat", "/data/value") for service in services]


@pytest.fixture(scope="module")
def blog():
    skip_without_dockerd()
    with start_cluster(Topology("restore")) as (cluster, _):
        site = Site("blog", "", cluster.daemons["m1"])
        make_repository(repository := cluster.folder / "repository", "blog")
        site.manager.shoal("secret", "create", "keys", "-", stdin=b"RESTIC_PASSWORD=blog\n")
        site.run("swarm", "update", "--backup-repository", str(repository), "--backup-keys", "keys")
        deploy(site, "alpha")
        write(site, web="monday")
        site.run("project", "backup")
        write(site, web="tuesday", db="bravo")
        deploy(site, "bravo")
        # A failure within the monitor period would belong to the update.
        wait_until(
            lambda: site.manager.get("/services/blog_db")["UpdateStatus"]["State"] == "completed",
            what="the update is complete",
        )
        yield site


def test_restore_from_before_a_password_change_is_explained_and_undone(blog):
    cache = blog.inspect_container("cache")
    preview = attempt(blog, "project", "restore", status=1)
    assert mentions(preview, "blog_db", "blog_web", "--yes")
    assert mentions(preview, "revision 1", "PASSWORD")
    assert not re.search("alpha|bravo", preview)

    blog.run("project", "restore", "--yes", "--detach")
    wait_until(lambda: read(blog, "web") == ["monday"], what="the uploads are restored", every=1)
    (problem,) = wait_until(lambda: blog.manager.problems("task_failed"), what="the database fails")
    assert re.search("blog_tables.*PASSWORD", problem["Meanwhile"])
    undo = ["project", "restore", "-p", "blog", "--undo"]
    assert shlex.split(problem["Cure"]["Command"])[1:] == undo
    attempt(blog, *undo, "--yes", status=0)
    assert read(blog, "db", "web") == ["bravo", "tuesday"]
    assert blog.inspect_container("cache") == cache


@contextmanager
def mounted(*arguments):
    subprocess.run(("mount", *arguments), check=True)
    try:
        yield
    finally:
        subprocess.run(("umount", "--lazy", arguments[-1]), check=True)


@contextmanager
def read_only_repository(site):
    repository = site.directory.parent / "repository"
    with mounted("--bind", "-o", "ro", repository, repository):
        yield


@contextmanager
def app_on_disk(blog, name, subdirectory="", *, is_named=False):
    """A project with its data on a disk of 24 MiB. Yields it and its volume's name."""
    site, disk = blog._replace(name=name), blog.directory.parent / f"{name}-disk"
    disk.mkdir()
    source, file = str(disk / subdirectory), {}
    if is_named:
        source, file = name, {"volumes": {name: {"external": True}}}
        site.manager.docker("volume", "create", name)
        disk = site.manager.get(f"/volumes/{name}")["Mountpoint"]
    with mounted("-t", "tmpfs", "-o", "size=24m", "none", disk):
        site.deploy({"services": {"app": IDLE | {"volumes": [f"{source}:/data"]}}, **file})
        yield site, source
        site.run("down")


def test_restore_of_a_mount_point_is_undone_from_the_repository(blog):
    with app_on_disk(blog, "disk") as (site, path):
        write(site, app="one")
        site.run("volume", "backup", path)
        write(site, app="two")
        site.run("service", "restore", "--yes", "disk_app")
        assert (read(site, "app"), site.run("exec", "app", "ls", "-A", "/data")) == (["one"], "value")
        site.run("service", "restore", "--undo", "--yes", "disk_app")
        assert read(site, "app") == ["two"]


@pytest.mark.soak
def test_restore_of_a_mount_point_from_a_read_only_repository_asks_first(blog):
    with app_on_disk(blog, "locked") as (site, path):
        write(site, app="one")
        site.run("volume", "backup", path)
        write(site, app="two")
        with read_only_repository(site):
            container = site.inspect_container("app")
            assert "--no-undo" in attempt(site, "service", "restore", "--yes", "locked_app", status=1)
            assert site.inspect_container("app") == container
            output = attempt(site, "project", "restore", "--no-undo", "--yes", status=0)
        assert (read(site, "app"), "--undo" in output) == (["one"], False)
        wait_until(lambda: site.run("exec", "app", "ls", "-A", "/data") == "value", what="no copy is left")


@pytest.mark.soak
def test_second_restore_on_a_full_disk_keeps_what_the_first_replaced(blog):
    with app_on_disk(blog, "full", "data") as (site, path):
        site.run("exec", "app", "sh", "-c", "head -c 9000000 /dev/urandom >/data/ballast")
        write(site, app="one")
        site.run("volume", "backup", path)
        for value in ("two", "three"):
            write(site, app=value)
            site.run("volume", "restore", "--force", path)
        *_, oldest = site.run("volume", "backups", "--quiet", path).split()
        site.run("volume", "restore", "--force", "--backup", oldest, path)
        assert read(site, "app") == ["two"]
        site.run("volume", "restore", "--force", "--backup", "former", path)
        assert read(site, "app") == ["one"]


@pytest.mark.soak
def test_failed_dump_on_a_mount_point_is_rolled_back_from_the_repository(blog):
    with app_on_disk(blog, "dump", is_named=True) as (site, path):
        load = 'test -z "$(ls -A /data)" && cat >/data/value && exit 7'
        site.run("service", "update", "--backup-cmd=cat /data/value", f"--restore-cmd={load}", "dump_app")
        write(site, app="one")
        site.run("volume", "backup", path)
        write(site, app="two")
        assert "exit code 7" in attempt(site, "service", "restore", "--yes", "dump_app", status=1)
        wait_until(lambda: read(site, "app") == ["two"], what="the data is back", every=1)


def test_new_password_must_open_the_repository(blog):
    def update(password):
        blog.manager.shoal("secret", "update", "keys", "-", stdin=f"RESTIC_PASSWORD={password}\n".encode())

    with fails_with("keys", "wrong repository password"):
        update("another")
    assert "blog_tables" in blog.run("volume", "backups")

    # Nothing can test a password while the repository's disk is missing.
    with mounted("-t", "tmpfs", "none", blog.directory.parent / "repository"):
        update("another")
    with fails_with("wrong repository password"):
        blog.run("volume", "backups")
    blog.run("secret", "update", "--to", "1", "keys")
    assert "blog_tables" in blog.run("volume", "backups")


def test_damage_is_reported_until_a_backup_is_readable(blog):
    flip_bytes(*locate_content(blog.directory.parent / "repository", "blog", b"monday\n"))
    attempt(blog, "project", "restore", "--yes", status=1)
    assert read(blog, "db", "web") == ["bravo", "tuesday"]
    assert [problem["IDs"] for problem in blog.manager.problems("backup_damaged")] == [["blog_uploads"]]
    assert "damaged" in blog.run("volume", "backups", "uploads")
    assert "damaged" not in blog.run("volume", "backups", "tables")

    write(blog, web="monday")  # the repository already has this content, and doesn't store it again
    attempt(blog, "project", "backup", "web", status=1)
    assert ", damaged" in attempt(blog, "status", status=1)
    write(blog, web="wednesday")
    blog.run("volume", "backup", "blog_uploads")
    assert not blog.manager.problems("backup_damaged")


def test_mistaken_names_lead_to_the_right_command(blog):
    with fails_with("blog_tables", "already"):
        blog.run("volume", "move", "db", "m1")
    with fails_with("blog_tables"):
        blog.run("volume", "restore", "--force", "db")
    with fails_with("up --dry-run"):
        blog.run("diff")


@pytest.mark.soak
def test_owner_of_an_empty_directory_is_named(blog):
    forge = blog._replace(name="forge")
    (forge.directory / "data").mkdir()
    archive = busybox_archive(forge.directory)
    forge.manager.import_image("localhost/rootless", archive, "ENV PATH=/bin", "USER 1000:1000")
    service = {"image": "localhost/rootless", "volumes": ["./data:/data"], "restart": "no"}
    service["command"] = ["sh", "-c", "echo ok >/data/value && exec sleep inf"]
    (forge.directory / "compose.yaml").write_text(json.dumps({"services": {"git": BASE | service}}))
    assert mentions(attempt(forge, "up", "-d", status=2), "user 1000", "/data (owner 0)")
    why = attempt(forge, "service", "why", "git", status=0)
    forge.run(*shlex.split(re.search(r"`shoal [^`]*(project run [^`]*)`", why)[1]))
    forge.run("up", "-d")
    assert read(forge, "git") == ["ok"]


@pytest.mark.soak
def test_listings_show_both_containers_of_a_stalled_update(blog):
    site = blog._replace(name="stalled", variant="start-first")
    site.deploy(site.build_file(1))
    site.run("service", "update", "--detach", "--args", "sleep 9999", "stalled_web")
    top = wait_until(lambda: "9999" in (text := site.run("project", "top")) and text, what="the release runs")
    assert "httpd" in top
    for listing in (("ps",), ("images",), ("stats", "--no-stream")):
        assert len(site.run("project", *listing).splitlines()) == 3


def test_project_backup_includes_a_volume_without_a_primary_node(blog):
    site = Site("agents", "", blog.manager)
    agent = IDLE | {"deploy": {"mode": "global"}, "volumes": ["state:/data"]}
    site.deploy({"services": {"agent": agent}, "volumes": {"state": {}}})
    write(site, agent="saved")
    assert "agents_state@m1" in attempt(site, "project", "backup", status=0)
    write(site, agent="changed")
    attempt(site, "project", "restore", "--yes", status=0)
    assert read(site, "agent") == ["saved"]
