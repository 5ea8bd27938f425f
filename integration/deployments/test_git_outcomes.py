"""Git commands exit with the outcome of their deployment, and an unattended sync keeps the site working."""

import json
import tempfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from testkit.assertions import mentions
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import run
from testkit.forked_cli import shoal
from testkit.git_server import LFS_POINTER, Repository, serve_repository
from testkit.images import saved_image
from testkit.registry import REGISTRY, log_in, push, serve_registry
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
COMMANDS = {"stack": ("stack", "deploy", "--detach=false", "site"), "project": ("up", "-p", "site")}
SERVE = "echo $$VERSION > /version; exec httpd -f -p 80 -h /"


@dataclass
class Site:
    node: Daemon
    repository: Repository
    kind: str
    cwd: Path | None = None

    def commit(self, version, script=SERVE, **options):
        timing = {"monitor": "500ms"}
        web = {
            "image": "shoal-lab",
            "command": ["sh", "-c", script],
            "environment": {"VERSION": version},
            "stop_grace_period": "0s",
            "ports": ["8080:80"],
            "x-shoal": {"readiness": {"http": "80/version"}},
            "deploy": {"update_config": timing, "rollback_config": timing},
        }
        return self.repository.push(version, compose__yaml=json.dumps({"services": {"web": web | options}}))

    def expect(self, code, *arguments):
        done = shoal("-H", self.node.url, *arguments, cwd=self.cwd)
        output = (done.stdout + done.stderr).decode()
        assert done.returncode == code, output
        return output

    def deploy(self, code):
        source = f"{self.repository.url}#main:compose.yaml"
        return self.expect(code, *COMMANDS[self.kind], "--every", "0s", "--git", source)

    def sync(self, code):
        return self.expect(code, "stack", "sync", "site")

    def wait_for(self, version):
        request = self.node.host.command(
            "busybox", "wget", "-qO-", f"http://{self.node.address}:8080/version"
        )
        wait_until(lambda: run(request) == version, what=f"the site serves {version}")


@pytest.fixture(scope="module")
def node(archive):
    with (
        tempfile.TemporaryDirectory(prefix="go-") as directory,
        Cluster("gitout", Path(directory), network="10.76.2") as cluster,
    ):
        node = cluster.bring_up(managers=1, workers=0, archive=archive)
        with serve_registry([node.host], Path(directory, "registry")):
            yield node


@pytest.fixture(params=["stack", pytest.param("project", marks=pytest.mark.soak)])
def site(request, node, tmp_path):
    repository = Repository(tmp_path)
    with serve_repository(repository, host=node.host):
        yield Site(node, repository, request.param)
    node.shoal("stack", "rm", "site")


def test_commit_waits_for_its_image_and_stays_rolled_back(site, tmp_path):
    site.commit("v1")
    site.deploy(0)
    (task,) = site.node.tasks("site_web")
    image = f"library/{site.kind}:2"
    site.commit("v2", image=f"{REGISTRY}/{image}")
    assert mentions(site.sync(1), image, "Push it", "retried automatically")
    assert [item["ID"] for item in site.node.tasks("site_web")] == [task["ID"]]
    push(site.node.host, saved_image(tmp_path, "any", {"Env": ["PATH=/bin"]}), image)
    site.wait_for("v2")

    site.expect(0, "stack", "rollback", "site")
    readme = site.repository.push("Document", README="text")
    assert "`shoal stack sync site`" in site.sync(1)
    assert mentions(site.expect(0, "status"), "skips", readme[:7])
    site.wait_for("v1")
    site.sync(0)
    site.wait_for("v2")

    site.commit("v3", "echo syntax error; exit 3")
    output = site.sync(2)
    assert mentions(output, "exit", "3", "rollback")
    assert mentions(output, "web-1", "syntax error")
    site.wait_for("v2")


@pytest.mark.soak
def test_repeated_commands_report_the_same_outcome(site):
    site.commit("v0", "exit 3")
    site.deploy(2)
    site.deploy(2)
    site.sync(2)
    good = site.commit("v1")
    site.deploy(0)
    site.deploy(0)
    site.sync(0)
    site.commit("v2", "exit 3")
    site.sync(2)
    site.sync(2)
    site.deploy(2)
    site.repository.git("push", "--quiet", "--force", str(site.repository.bare), f"{good}:main")
    site.sync(0)
    site.wait_for("v1")


