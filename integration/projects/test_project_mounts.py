"""From a client that shares no files with the nodes, containers see what they would under Docker Compose."""

import json
import os
import shutil
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from testkit import commands, forked_cli, node_disk
from testkit.api_client import send_request
from testkit.assertions import fails_with, mentions
from testkit.commands import run
from testkit.exfat import mount_exfat
from testkit.netlab import run_parallel
from testkit.podman import podman_skip_reason
from testkit.releases import (
    extract_release,
    upgrade_stopped,
)
from testkit.remote_checkout import SERVICE, Checkout, RemoteCluster, start_remote_cluster
from testkit.restic_repository import make_repository
from testkit.team_images import share_image
from testkit.waits import wait_until
from tests.unit.worker.project_files.rig import git

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(600)]
ON_WORKER = {**SERVICE, "deploy": {"placement": {"constraints": ["node.role == worker"]}}}


@pytest.fixture(scope="module")
def remote(archive):
    with start_remote_cluster("pmount", archive) as started:
        yield started


@dataclass(frozen=True)
class ForkedCheckout(Checkout):
    """Runs its commands through the fork server, because starting Python costs more than most of them."""

    remote: RemoteCluster
    home: Path

    def __call__(self, *arguments):
        command = (*self.remote.connection, "project", "-f", f"{self.directory}/compose.yaml", *arguments)
        env = {**os.environ, "HOME": str(self.home)}
        return commands.output(forked_cli.shoal(*command, env=env, namespace=self.remote.client.namespace))


def check_out(remote, path):
    """Like `remote.checkout`, for the current client and the default connection."""
    checkout = remote.checkout(path)
    return ForkedCheckout(checkout.directory, checkout.program, remote, remote.home / Path(path).parts[0])


def clone(remote, checkout, user):
    """Return another user's copy of a checkout and its surroundings, with new times and another owner."""
    shutil.copytree(checkout.directory.parent, remote.home / user, symlinks=True, copy_function=shutil.copy)
    run(("chown", "-hR", "1234:1234", str(remote.home / user)))
    return check_out(remote, f"{user}/{checkout.directory.name}")


def upgrade(remote):
    for daemon in remote.cluster.daemons.values():
        node_disk.keep_namespace(remote.cluster.folder / "disks", daemon.name, daemon.engine_pid)
    upgrade_stopped(*remote.cluster.daemons.values())


def test_files_are_shared_and_updated_from_two_checkouts(remote):
    ann = check_out(remote, "ann/shop")
    ann.write({"conf/a": "a1", "conf/b": "b1", "init.sql": "i1", "site/index": "s1", "../up.ini": "u1"})
    ann.write({"../db/row": "r1", "empty": "", "site/same": "t1"})
    os.chown(ann.directory / "../db", 2000, 2000)
    ann.define(
        ON_WORKER,
        app=[
            "./conf:/conf",
            "./init.sql:/init.sql",
            "../db:/db",
            "./照片:/photos",
            "./音乐:/music",
            "/tmp:/tmp",
        ],
        web=["./conf/new:/new:ro", "./conf/a:/a:ro"],
        site=["./site:/site:ro", "../up.ini:/up.ini:ro", "./empty:/empty:ro"],
    )
    assert "uploads 7 files" in ann("up", "-d")
    script = "printf n1 >/conf/new/n; printf b2 >/conf/b; touch /photos/p; ls /music; stat -c %u /db"
    assert ann.shell("app", script) == "2000"
    containers = ann("ps", "-q")

    bob = clone(remote, ann, "bob")
    shutil.rmtree(bob.directory / "../db")
    bob.write({"conf/a": "a2", "conf/b": "b3", "init.sql": "i2"})
    assert "conflict in ./conf/b:" in bob("up", "-d")
    assert bob("ps", "-q") == containers
    assert bob.shell("app", "cat /conf/b /init.sql /db/row") == "b2i2r1"
    assert bob.shell("web", "cat /a /new/n") == "a2n1"

    bob.shell("app", "printf i3 >/init.sql")
    bob.write({"site/index": "s2", "init.sql": "i4"})
    command = bob("up", "--dry-run").split("`")[1]
    assert command.startswith(f"shoal --host {bob.program[bob.program.index('-H') + 1]} --tlscacert ")
    assert command.endswith(
        f"--tlsverify up --file {bob.directory}/compose.yaml -d --overwrite ./conf/b --overwrite ./init.sql"
    )
    bob("cp", f"{bob.directory}/init.sql", "app:/init.sql")
    assert bob.shell("app", "cat /init.sql") == "i4"
    assert "conflict" not in bob("up", "-d", "--overwrite", "./conf/b")
    assert bob.shell("app", "cat /conf/b") == "b3"
    assert bob.shell("site", "cat /site/* /up.ini /empty") == "s2t1u1"
    with fails_with("only copy of ./conf"):
        bob("down", "-v")
    bob("down", "-v", "--yes")
    assert "shop_" not in remote.cluster.daemons["w1"].docker("volume", "ls", "-q")


