"""Containers get the same environment, files and routes from `up` and from Git, also across an upgrade.

Every Compose project in this repository is deployed in both ways. Its programs are replaced with an idle one,
because only what they are given is compared.
"""

import json
import os
import re
import shutil

import pytest
import yaml

from testkit import commands, forked_cli, node_disk
from testkit.assertions import fails_with
from testkit.cluster_rig import REPOSITORY
from testkit.git_server import Repository, serve_repository
from testkit.releases import (
    extract_release,
    upgrade_stopped,
)
from testkit.remote_checkout import SERVICE, start_remote_cluster

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak, pytest.mark.timeout(900)]
PROJECTS = sorted(
    path.parent for top in ("integration", "stack_specs") for path in (REPOSITORY / top).rglob("compose.yaml")
)
REPORT = (
    "env | grep -vE '^(HOSTNAME|SHOAL_TASK)' | sort; "
    "for path in $(find / -path /proc -prune -o -path /sys -prune -o -path /dev -prune -o -path /bin -prune "
    "-o -path /etc -prune -o -name .git -prune -o -print | sort); do "
    "stat -c '%N %a %u' $path; [ ! -f $path ] || md5sum $path; done"
)


def make_idle(tree, source):
    shutil.copytree(source, tree, dirs_exist_ok=True)
    compose, dockerfile = yaml.safe_load((tree / "compose.yaml").read_text()), tree / "Dockerfile"
    for service in compose["services"].values():
        for key in ("image", "healthcheck", "depends_on", "deploy"):
            service.pop(key, None)
        port = service.get("ports", ["80"])[0].rpartition(":")[2]
        routes = service.pop("x-shoal", {}).get("web")
        service.update({"entrypoint": ["httpd", "-f", "-p", port], "command": [], "stop_grace_period": "0s"})
        service.update({} if service.keys() & {"build", "extends"} else {"image": "shoal-lab"})
        service.update({"x-shoal": {"web": {"routes": routes, "plain": True}}} if routes else {})
        if base := service.get("extends"):
            make_idle(tree / "base", (source / base["file"]).parent)
            base["file"] = "base/compose.yaml"
    for name in compose.get("secrets", ()):
        compose["secrets"][name] = {"file": "password"}
    (tree / "compose.yaml").write_text(json.dumps(compose))
    copies = re.findall(r"(?m)^(?:COPY|WORKDIR) .*\n", dockerfile.read_text())
    dockerfile.write_text("".join(("FROM shoal-lab\n", *copies)))


def write_mixed_project(repository, directory):
    """Write a project with everything that a clone has and a single file lacks."""
    theme = Repository(directory, "theme")
    theme.push("Theme", color="blue")
    repository.add_submodule("www/theme", theme)
    (repository.tree / "www/storage").symlink_to("/var/storage")
    (repository.tree / "www/script").touch(0o755)
    (repository.tree / "data").mkdir()
    mounts = ["./www:/www:ro", "./data:/data", "./app.ini:/app.ini:ro", "./.env:/app.env:ro"]
    web = {**SERVICE, "image": "localhost/mixed", "pull_policy": "build", "build": ".", "volumes": mounts}
    files = {
        "compose.yaml": json.dumps({"services": {"web": web, "admin": {**SERVICE, "profiles": ["admin"]}}}),
        "compose.override.yaml": "services: {web: {env_file: data/web.env, environment: [PW, FROM_SHELL]}}",
        "Dockerfile": "FROM shoal-lab\nCOPY . /src\n",
        ".dockerignore": "password\n**/.git",
        ".gitattributes": "www/script export-ignore",
        ".env": "PW=swordfish\nCOMPOSE_PROFILES=admin",
        "data/web.env": "URL=db://$PW",
        "data/seed": "seed",
        "app.ini": "setting",
    }
    for name, text in files.items():
        (repository.tree / name).write_text(text)


def run(remote, repository, *arguments):
    env = {**os.environ, "FROM_SHELL": "shell", "PWD": str(repository.tree)}
    options = {"cwd": repository.tree, "env": env, "namespace": remote.client.namespace}
    return commands.output(forked_cli.shoal(*remote.connection, *arguments, **options))


@pytest.fixture(scope="module")
def remote(archive):
    with start_remote_cluster("gitpar", archive) as started:
        yield started