@pytest.mark.soak
def test_sync_reruns_a_failed_job(site, tmp_path):
    job = {"mode": "replicated-job", "restart_policy": {"condition": "none"}}
    site.commit("v1", "rm /state/ok", deploy=job, ports=[], volumes=[f"{tmp_path}:/state"], **{"x-shoal": {}})
    site.deploy(2)
    (tmp_path / "ok").touch()
    site.sync(0)
    assert not (tmp_path / "ok").exists()
    site.sync(0)


@pytest.mark.soak
@pytest.mark.parametrize("site", ["project"], indirect=True)
def test_polls_skip_a_rolled_back_project_until_its_files_change(site):
    tree = site.repository.tree
    for name in ("app", "html"):
        (tree / name).mkdir()
    (tree / "app" / "Dockerfile").write_text("FROM shoal-lab\nRUN touch /built\n")
    (tree / "conf").write_text("setting")

    def commit(version):
        (tree / "html" / "version").write_text(version)
        mounts = ["./html:/www:ro", "./conf:/conf:ro", "./data:/data"]
        site.commit("any", "exec httpd -f -p 80 -h /www", image="localhost/site", build="app", volumes=mounts)

    for version in ("v1", "v2"):
        commit(version)
        site.deploy(0)
    site.expect(0, "stack", "rollback", "site")
    for text in ("one", "two"):
        readme = site.repository.push("Document", README=text)[:7]
        site.expect(0, "stack", "unpause", "site")  # polls now
        wait_until(
            lambda at=readme: mentions(site.expect(0, "stack", "ls"), at, "rolled back"), what="it is skipped"
        )
    site.wait_for("v1")
    commit("v3")
    site.expect(0, "stack", "unpause", "site")
    site.wait_for("v3")


@pytest.mark.soak
@pytest.mark.parametrize("site", ["project"], indirect=True)
def test_submodule_is_reported_until_its_files_are_committed(site):
    repository, mount = site.repository, ["./theme:/www:ro"]
    (repository.tree / "theme").mkdir()
    repository.git("update-index", "--add", "--cacheinfo", f"160000,{'1' * 40},theme")
    site.commit("v1", volumes=mount)
    assert "submodule theme" in site.deploy(1)
    for source, code in (("theme/version", 1), (".", 1), ("Dockerfile", 0)):
        (repository.tree / "Dockerfile").write_text(f"FROM shoal-lab\nCOPY {source} /site\n")
        site.commit("v1", image="localhost/site", build=".")
        assert "submodule theme" in site.sync(code)
        assert "submodule theme" in site.expect(0, "stack", "ls")
    repository.git("rm", "--cached", "theme")
    (repository.tree / "theme" / "version").write_text("theme")
    site.commit("v2", "exec httpd -f -p 80 -h /www", volumes=mount)
    assert "submodule" not in site.sync(0)
    site.wait_for("theme")


@pytest.mark.parametrize("site", ["project"], indirect=True)
def test_live_project_keeps_its_variables_and_files(site):
    repository, tree = site.repository, site.repository.tree
    up = ("up", "-p", "site", "--git", f"{repository.url}#main:compose.yaml")
    (tree / ".env").write_text("PW=secret\nTOKEN=token\n")
    (tree / ".gitignore").write_text(".env\n")
    (tree / ".gitattributes").write_text("/www/page export-ignore\n*.png filter=lfs\n")
    (tree / "www").mkdir()
    (tree / "www" / "page").touch()
    (tree / "logo.png").write_text(LFS_POINTER)
    script = "echo $$PW $$TOKEN $$(ls /www) > /version; exec httpd -f -p 80 -h /"
    site.commit("v1", script, environment={"PW": "${PW:-changeme}", "TOKEN": None}, volumes=["./www:/www:ro"])
    site.expect(0, "up", "-d", "-p", "site", "-f", str(tree / "compose.yaml"))

    assert mentions(site.expect(1, *up), "PW", "TOKEN", "--local-files", "--env", "--yes")
    assert all("Repository" not in row for row in site.node.get("/shoal/stacks"))
    site.expect(0, *up, "--env", "PW=rotated", "--env", "TOKEN=token")
    site.expect(0, *up, "--every", "0s")
    site.wait_for("rotated token page")

    (tree / "logo.png").rename(tree / "www" / "logo.png")
    repository.push("Use the logo")
    assert mentions(site.sync(1), "www/logo.png", "LFS")
    site.wait_for("rotated token page")