def test_checkout_changes_only_the_services_and_files_that_it_names(remote):
    ann, script = check_out(remote, "gil/notes"), "sh /app/main.sh && exec sleep 10000"
    services = {
        "web": {**ON_WORKER, "command": ["sh", "-c", script], "user": "33", "volumes": [".:/app"]},
        "db": {**ON_WORKER, "volumes": ["./key:/key:ro", "./dist:/dist:ro", "./pub:/pub:ro", "./data:/data"]},
    }
    services = {name: {**service, "secrets": ["pw", "env"]} for name, service in services.items()}
    services["web"]["depends_on"] = {"migrate": {"condition": "service_completed_successfully"}}
    services["migrate"] = {**ON_WORKER, "command": "sh -c 'ls /app/steps >/app/ran'", "volumes": [".:/app"]}
    secrets = {"pw": {"file": "../pw"}, "env": {"file": ".env"}}
    compose = json.dumps({"name": "notes", "services": services, "secrets": secrets})
    ann.write({"compose.yaml": compose, ".gitignore": ".env\nkey\ndist\npub/built", "../pw": "live"})
    ann.write({"main.sh": "true", "lib/old": "o", "data/.gitkeep": "", "steps/1": "", "pub/index": "i1"})
    ann.write({".env": "production", "key": "k", "dist/a": "d", "pub/built/a": "b"})
    commit = "git add -A && git -c user.name=t -c user.email=t@t commit -qm change"
    run(("sh", "-c", f"cd {ann.directory} && git init -q && {commit}"))
    output = ann("up", "-d")
    assert mentions(output, "includes", "./.env", "./key")
    assert mentions(output, "--no-deps --user 0 --entrypoint chown web -R 33 /app")
    ann("run", "--no-deps", "--user", "0", "--entrypoint", "chown", "web", "-R", "33", "/app")
    ann.shell("web", "test ! -e /app/.git; printf w >/app/lib/written")
    containers, probe = ann("ps", "-q"), "cat /app/.env /app/main.sh /app/lib/* /run/secrets/pw"

    bob = check_out(remote, "hal/notes")
    run(("sh", "-c", f"umask 077 && git clone -q {ann.directory} {bob.directory}"))
    bob.write({".env": "development", "../pw": "live"})
    assert mentions(bob("up", "-d"), "./.env", "--yes")
    bob.write({"../pw": "dev", "main.sh": "syntax (error", "lib/new": "n"})
    (bob.directory / "lib/old").unlink()
    output = bob("run", "--quiet", "--no-deps", "web", "sh", "-c", f"{probe}; printf r >/app/data/run")
    assert "productionsyntax (errornwdev" in output
    with fails_with("also reach db", "--yes"):
        bob("restart", "web")
    assert ann("ps", "-q") == containers
    assert ann.shell("web", probe) == "productiontrueowlive"
    assert ann.shell("db", "cat /key /dist/a /pub/built/a /data/run /run/secrets/env") == "kdbrproduction"
    assert "notes_pw-run" not in remote.manager.shoal("secret", "ls")

    bob.write({"../pw": "live"})
    with fails_with("web"):
        bob("restart", "web")
    remote.manager.shoal("stack", "rollback", "notes")
    bob("restart", "web")
    assert ann.shell("web", probe) == "productiontrueowlive"
    with fails_with("rollback", "succeeded"):
        bob("up", "-d", "--rollback-on-failure", "web")
    assert ann.shell("web", probe) == "productiontrueowlive"
    ann.write({"steps/2": "", "new/file": ""})
    ann("up", "-d")
    assert ann.shell("web", "touch /app/new/written; xargs </app/ran") == "1 2"
    assert "~" not in ann("restart", "db")
    ann.write({"key": "k" * 2**20, "dist/a": "e"})  # too large for a config
    ann("restart", "--yes", "db")
    assert ann.shell("db", "cat /dist/a; wc -c </key") == f"e{2**20}"
    assert remote.manager.get("/shoal/stacks/notes/file")["Differences"] == []
    ann("down", "-v", "--yes")


