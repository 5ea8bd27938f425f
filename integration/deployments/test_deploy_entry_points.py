"""The CLI and the console's API deploy through the managers' plan and apply routes."""

import base64
import subprocess
import sys
from pathlib import Path

import pytest

from shoal.client.context import ClientContext
from shoal.console.stacks import StackOperations
from testkit.api_client import get
from testkit.assertions import mentions
from testkit.cluster_rig import REPOSITORY
from testkit.forked_cli import shoal
from testkit.netlab import terminate_process

STACK = "services: {%s: {image: 'nginx:%s', configs: [motd]}}\nconfigs: {motd: {file: ./motd}}\n"


@pytest.fixture(scope="module")
def host():
    command = (sys.executable, "-m", "testkit.fakes.fake_swarm", "0", "m1")
    process = subprocess.Popen(
        command, cwd=REPOSITORY, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    )
    try:
        yield process.stdout.readline().split()[-1]
    finally:
        terminate_process(process)
        process.stdout.close()


@pytest.fixture
def console(host, tmp_path):
    return StackOperations(ClientContext(host=host, tls=None, env={}, config_dir=tmp_path))


def payload(stack, service, tag, **fields):
    files = {"motd": base64.b64encode(b"hello").decode()}
    return {"stack": stack, "text": STACK % (service, tag), "files": files, **fields}


def test_stack_deploy_prints_dockers_lines_and_records_one_revision_per_change(host, tmp_path):
    (tmp_path / "motd").write_text("hello")
    socket = Path(host.removeprefix("unix://"))

    def deploy(service, *flags):
        (tmp_path / "stack.yml").write_text(STACK % (service, 1))
        done = shoal("-H", host, "stack", "deploy", "-c", str(tmp_path / "stack.yml"), *flags, "lines")
        assert done.returncode == 0, done.stderr
        return done.stdout.decode().splitlines()

    assert deploy("web") == [
        "Creating network lines_default",
        "Creating config lines_motd",
        "Creating service lines_web",
    ]
    assert deploy("web") == [f"Updating service lines_web (id: {get(socket, '/services/lines_web')['ID']})"]
    assert deploy("api") == ["Creating service lines_api"]
    assert deploy("api", "--prune")[0] == "Removing service lines_web"
    assert [row["Source"] for row in get(socket, "/shoal/stacks/lines/deployments")] == ["cli"] * 3


def test_console_rejects_a_plan_that_another_deploy_has_outdated(console):
    assert console.deploy(payload("stale", "web", 1))["revision"] == 1
    preview = console.plan(payload("stale", "web", 2))
    assert console.deploy(payload("stale", "web", 3))["revision"] == 2
    outdated = payload("stale", "web", 2, precondition=preview["precondition"])
    assert console.deploy(outdated)["refusal"]["code"] == "plan_stale"
    outdated["precondition"] = console.plan(outdated)["precondition"]
    assert console.deploy(outdated)["revision"] == 3


def test_console_requires_confirmation_to_prune_every_service(console):
    console.deploy(payload("pruned", "web", 1))
    renamed = payload("pruned", "api", 1, prune=True)
    (confirmation,) = console.plan(renamed)["confirmations"]
    assert (confirmation["code"], confirmation["isRequired"]) == ("prune_all", True)
    assert mentions(console.deploy(renamed)["refusal"]["text"], "pruned_web")
    assert console.deploy({**renamed, "confirmations": ["prune_all"]})["revision"] == 2