@pytest.mark.soak
@pytest.mark.parametrize("site", ["project"], indirect=True)
def test_build_gets_the_files_of_a_clone(site):
    repository = site.repository
    script = "echo $$(ls /www) > /version; exec httpd -f -p 80 -h /"
    site.commit("v1", script, image="localhost/clone", build=".")
    repository.push(
        "Build",
        Dockerfile="FROM shoal-lab\nCOPY . /www\n",
        __gitattributes="/docs export-ignore\n.dockerignore export-ignore\n",
        __dockerignore="internal\n",
        docs="",
        internal="",
        logo=LFS_POINTER,
    )
    assert mentions(site.deploy(1), "logo", "LFS", ".dockerignore")
    repository.push("Ignore the logo", __dockerignore="internal\nlogo\n")
    site.sync(0)
    site.wait_for("Dockerfile compose.yaml docs")


@pytest.mark.soak
@pytest.mark.parametrize("site", ["project"], indirect=True)
def test_override_file_and_committed_variables_are_dropped_only_on_request(site):
    repository, tree = site.repository, site.repository.tree
    up = ("up", "-p", "site", "--every", "0s", "--git", f"{repository.url}#main:compose.yaml")
    (tree / "compose.override.yaml").write_text("services: {web: {environment: {VERSION: override}}}")
    (tree / ".env").write_text("TAG=committed")
    site.commit("${TAG:-default}")
    site.expect(0, "up", "-d", "-p", "site", "--project-directory", str(tree))
    assert "compose.override.yaml" in site.expect(1, *up)
    site.wait_for("override")
    assert "compose.override.yaml" in site.expect(0, *up, "--yes")
    site.wait_for("committed")

    (tree / ".env").unlink()
    repository.push("Untrack .env")
    assert mentions(site.sync(1), "TAG", "--env", "empty .env")
    site.wait_for("committed")
    repository.push("Use the defaults", __env="")
    site.sync(0)
    site.wait_for("default")

    site.expect(0, *up, "--env", "TAG=pinned")
    (tree / ".env").unlink()
    repository.push("Untrack .env again")
    site.expect(0, "stack", "unfollow", "site")
    assert "TAG" in site.expect(1, *up)
    site.wait_for("pinned")
    site.expect(0, *up, "--yes")
    site.wait_for("default")


@pytest.mark.soak
@pytest.mark.parametrize("site", ["stack"], indirect=True)
def test_live_stack_keeps_its_variables(site, monkeypatch):
    site.commit("${TAG:-default}")
    monkeypatch.setenv("TAG", "shell")
    site.expect(0, *COMMANDS["stack"], "-c", str(site.repository.tree / "compose.yaml"))
    assert mentions(site.deploy(1), "TAG", "--env")
    site.expect(0, *COMMANDS["stack"], "--git", f"{site.repository.url}#main:compose.yaml", "--env", "TAG")
    site.deploy(0)
    site.wait_for("shell")


@pytest.mark.soak
@pytest.mark.parametrize("site", ["project"], indirect=True)
def test_build_argument_and_secret_of_an_included_file_are_kept(site, monkeypatch):
    repository, compose = site.repository, site.repository.tree / "compose.yaml"
    script = "echo $$(cat /flavor /run/secrets/key) > /version; exec httpd -f -p 80 -h /"
    site.commit("v1", script, image="localhost/kept", build={"args": ["FLAVOR"]}, secrets=["key"])
    repository.push(
        "Include",
        web__yaml=compose.read_text(),
        compose__yaml="include: [web.yaml]\nsecrets: {key: {environment: KEY}}",
        Dockerfile="FROM shoal-lab\nARG FLAVOR\nRUN echo $FLAVOR > /flavor\n",
        __env="KEY=placeholder",
    )
    monkeypatch.setenv("FLAVOR", "mint")
    monkeypatch.setenv("KEY", "real")
    site.expect(0, "up", "-d", "-p", "site", "-f", str(compose))
    assert mentions(site.deploy(1), "FLAVOR", "KEY")
    site.expect(
        0, *COMMANDS["project"], "--git", f"{repository.url}#main:compose.yaml", "--env=FLAVOR", "--env=KEY"
    )
    site.wait_for("mint real")