@pytest.mark.soak
def test_files_on_podman(archive):
    if reason := podman_skip_reason():
        pytest.skip(reason)
    with start_remote_cluster("pmpod", archive, podman=True) as remote:
        test_files_are_shared_and_updated_from_two_checkouts(remote)


@pytest.mark.soak
def test_data_survives_an_outer_mount_a_move_and_a_rollback(remote):
    shoal = remote.checkout("cat/wiki")
    shoal.write({"install": "i", "code": "c1", "lib/x": "x", "../site/index": "s1"})
    shoal.define(db=["./data/db:/db"])
    shoal("up", "-d")
    shoal.shell("db", "printf row >/db/table")
    shoal.define(db=["./data/db:/db", "./lib:/lib2"], app=[".:/code", "../site:/site:ro"])
    shoal("up", "-d", "--yes")
    assert shoal.shell("app", "rm /code/install; cat /code/data/db/table") == "row"

    (volume,) = (item for item in remote.manager.get("/shoal/volumes") if item.get("Beside") == "wiki:.")
    remote.manager.shoal("volume", "move", volume["Name"], {"m1": "w1", "w1": "m1"}[volume["Home"]["Node"]])
    shoal.write({"code": "c2", "lib/y": "y", "../site/index": "s2"})
    assert "conflict" not in shoal("up", "-d")
    assert shoal.shell("app", "test ! -e /code/install; cat /code/code /site/index") == "c2s2"
    remote.manager.shoal("stack", "rollback", "--detach=false", "wiki")
    assert shoal.shell("app", "cat /code/code /site/index") == "c1s1"
    shoal("up", "-d")
    shoal.write({"lib/y": "z"})
    shoal("restart", "--yes", "db")
    assert shoal.shell("db", "cat /lib2/* /db/table") == "xzrow"

    # A mounted subdirectory that has become a link must not show the node's files.
    shoal.shell("app", f"rm -r /code/lib; ln -s {remote.home} /code/lib")
    with fails_with("db", "lib") as failed:
        shoal("restart", "db")
    assert "outside the volume" in failed.value.output or "escapes" in failed.value.output
    shoal("down", "-v", "--yes")


@pytest.mark.soak
def test_concurrent_first_deployments_fill_one_volume(remote):
    first = remote.checkout("dan/race")
    first.write({f"data/{number}": str(number) for number in range(200)})
    first.define({"build": "./missing"}, app=["./data:/data"])
    os.truncate(first.directory / "data/0", 11 * 10**9)
    with fails_with("upload limit"):
        first("up", "-d")
    first.write({"data/0": "0"})
    first.define(app=["./data:/data"])
    both = [first, clone(remote, first, "eve")]
    # One of the plans may be stale.
    run_parallel(lambda one: run(("sh", "-c", '"$@" || "$@"', "-", *one.command("up", "-d"))), both)
    assert first.shell("app", "ls -A /data | wc -l") == "200"
    first("down", "-v", "--yes")


@pytest.mark.soak
def test_team_member_uploads_only_to_their_own_stack(remote, tmp_path):
    manager, socket = remote.manager, remote.manager.folder / "teams.sock"
    manager.shoal("team", "create", "docs", "--stack", "docs")
    share_image(manager, "docs")
    token = manager.shoal("user", "token", "fay", "--team", "docs", "--role", "deploy").strip()
    headers = {"Authorization": f"Bearer {token}"}
    (tmp_path / "config.json").write_text(json.dumps({"HttpHeaders": headers}))
    shoal = remote.checkout("fay/docs", connection=("--config", str(tmp_path), "-H", f"unix://{socket}"))
    service = {key: value for key, value in SERVICE.items() if key != "network_mode"}
    shoal.define(service, app=["./static:/s:ro", "./conf:/conf", "./app.ini:/app.ini"])
    for text in "12":
        shoal.write({"static/a": text, "conf/a": text, "app.ini": text})
        shoal("up", "-d", "--pull", "never")
        assert shoal.shell("app", "cat /s/a /conf/a /app.ini") == text * 3
    post = partial(send_request, socket, "POST", headers=headers)
    assert post("/shoal/stacks/bank/files").status == 403
    assert post("/shoal/stacks/docs/files?volume=bank_folder-data&node=m1").status == 400
    shoal.define(service, app=[{"type": "image", "source": "shoal-folder/bank:1", "target": "/s"}])
    with fails_with("restricted"):
        shoal("up", "-d", "--pull", "never", "--yes")
    shoal("down", "-v", "--yes")