@pytest.mark.parametrize("source", [None, *PROJECTS], ids=lambda path: path.name if path else "mixed")
def test_containers_are_the_same_from_git(remote, tmp_path, source):
    repository, reports = Repository(tmp_path), []
    if source is None:
        write_mixed_project(repository, tmp_path)
    else:
        make_idle(repository.tree, source)
    repository.push("First", __gitignore="*.env\npassword", password="secret")
    with serve_repository(repository, host=remote.client):
        repository.git("remote", "add", "origin", repository.url)
        for flags in (("-d",), ("--git", repository.url)):
            try:
                run(remote, repository, "up", "-p", "app", *flags)
                reports.append(report := {})
                for service in remote.manager.get("/services"):
                    key = service["Spec"]["Name"].removeprefix("app_")
                    seen = run(
                        remote, repository, "project", "-p", "app", "exec", "-T", key, "sh", "-c", REPORT
                    )
                    routes = service["Spec"].get("EndpointSpec"), service.get("Shoal", {}).get("Web")
                    report[key] = seen.splitlines(), routes
                if source is None and "--git" not in flags:
                    tasks = {task["ID"] for task in remote.manager.get("/tasks")}
                    output = run(remote, repository, "up", "-p", "app", "--git", repository.url)
                    assert {task["ID"] for task in remote.manager.get("/tasks")} == tasks, output
            finally:
                run(remote, repository, "down", "-p", "app", "--volumes", "--yes")
    assert reports[0]
    assert reports[0] == reports[1]
    assert remote.manager.get("/secrets") == []


@pytest.mark.parametrize("is_imported", [True, False], ids=["stored first", "synced first"])
def test_sync_deploys_stored_variables(remote, tmp_path, is_imported):
    def shoal(line):
        return run(remote, repository, "-p", "app", *line.split())

    def list_tasks():
        return [task["ID"] for task in remote.manager.tasks("app_web")]

    repository, web = Repository(tmp_path), {**SERVICE, "env_file": ".env", "secrets": ["key"]}
    compose = {"services": {"web": web}, "secrets": {"key": {"environment": "KEY"}}}
    repository.push(
        "First", compose__yaml=json.dumps(compose), __gitignore=".env", __env="KEY=old\nOTHER=kept"
    )
    with serve_repository(repository, host=remote.client):
        repository.git("remote", "add", "origin", repository.url)
        try:
            if is_imported:
                shoal("project env import .env")
                (repository.tree / ".env").write_text("KEY=foreign\nOTHER=foreign")
                with fails_with("contradicts", "KEY"):
                    shoal(f"up --git {repository.url} --env-file .env")
            shoal("up -d")
            tasks = list_tasks()
            shoal(f"up --git {repository.url}")
            # Only a project that was deployed with its stored values knows which services use them.
            advice = "project env apply -p app" if is_imported else "stack sync app"
            assert advice in shoal("project env set KEY=new")
            assert list_tasks() == tasks
            run(remote, repository, "stack", "sync", "app")
            assert shoal("project exec -T web cat /run/secrets/key") == "new"
            assert {"KEY=new", "OTHER=kept"} <= {*shoal("project exec -T web env").split()}
            assert "KEY=new" in shoal("project exec -T -e KEY web env").split()
            assert ("kept" in shoal("project env ls --show-values")) == is_imported
            if not is_imported:
                with fails_with("lose", "OTHER"):
                    shoal("up -d")
            else:
                shoal("project env unset OTHER")
                shoal("up -d")
                assert "OTHER" not in shoal("project exec -T web env")
            with fails_with("KEY", "--yes"):
                shoal("down --volumes")
        finally:
            shoal("down --volumes --yes")


def test_sync_of_version_1_2_restarts_nothing(archive, tmp_path):
    repository, old = Repository(tmp_path), extract_release("1.2.0", tmp_path / "old")
    for name in ("www", "data"):
        (repository.tree / name).mkdir()
        (repository.tree / name / "page").write_text("one")
    mounts = ["./www:/www:ro", "./data:/data", "./Dockerfile:/file:ro"]
    web = {
        **SERVICE,
        "image": "localhost/old",
        "build": ".",
        "volumes": mounts,
        "environment": ["PW", "MODE"],
    }
    repository.push(
        "First",
        compose__yaml=json.dumps({"services": {"web": web}}),
        compose__override__yaml="services: {web: {environment: {PW: development}}}",
        Dockerfile="FROM shoal-lab\nCOPY www /src\n",
        __gitignore=".env",
        __env="MODE=development",
    )
    with (
        start_remote_cluster("gitold", archive, old) as remote,
        serve_repository(repository, host=remote.client),
    ):
        repository.git("remote", "add", "origin", repository.url)
        up = ("up", "--git", f"{repository.url}#main:compose.yaml", "--every", "0s", "--env", "PW=swordfish")
        commands.run((*remote.checkout("ann/ops", old).program, *up))
        (task,) = remote.manager.tasks("ops_web")
        for daemon in remote.cluster.daemons.values():
            node_disk.keep_namespace(remote.cluster.folder / "disks", daemon.name, daemon.engine_pid)
        upgrade_stopped(*remote.cluster.daemons.values())
        commit = repository.push("Document", README="text")
        assert commit[:7] in run(remote, repository, "stack", "sync", "ops")
        run(remote, repository, "up", "--git", repository.url, "--every", "5m")
        run(remote, repository, *up)
        assert [item["ID"] for item in remote.manager.tasks("ops_web")] == [task["ID"]]
        assert (
            run(remote, repository, "project", "-p", "ops", "exec", "-T", "web", "sh", "-c", "echo $PW$MODE")
            == "swordfish"
        )