@pytest.mark.parametrize("site", ["project"], indirect=True)
def test_checkout_switches_to_git_with_one_command(site, tmp_path):
    repository, tree, theme = site.repository, site.repository.tree, Repository(tmp_path, "theme")
    theme.push("Theme", color="blue")
    repository.add_submodule("www/theme", theme)
    repository.git("remote", "add", "origin", repository.url)
    (tree / "www" / "link").symlink_to("/run/secrets/key")
    script = "echo $$PW $$MODE $$(cat /www/theme/color /www/link) > /version; exec httpd -f -p 80 -h /"
    site.commit(
        "v1", script, environment={"PW": "${PW:-changeme}"}, volumes=["./www:/www:ro"], profiles=["a"]
    )
    repository.push(
        "Production",
        prod__yaml="name: site\nsecrets: {key: {file: key}}\n"
        "services: {web: {secrets: [key], environment: {MODE: prod}}}",
        __gitignore="*.env\nkey\n",
        prod__env="PW=swordfish",
        key="-key",
    )
    site.cwd, up = tree, ("up", "--git", repository.url)
    options = ("-f", "compose.yaml", "-f", "prod.yaml", "--profile", "a", "--env-file", "prod.env")
    site.expect(0, "up", "-d", *options)
    (task,) = site.node.tasks("site_web")
    output = site.expect(0, *up, *options, "--every", "0s")
    assert mentions(output, "secret", "prod.env", "key")
    assert mentions(output, "live", "8080")

    (tree / "prod.env").write_text("PW=rotated")
    site.expect(0, *up, "-p", "site", "--build-timeout", "2h")
    assert [item["ID"] for item in site.node.tasks("site_web")] == [task["ID"]]
    site.wait_for("swordfish prod blue-key")
    (tree / "www" / "users.env").write_text("ann")
    output = site.expect(0, *up, "-p", "site", "--local-files")
    assert "environment" in output
    assert mentions(output, "WARNING", "www/users.env")
    site.wait_for("rotated prod blue-key")
    assert len(site.node.get("/secrets")) == 2
    assert "--local-files" in site.expect(0, "rollback", "-p", "site", "--dry-run")
    site.expect(0, "stack", "unfollow", "site")
    assert [secret["Spec"]["Name"] for secret in site.node.get("/secrets")] == ["site_key"]


@pytest.mark.parametrize("site", ["project"], indirect=True)
def test_build_is_stopped_at_its_time_limit(site):
    site.commit("v1", image="localhost/slow", build={"dockerfile_inline": "FROM shoal-lab\nRUN sleep 600"})
    output = site.expect(1, *COMMANDS["project"], "--git", site.repository.url, "--build-timeout", "2s")
    assert mentions(output, "cannot deploy commit", "build timed out", "--build-timeout")


@pytest.mark.soak
@pytest.mark.parametrize("site", ["project"], indirect=True)
def test_local_files_are_replaced_only_on_request_and_never_shown(site):
    repository, tree = site.repository, site.repository.tree
    site.cwd, up = tree, (*COMMANDS["project"], "--every", "0s", "--git", repository.url)
    current = {"__env": "PASSWORD=swordfish\nUNUSED=unused-value", "key": "current-key"}
    override = "services: {web: {secrets: [key]}}\nsecrets: {key: {file: key}}"
    repository.push("First", __gitignore=".env\nkey", compose__override__yaml=override, **current)
    site.commit("${PASSWORD:-changeme}")
    site.expect(0, "up", "-d", "-p", "site")
    repository.push("An old checkout", __env="PASSWORD=outdated", key="outdated-key")
    assert mentions(site.expect(1, *up), "PASSWORD", "site_key", "--yes")
    repository.push("The current checkout", **current)
    site.expect(0, *up)
    assert "--local-files" in site.expect(1, *up, "--local-files=false")

    site.commit("v2", ports=["$UNUSED"])
    routes = ("/secrets", "/shoal/stacks", "/shoal/stacks/site/file?services=1")
    shown = site.sync(1) + str([*map(site.node.get, routes)])
    assert "${UNUSED}" in shown
    assert not any(value in shown for value in ("unused-value", "current-key"))

    repository.push("Commit a placeholder", __gitignore="key", __env="PASSWORD=changeme")
    site.commit("$PASSWORD")
    assert mentions(site.sync(1), ".env", "--local-files")
    site.wait_for("swordfish")
    (tree / ".env").write_text("PASSWORD=edited")
    site.expect(0, *up, "--local-files")
    site.wait_for("edited")