def test_checkout_on_exfat_deploys_the_same_commit_and_asks_before_it_undoes_a_password(remote):
    ann, bob = check_out(remote, "ann/same"), check_out(remote, "windows/same")
    ann.write({"app/img/Logo": "1", "app/local.ini": "2", "static/run.sh": "3\n", "my.cnf": "4"})
    ann.write({".gitignore": ".env\n.DS_Store\n", ".env": "DB_PASSWORD=first"})
    service = {**SERVICE, "environment": {"PASSWORD": "${DB_PASSWORD}"}}
    ann.define(service, web=["./app:/s/app", "./static:/s/static:ro", "./my.cnf:/s/my.cnf:ro"])
    git(ann.directory, "chmod +x static/run.sh; git init -q; git add -A; git commit -qm first")
    ann("up", "-d")
    git(ann.directory, "git rm --cached app/local.ini; echo local.ini >>.gitignore; git commit -qam untrack")
    report = "hostname; echo $PASSWORD; find /s | sort | xargs stat -c '%n %a'"
    with mount_exfat(bob.home):
        git(bob.home, f"git clone -q {ann.directory}; cd same; mv app/img app/x; mv app/x app/Img")
        bob.write({".env": "DB_PASSWORD=first", "static/.DS_Store": "5"})
        os.utime(bob.directory / ".env", (10**9, 10**9))
        ann.write({".env": "DB_PASSWORD=second"})
        git(ann.directory, "git reset -q --hard HEAD^")  # the volume must still take local.ini for tracked
        ann("up", "-d")
        before = ann.shell("web", report)
        with fails_with("DB_PASSWORD", ".env", "--yes"):
            bob("up", "-d")
        bob.write({".env": "DB_PASSWORD=second"})
        bob("up", "-d")
        assert ann.shell("web", report) == before
        git(bob.directory, "rm static/run.sh; git -c core.autocrlf=true checkout static")
        assert mentions(bob("up", "--dry-run"), "CRLF", "./static/run.sh")
    ann("down", "--volumes", "--yes")


def test_run_pins_the_paths_of_the_file_but_not_that_of_its_flag(remote):
    ann, dumps, data = check_out(remote, "ann/borrow"), remote.home / "dumps", remote.home / "state"
    ann.define(ON_WORKER, db=[f"{data}:/data"])
    ann("run", "--volume", f"{dumps}:/out", "db", "touch", "/out/dump.sql")
    ann.define(tool=[])
    ann("run", "--volume", f"{dumps}:/in:ro", "tool", "test", "-e", "/in/dump.sql")
    pinned = {volume["Name"] for volume in remote.manager.get("/shoal/volumes")}
    assert pinned & {str(dumps), str(data)} == {str(data)}
    remote.manager.shoal("volume", "forget", str(data))


def test_outdated_password_file_in_a_read_only_directory_needs_a_confirmation(remote):
    ann = check_out(remote, "amy/calendar")
    ann.write(
        {".gitignore": "users\ncache\n", "conf/main": "1", "conf/users": "ann eve", "conf/cache/a": "1"}
    )
    ann.define(web=["./conf:/conf:ro"])
    git(ann.directory, "git init -q; git add -A; git commit -qm first")
    ann("up", "-d")
    bob = check_out(remote, "ben/calendar")
    shutil.copytree(ann.directory, bob.directory)
    ann.write({"conf/users": "ann", "conf/cache/a": "2"})
    ann("up", "-d")
    for command in (("up", "-d"), ("restart",)):
        with fails_with("conf/users", "--yes"):
            bob(*command)
    assert ann.shell("web", "cat /conf/users") == "ann"
    # Like the output of a build that waited for another deployment, this is old but was never replaced.
    bob.write({"conf/users": "ann bob"})
    os.utime(bob.directory / "conf/users", (10**9, 10**9))
    bob("up", "-d")
    assert ann.shell("web", "cat /conf/users") == "ann bob"
    ann("down")


