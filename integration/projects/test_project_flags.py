"""The flags of `project run`, `exec`, `cp`, `build`, `pull` and `push` mean what they mean in Compose."""

import io
import json
import tarfile

import pytest

from testkit.commands import CommandFailed, output
from testkit.engine_choice import skip_without_dockerd
from testkit.forked_cli import shoal
from testkit.images import saved_image
from testkit.registry import push, serve_registry
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
SERVICE = {"image": "shoal-lab", "command": "sleep 999", "stop_grace_period": "0s"}
ON_MANAGER = {"deploy": {"placement": {"constraints": ["node.hostname == m1"]}}}


@pytest.fixture
def define(tmp_path):
    def write(**services):
        services = {name: {**SERVICE, **keys} for name, keys in services.items()}
        (tmp_path / "compose.yaml").write_text(json.dumps({"name": "pflags", "services": services}))

    return write


@pytest.fixture
def project(manager, tmp_path):
    def run(*words, stdin=b""):
        return output(shoal("-H", manager.url, "project", *words, cwd=tmp_path, stdin=stdin))

    yield run
    run("down")


def fetch(host, address):
    return host.run("sh", "-c", f"curl -s --noproxy '*' -m 3 http://{address}/hostname || true")


def test_run_takes_variables_and_volumes(manager, project, define, tmp_path):
    define(tool={"network_mode": "none"})
    (tmp_path / ".env").write_text("TOKEN=abc\n")
    (tmp_path / "extra.env").write_text('export A="x {{y}}"\nTOKEN=other\n')
    project(
        *(
            "run",
            "-e",
            "TOKEN",
            "--env-from-file",
            "extra.env",
            "-v",
            "./out:/out",
            "--volume",
            "pflags-own:/own",
        ),
        *("--entrypoint", "sh -c 'echo $TOKEN $A | tee /out/result /own/result'", "tool"),
    )
    assert (tmp_path / "out/result").read_text() == "abc x {{y}}\n"
    project("-p", "pflags", "down", "-v", "--yes")
    assert "abc x" in project("run", "-v", "pflags-own:/own:ro", "tool", "cat", "/own/result")
    manager.remove_volumes("pflags-own", node="m1")


def test_named_run_is_published_on_its_address_and_can_be_entered(manager, project, define, tmp_path):
    define(web={"command": "httpd -f -h /etc", **ON_MANAGER})
    project("run", "-d", "--name", "pflags-debug", "--publish", "127.0.0.1:18457:80", "web")
    assert wait_until(lambda: fetch(manager.host, "127.0.0.1:18457"), what="the port answers")
    assert not fetch(manager.host, f"{manager.address}:18457")
    listed = manager.shoal(
        "ps", "--filter", "label=com.docker.compose.project=pflags", "--format", "{{.Names}}"
    )
    assert "pflags-debug" in listed
    with pytest.raises(CommandFailed, match="already in use"):
        project("run", "--name", "pflags-debug", "web")
    (tmp_path / ".env").write_text("TOKEN=abc\n")
    project("cp", "--all", ".env", "web:/copy")
    assert project("exec", "-e", "TOKEN", "web", "sh", "-c", "echo $TOKEN; cat /copy").split() == [
        "abc",
        "TOKEN=abc",
    ]


def test_cp_reaches_all_replicas_and_a_dynamic_port_keeps_its_address(manager, project, define, tmp_path):
    define(web={"command": "httpd -f -h /etc", "scale": 2, "ports": ["127.0.0.1::80"]})
    project("up", "-d")
    address, _, port = project("port", "web", "80").strip().partition(":")
    assert address == "127.0.0.1"
    wait_until(lambda: fetch(manager.host, f"127.0.0.1:{port}"), what="the port answers")
    assert not fetch(manager.host, f"{manager.address}:{port}")

    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.add(tmp_path / "compose.yaml", "cp-piped")
    project("cp", "-", "web:/", stdin=archive.getvalue())
    project("cp", "compose.yaml", "web:/cp-all")
    project("cp", "--index", "2", "compose.yaml", "web:/cp-one")
    listed = [project("exec", "--index", index, "web", "sh", "-c", "echo /cp-*").strip() for index in "12"]
    assert listed == ["/cp-all /cp-piped", "/cp-all /cp-one /cp-piped"]


def test_up_deploys_the_build_with_arguments(project, define, tmp_path):
    skip_without_dockerd()
    image = {"image": "localhost/pflags", "network_mode": "none", **ON_MANAGER}
    define(web={**image, "build": "."}, worker={**image, "profiles": ["all"]})
    (tmp_path / "Dockerfile").write_text("FROM shoal-lab\nARG REL=dev\nENV REL=$REL\n")
    (tmp_path / ".env").write_text("REL=4.2\n")
    project("--profile", "all", "pull", "--ignore-buildable")
    project("build", "--build-arg", "REL")
    for flags, release in (((), "4.2"), ((), "4.2"), (("--build",), "dev")):
        project("up", "-d", *flags)
        assert project("exec", "web", "sh", "-c", "echo $REL").strip() == release