@pytest.mark.soak
@pytest.mark.parametrize("site", ["stack"], indirect=True)
def test_live_stack_keeps_its_second_file(site):
    site.cwd, files = site.repository.tree, ("-c", "compose.yaml", "-c", "prod.yaml")
    site.commit("v1", environment={})
    site.repository.push(
        "Add", prod__yaml="services: {web: {env_file: a}}", a="VERSION=prod", __gitignore="a"
    )
    site.expect(0, *COMMANDS["stack"], *files)
    assert mentions(site.deploy(1), "prod.yaml", "-c")
    site.expect(0, *COMMANDS["stack"], *files, "--git", site.repository.url)
    assert len(site.node.tasks("site_web")) == 1
    site.wait_for("prod")


@pytest.mark.soak
@pytest.mark.parametrize("site", ["project"], indirect=True)
def test_commit_waits_for_its_submodule(site, tmp_path):
    theme = Repository(tmp_path, "theme")
    theme.push("Theme", version="theme")
    site.repository.add_submodule("www", theme)
    site.commit("v1", "exec httpd -f -p 80 -h /www", volumes=["./www:/www:ro"])
    theme.bare.rename(tmp_path / "away")
    assert "submodule www" in site.deploy(1)
    (tmp_path / "away").rename(theme.bare)
    site.wait_for("theme")


@pytest.mark.soak
@pytest.mark.parametrize("site", ["project"], indirect=True)
def test_later_builds_use_the_login_for_their_base_image(site, tmp_path):
    def commit(version):
        base = f"private/base:{version}"
        push(site.node.host, saved_image(tmp_path, "any", {"Env": ["PATH=/bin", f"BASE={version}"]}), base)
        site.commit(
            version,
            image="based",
            pull_policy="build",
            build={"dockerfile_inline": f"FROM {REGISTRY}/{base}"},
        )

    up = (*COMMANDS["project"], "--every", "0s", "--git", site.repository.url)
    commit("v1")
    site.expect(1, *up)
    site.expect(0, "--config", str(log_in(tmp_path / "ann")), *up)
    commit("v2")
    site.expect(0, "--config", str(log_in(tmp_path / "bob", {REGISTRY: "expired"})), *up)
    site.wait_for("v2")


@pytest.mark.soak
@pytest.mark.parametrize("site", ["project"], indirect=True)
def test_options_are_combined_with_the_stored_ones(site):
    repository, up = site.repository, (*COMMANDS["project"], "--every", "0s", "--git")
    site.commit("${TOKEN:?}-$PASSWORD")
    repository.push("Add", extra__yaml="services: {extra: {image: shoal-lab, scale: 0}}", __gitignore=".env")
    site.expect(
        0, *up, repository.url, "-f", "compose.yaml", "-f", "extra.yaml", "--env=TOKEN=a", "--env=PASSWORD=b"
    )
    repository.git("remote", "add", "origin", repository.url)
    site.cwd = repository.tree
    (site.cwd / ".env").write_text("PASSWORD=rotated")
    output = site.expect(0, *up, f"{repository.url}#:compose.yaml", "--local-files", "--dry-run")
    assert mentions(output, "overrides", "--env PASSWORD")
    assert mentions(output, "extra.yaml", "does not read")


@pytest.mark.soak
@pytest.mark.parametrize("site", ["project"], indirect=True)
def test_new_password_does_not_undo_a_rollback(site):
    site.cwd, up = site.repository.tree, (*COMMANDS["project"], "--every", "0s", "--git", site.repository.url)
    site.repository.push("First", __gitignore=".env", __env="PASSWORD=old")
    site.commit("good-$PASSWORD")
    site.expect(0, *up)
    site.commit("bad-$PASSWORD")
    site.sync(0)
    site.expect(0, "rollback", "-p", "site")
    (site.cwd / ".env").write_text("PASSWORD=new")
    assert mentions(site.expect(1, *up, "--local-files"), "rollback", "--yes")
    site.wait_for("good-old")
    site.expect(0, *up, "--local-files", "--yes")
    site.wait_for("bad-new")