def test_renamed_database_never_runs_beside_its_old_service(remote):
    ann = check_out(remote, "amy/renamed")
    script = "trap 'sleep 3; echo stop >>log; exit' TERM; echo start >>log; sleep 100000 & wait"
    server = {"command": ["sh", "-c", script], "working_dir": "/var/lib/mysql", "stop_grace_period": "1m"}
    ann.define({**SERVICE, **server}, db=["./data:/var/lib/mysql"])
    ann("up", "-d")
    ann.define({**SERVICE, **server, "environment": ["DB_HOST=mysql"]}, mysql=["./data:/var/lib/mysql"])
    with fails_with("renamed_db", "--remove-orphans"):
        ann("up", "-d", "--yes")
    ann("up", "-d", "--remove-orphans", "--yes")
    assert ann.shell("mysql", "cat log").split() == ["start", "stop", "start"]
    ann("down", "--volumes", "--yes")


def test_down_removes_a_volume_with_driver_options_but_not_the_files_of_its_device(remote):
    ann, device = check_out(remote, "amy/device"), remote.cluster.folder / "device"
    device.mkdir()

    def define(path):
        volumes = {"data": {"driver_opts": {"type": "none", "o": "bind", "device": path}}}
        services = {"app": {**SERVICE, "volumes": ["data:/data"]}}
        ann.write({"compose.yaml": json.dumps({"services": services, "volumes": volumes})})

    define("./data")
    assert mentions(ann("up", "--dry-run"), "device", "not uploaded")
    define(str(device))
    assert "not uploaded" not in ann("up", "-d")
    ann.shell("app", "printf kept >/data/row")
    assert "device_data" in remote.manager.shoal("volume", "ls", "--long")
    ann("down", "--volumes", "--yes")
    assert not any("device_data" in node.docker("volume", "ls") for node in remote.cluster.daemons.values())
    assert (device / "row").read_text() == "kept"


def test_up_warns_if_the_user_of_an_image_on_another_node_cannot_write(remote, archive):
    remote.cluster.daemons["w1"].import_image("localhost/unprivileged", archive, "ENV PATH=/bin", "USER 1000")
    mac = check_out(remote, "mac/owner")
    mac.write({"uploads/.gitkeep": ""})
    mac.define({**ON_WORKER, "image": "localhost/unprivileged"}, web=["./uploads:/uploads"])
    run(("chown", "-R", "501:20", str(mac.directory)))
    result = forked_cli.shoal(
        *remote.connection, "up", "-d", cwd=mac.directory, namespace=remote.client.namespace
    )
    assert result.returncode == 0, result.stderr
    assert mentions(result.stderr.decode(), "1000", "./uploads", "501", "chown")
    mac("down", "--volumes", "--yes")


@pytest.mark.soak
def test_project_of_the_first_release_keeps_its_data_and_containers(archive, tmp_path):
    source = extract_release("1.0.0", tmp_path / "old")
    with start_remote_cluster("pmold", archive, source) as remote:
        old, new = remote.checkout("ann/blog", source), remote.checkout("ann/blog")
        old.write({"data/conf": "c1", "data/install": "i", "data/cert": "p1", "site/a": "s1", "app.ini": "a"})
        app = ["../posts:/m/1", "./data:/m/2", "./data/up:/m/3", "./a/b:/m/4", "./a-b:/m/5", "./etc/x:/x"]
        old.write({"etc/x/ours": "o1", "etc/x/theirs": "t1"})
        web = ["./site:/site:ro", "./app.ini:/app.ini:ro", "./data/cert:/cert:ro", "./none:/none:ro"]
        old.define(ON_WORKER, app=app, web=web)
        old("up", "-d")
        files = old.shell("app", "rm /m/2/install; for n in 1 2 3 4 5; do touch /m/$n/$n; done; ls -R /m")
        old.shell("app", "printf t2 >/x/theirs")
        containers = old("ps", "-q")

        upgrade(remote)
        colleague = clone(remote, new, "bob")
        for client in (new, colleague):
            output = client("up", "-d")
            assert client("ps", "-q") == containers, output
        assert all(
            note in output for note in ("stored on a node", "do not share", "share their", "are copies")
        )
        for client in (new, colleague):
            client.define(ON_WORKER, app=[*app[:-1], "./etc:/outer"], web=web)
        colleague.write({"data/conf": "c2", "site/a": "s2"})
        colleague("up", "-d", "--force-recreate", "--yes")
        assert colleague.shell("app", "printf p2 >/m/2/cert; cat /m/2/conf") == "c2"
        assert colleague.shell("web", "cat /site/a /cert") == "s2p2"
        new("down")
        new("up", "-d")
        assert new.shell("app", "ls -R /m") == files
        assert new.shell("app", "cat /outer/x/*") == "o1t2"

        new.define(ON_WORKER, app=["./posts:/m/1"])
        with fails_with(
            f"source to {remote.home}/ann/posts", f"down --file {new.directory}/compose.yaml app`"
        ):
            new("up", "-d", "--yes")
        new.define(ON_WORKER, app=[f"{remote.home}/ann/posts:/m/1"])
        new("up", "-d", "--yes")
        assert new.shell("app", "ls /m/1") == "1"