def test_run_uses_a_newer_image_only_after_a_pull(manager, project, define, tmp_path):
    def release(number):
        push(manager.host, saved_image(tmp_path, "any", {"Env": ["PATH=/bin", f"REL={number}"]}), "pflags:1")

    def read(*command):
        return project(*command, "web", "sh", "-c", "echo $REL").split()[-1]

    with serve_registry([manager.host], tmp_path / "registry") as registry:
        define(web={"image": f"{registry}/pflags:1", "network_mode": "none", **ON_MANAGER})
        release(1)
        project("up", "-d")
        release(2)
        assert read("run", "-q", "--pull", "never") == "1"
        assert read("run", "-q", "--pull", "always") == "2"
        release(3)
        project("pull")
        assert (read("run", "-q"), read("exec")) == ("3", "1")


@pytest.mark.parametrize("node", ["m1", pytest.param("w1", marks=pytest.mark.soak)])
def test_results_of_a_named_run_can_be_copied(manager, project, define, tmp_path, node):
    define(
        tests={"network_mode": "none", "deploy": {"placement": {"constraints": [f"node.hostname == {node}"]}}}
    )
    skip_without_dockerd()
    for text in "12":
        project("run", "--name", "pflags-tests", "tests", "sh", "-c", f"echo {text} > /report")
        manager.docker("cp", "pflags-tests:/report", str(tmp_path))
        assert (tmp_path / "report").read_text().strip() == text


def test_pull_never_rejects_a_missing_image(project, define):
    define(web={"image": "localhost/pflags-absent"})
    with pytest.raises(CommandFailed, match="no node has image"):
        project("up", "-d", "--pull", "never")


def test_commands_report_the_state_of_the_container(manager, project, define):
    skip_without_dockerd()
    web = {"command": "httpd -f -h /etc", "ports": [{"target": 80, "mode": "host"}], **ON_MANAGER}
    define(web=web, other={"command": "sleep 1000"})
    project("up", "-d")
    port = project("port", "web", "80").strip().partition(":")[2]
    wait_until(lambda: fetch(manager.host, f"127.0.0.1:{port}"), what="the port answers")
    project("pause", "web")
    project("stop", "other")
    with pytest.raises(CommandFailed, match="paused"):
        project("start")
    assert manager.tasks("pflags_other")
    project("unpause", "web")
    project("stop")
    assert "shoal-lab" in project("images")
    assert manager.get("/containers/pflags-web-1/json")["State"]["Status"] == "exited"
    with pytest.raises(CommandFailed, match="No such container"):
        manager.docker("start", "pflags-web-1")


def test_up_follows_a_local_tag(manager, project, define, archive):
    skip_without_dockerd()
    placement = {"placement": {"constraints": ["node.hostname == w1"]}}
    define(web={"image": "localhost/pflags-local", "network_mode": "none", "deploy": placement})
    for release in "12":
        manager.import_image("localhost/pflags-local", archive, "ENV PATH=/bin", f"ENV REL={release}")
        project("up", "-d")
        assert project("exec", "web", "sh", "-c", "echo $REL").strip() == release
    container = project("ps", "-q")
    project("up", "-d")
    assert project("ps", "-q") == container


def test_restart_takes_values_only_from_the_deployed_env_file(project, tmp_path):
    api = {**SERVICE, "network_mode": "none", "secrets": ["key", "note"]}
    secrets = {"key": {"environment": "PAYMENT_KEY"}, "note": {"file": "note"}}
    services = {"api": api, "tool": {**api, "depends_on": ["api"], "profiles": ["tools"]}}
    files = {"compose.yaml": json.dumps({"name": "pflags", "services": services, "secrets": secrets})}
    files |= {".env": "PAYMENT_KEY=live", "staging": "PAYMENT_KEY=test", "note": "1"}
    for name, text in files.items():
        (tmp_path / name).write_text(text)

    def read():
        return project("exec", "api", "cat", "/run/secrets/key", "/run/secrets/note").strip()

    project("--env-file", "staging", "up", "-d")
    project("stop")
    project("run", "tool", "true")
    assert read() == "test1"
    (tmp_path / "note").write_text("2")
    project("restart", "api")
    assert read() == "test2"
    (tmp_path / "staging").write_text("PAYMENT_KEY=edited")
    project("--env-file", "staging", "restart", "api")
    assert read() == "edited2"
