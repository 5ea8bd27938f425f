"""Deploying again after a manual change, a failure or a rollback, against a real manager."""

import json
from pathlib import Path

import pytest

from shoal.cli import main
from shoal.client.waiting import Waiter
from testkit.assertions import mentions
from tests.unit.shoal.cli import test_repeated_up

swarm = test_repeated_up.swarm
STACK_DEPLOY = "stack deploy --detach=false -c compose.yaml"


@pytest.fixture
def shoal(swarm, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for name in ("PWD", "XDG_CACHE_HOME", "DOCKER_CONFIG"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setenv("SHOAL_HOST", f"unix://{swarm.socket}")

    def run(line, code=0):
        actual = main.run_and_report(line.split())
        output = "".join(capsys.readouterr())
        assert actual == code, output
        return output

    return run


def write_file(image, **fields):
    timing = {"update_config": {"monitor": "300ms"}, "rollback_config": {"monitor": "300ms"}}
    service = {"image": image, "deploy": timing, **fields}
    Path("compose.yaml").write_text(
        "services:\n  web:\n" + "".join(f"    {key}: {json.dumps(value)}\n" for key, value in service.items())
    )


@pytest.mark.slow
def test_up_warns_about_reverting_a_change_that_was_written_to_the_stored_file(shoal):
    write_file("web")
    shoal("up -d -p hand")
    shoal("service update -d --env-add HAND=1 hand_web")
    assert "HAND" in shoal("stack config --deployed hand")
    assert mentions(shoal("up -d -p hand"), "manual changes to web")
    assert "HAND" not in shoal("service inspect --format {{.Spec}} hand_web")


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 2])
def test_up_after_stop_warns_only_if_it_reverts_the_stored_replicas(shoal, count):
    write_file("web")
    shoal(f"up -d -p count{count}")
    shoal(f"service update -d --replicas 2 count{count}_web")
    shoal(f"project -p count{count} stop")
    write_file("web", scale=count)
    assert ("manual changes" in shoal(f"up -d -p count{count}")) == (count == 1)


@pytest.mark.slow
def test_schedule_without_a_job_mode_is_rejected_before_the_build(shoal):
    write_file("localhost/web", build="./missing", **{"x-shoal": {"schedule": "0 3 * * *"}})
    assert mentions(shoal("up -d -p nightly", code=1), "deploy.mode", "replicated-job")


@pytest.mark.slow
def test_up_does_not_warn_for_a_change_that_the_local_file_has(shoal):
    write_file("web")
    shoal("up -d -p kept")
    shoal("service update -d --env-add HAND=1 --replicas 2 kept_web")
    write_file("web:2", environment={"HAND": "1", "OTHER": "1"}, scale=2)
    assert "manual changes" not in shoal("up -d -p kept")


@pytest.mark.slow
@pytest.mark.parametrize(("stack", "deploy"), [("auto", "up -d -p"), ("auto-stack", STACK_DEPLOY)])
def test_unchanged_deploy_clears_an_automatic_rollback(shoal, stack, deploy):
    write_file("web")
    shoal(f"{deploy} {stack}")
    write_file("broken")
    shoal(f"{deploy} {stack} --rollback-on-failure", 2)
    shoal(f"stack status --wait {stack}", 2)
    write_file("web")
    for _ in range(2):
        shoal(f"{deploy} {stack}")
        shoal(f"stack status --wait {stack}")
        assert shoal(f"stack history -q {stack}").split() == ["4", "3", "2", "1"]


def test_unchanged_deploy_of_a_broken_file_fails_again(shoal):
    write_file("broken", deploy={"restart_policy": {"condition": "none"}})
    for revision in (1, 2):
        shoal("stack deploy -c compose.yaml again")
        assert f"revision {revision} of stack again failed" in shoal("stack status --wait again", 2)


@pytest.mark.slow
def test_unchanged_deploy_succeeds_after_a_manual_rollback(shoal, monkeypatch):
    for image in ("web:1", "web:2"):
        write_file(image)
        shoal(f"{STACK_DEPLOY} manual")
    shoal("stack rollback manual")
    write_file("web:1")
    assert "rolling back" not in shoal(f"{STACK_DEPLOY} manual")

    def interrupt(*_, **__):
        raise KeyboardInterrupt

    monkeypatch.setattr(Waiter, "poll", interrupt)
    assert "`shoal stack status --wait manual`" in shoal(f"{STACK_DEPLOY} manual", 130)


@pytest.mark.parametrize(("stack", "deploy"), [("sealed", "up -d -p"), ("sealed-stack", STACK_DEPLOY)])
def test_secrets_from_variables_and_encrypted_env_files(shoal, monkeypatch, stack, deploy):
    write_file("web", env_file="app.env", secrets=["key"])
    with Path("compose.yaml").open("a") as file:
        file.write("secrets: {key: {environment: VALUE}}\n")
    Path("app.env").write_bytes(b"\0GITCRYPT\0\x93")
    assert mentions(shoal(f"{deploy} {stack}", 1), "app.env", "git-crypt")
    Path("app.env").write_text("A=ENC[AES256_GCM,data:p673w==,iv:YY=,tag:UQ=,type:str]\nsops_version=3.9\n")
    assert "VALUE is not set" in shoal(f"{deploy} {stack}", 1)
    monkeypatch.setenv("VALUE", "hunter2")
    assert mentions(shoal(f"{deploy} {stack}"), "web", "encrypted with sops")
    assert f"{stack}_key" in shoal("secret ls")
    assert "hunter2" not in shoal(f"stack config --deployed {stack}")