@pytest.mark.soak
def test_project_of_release_1_1_keeps_its_containers_and_rolls_back(archive, tmp_path):
    source = extract_release("1.1.0", tmp_path / "old")
    with start_remote_cluster("pmprev", archive, source) as remote:
        old, new = remote.checkout("ann/blog", source), remote.checkout("ann/blog")
        old.write(
            {"app/main": "1", "app/old": "o", "app/.env": "e1", "app/cache/a": "a", ".gitignore": ".env"}
        )
        port = {"target": 80, "published": 8080, "mode": "host"}
        service = {key: value for key, value in ON_WORKER.items() if key not in ("network_mode", "deploy")}
        old.define(service | {"ports": [port]}, app=["./app:/app", "/app/cache", "./site:/site:ro"])
        old.write({"site/index": "s"})
        script = "git init -q site && git -C site add -A && git init -q && git add app && chmod -R go= site"
        run(("sh", "-c", f"cd {old.directory} && {script}"))
        old("up", "-d")
        old.shell("app", "printf w >/app/written")
        containers = old("ps", "-q")

        upgrade(remote)
        output = new("up", "-d")
        assert new("ps", "-q") == containers, output
        new.write({"app/main": "2", "app/.env": "e2"})
        (new.directory / "app/old").unlink()
        new("up", "-d")
        assert new.shell("app", "cat /app/main /app/.env; test ! -e /app/old") == "2e2"
        remote.manager.shoal("stack", "rollback", "blog")
        assert new.shell("app", "cat /app/main /app/old /app/.env /app/written") == "1oe2w"


@pytest.mark.soak
def test_restored_cluster_has_the_files_and_takes_edits(archive, tmp_path):
    with start_remote_cluster("pmback", archive) as remote:
        shoal, recovery = remote.checkout("ann/shop"), str(tmp_path / "recovery")
        shoal.write(
            {"conf/ours": "o1", "conf/theirs": "t1", "conf/install": "i", "app.ini": "a1", "site/a": "s"}
        )
        shoal.define(app=["./conf:/conf", "./app.ini:/app.ini", "./site:/site:ro"])
        shoal("up", "-d")
        shoal.shell("app", "rm /conf/install; printf t2 >/conf/theirs")
        make_repository(tmp_path / "repository", "night")
        (tmp_path / "keys").write_text("RESTIC_PASSWORD=night\n")
        flags = ("--recovery-file", recovery, "--credentials", str(tmp_path / "keys"))
        remote.manager.shoal("cluster", "backup", "enable", str(tmp_path / "repository"), *flags)

        new = remote.cluster.add("new").start()
        new.shoal("cluster", "restore", recovery, "--advertise-addr", new.address)
        shoal = remote.checkout("ann/shop", connection=("-H", new.url))
        shoal.write({"conf/ours": "o2", "app.ini": "a2"})
        shoal("up", "-d")
        assert shoal.shell("app", "cat /conf/* /app.ini /site/a") == "o2t2a2s"

        # A restarted daemon still releases the subpaths that it emulates.
        node_disk.keep_namespace(remote.cluster.folder / "disks", new.name, new.engine_pid)
        new.stop()
        new.start()
        wait_until(lambda: shoal("ps", "-q"), what="the manager is back")
        shoal("down", "-v", "--yes")
        assert "shop_" not in new.docker("volume", "ls", "-q")
