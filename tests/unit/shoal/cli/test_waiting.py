"""Every command that waits takes its exit code from a real manager's assessment, also when it is repeated."""

import json
from itertools import count
from pathlib import Path

import pytest

from shoal.cli.project import failures
from shoal.client.waiting import Waiter
from shoal.deploy.wait import wait_for_outcome
from testkit.api_client import send_request
from testkit.assertions import mentions
from testkit.fakes.log_chunks import build_log_chunk
from tests.unit.shoal.cli import test_redeploy, test_repeated_up

swarm, shoal = test_redeploy.swarm, test_redeploy.shoal
CREATE = "service create --update-monitor 100ms --rollback-monitor 100ms --restart-delay 10ms --name"
DEPLOYS = ("up -d -p", test_redeploy.STACK_DEPLOY)
NAMES = map("app{}".format, count())


@pytest.fixture
def name():
    return next(NAMES)


def write_file(**images):
    def define(image):
        deploy = {
            "update_config": {"monitor": "100ms"},
            "restart_policy": {"condition": "any", "delay": "10ms"},
        }
        options = {"update_progress_deadline": "1s" if image == "unready" else "10m"}
        return {"image": image, "deploy": deploy, "stop_grace_period": "1ms", "x-shoal": options}

    services = {key: define(image) for key, image in images.items()}
    Path("compose.yaml").write_text(json.dumps({"services": services}))


@pytest.mark.slow
@pytest.mark.parametrize(("image", "cause"), [("unready", "readiness"), ("broken", "exit")])
def test_service_commands_fail_until_the_service_works(shoal, name, image, cause):
    deadline = "1s" if image == "unready" else "10m"
    for command in (
        f"{CREATE} {name} --update-progress-deadline {deadline} {image}",
        f"service update {name}",
        f"service scale {name}=2",
    ):
        output = shoal(command, code=2)
        assert cause in output
        assert "converged" not in output
    assert "converged" in shoal(f"service update --update-progress-deadline 10m --image web {name}")


@pytest.mark.slow
@pytest.mark.parametrize("deploy", DEPLOYS)
@pytest.mark.parametrize(("image", "cause"), [("unready", "readiness"), ("broken", "exit")])
def test_repeated_deploy_fails_again(shoal, name, deploy, image, cause):
    write_file(web=image)
    for _ in range(2):
        assert cause in shoal(f"{deploy} {name}", code=2)
        shoal(f"stack status {name}", code=2)
    shoal(f"stack rm {name}")


@pytest.mark.slow
def test_repeated_up_waits_for_the_unfinished_deployment(shoal, name):
    test_redeploy.write_file("unready")
    for _ in range(2):
        assert "timed out" in shoal(f"up -d --wait --wait-timeout 1 -p {name}", code=2)


@pytest.mark.slow
def test_wait_timeout_ends_the_wait_but_not_the_rollout(shoal, name):
    test_redeploy.write_file("unready")
    for command in (
        f"up -d -p {name} --wait-timeout 0.1",
        f"project restart -p {name} --wait-timeout 100ms",
        f"project scale -p {name} --wait-timeout 100ms web=2",
        f"service update --wait-timeout 100ms --force {name}_web",
        f"stack deploy -c compose.yaml --detach=false --wait-timeout 100ms {name}",
        f"stack status --wait --wait-timeout 100ms {name}",
        f"service create --wait-timeout 100ms --name {name} unready",
    ):
        assert "timed out" in shoal(command, code=2)
    assert shoal(f"service ls -q -f name={name}").count("\n") == 2


def test_yes_does_not_change_another_project_of_the_same_name(shoal, name, tmp_path, monkeypatch):
    for parent in ("blog", "wiki"):
        (tmp_path / parent / name).mkdir(parents=True)
        monkeypatch.chdir(tmp_path / parent / name)
        monkeypatch.setenv("PWD", str(Path.cwd()))
        write_file(**{parent: "web"})
        if parent == "blog":
            shoal("up -d")
    for command in ("up -d --yes", "down --volumes --yes", "project stop --yes"):
        assert f"-p {name}" in shoal(command, code=1)
    assert shoal(f"project ps -p {name} --services") == "blog\n"


def test_up_ignores_a_broken_service_that_it_did_not_select(shoal, name):
    write_file(web="web", worker="broken")
    shoal(f"up -d -p {name}", code=2)
    shoal(f"up -d -p {name} web")
    shoal(f"up -d -p {name} worker", code=2)


@pytest.mark.slow
def test_failed_up_names_the_rollback(shoal, name):
    test_redeploy.write_file("web")
    shoal(f"up -d -p {name}")
    test_redeploy.write_file("broken")
    assert f"`shoal rollback -p {name}`" in shoal(f"up -d -p {name}", code=2)
    shoal(f"rollback -p {name}")
    shoal(f"stack status {name}")


def test_rollback_that_changes_nothing_repeats_the_failure(shoal, name):
    write_file(web="unready")
    shoal(f"up -d -p {name}", code=2)
    output = shoal(f"stack rollback --to 1 {name}", code=2)
    assert "already matches" in output
    assert mentions(output, f"revision 1 of stack {name}", "failed")


def test_up_names_the_hook_that_caused_a_rollback(shoal, name):
    deploy = {"update_config": {"failure_action": "rollback"}, "rollback_config": {"monitor": "100ms"}}
    test_redeploy.write_file("web", deploy=deploy)
    shoal(f"up -d -p {name}")
    test_redeploy.write_file("broken", deploy=deploy, pre_start=[{"command": "migrate"}])
    assert mentions(shoal(f"up -d -p {name}", code=2), "pre-start", "non-zero exit")


def write_rolling_back_file(web, other="web"):
    deploy = {
        "update_config": {"failure_action": "rollback", "order": "start-first", "monitor": "100ms"},
        "rollback_config": {"monitor": "100ms"},
    }
    options = {"update_progress_deadline": "1s" if web == "unready" else "10m"}
    services = {"web": {"image": web, "deploy": deploy, "x-shoal": options}, "other": {"image": other}}
    Path("compose.yaml").write_text(json.dumps({"services": services}))


@pytest.mark.slow
@pytest.mark.parametrize("other", ["web", "web:2"])
def test_up_waits_for_the_rollback_at_a_deadline_and_offers_to_undo_only_what_is_left(shoal, name, other):
    write_rolling_back_file("web")
    shoal(f"up -d -p {name}")
    write_rolling_back_file("unready", other)
    output = shoal(f"up -d -p {name}", code=2)
    assert "was rolled back" in output
    assert "last working version" not in output
    assert ("undo the rest" in output) == (other != "web")


@pytest.mark.slow
def test_up_shows_the_logs_if_it_first_sees_the_rollback_of_the_stack(shoal, name, monkeypatch):
    test_redeploy.write_file("web")
    shoal(f"up -d -p {name}")
    test_redeploy.write_file("broken")

    async def logs(self, request):
        snapshot = self.local_snapshot()
        for task_id in request.selector.tasks(snapshot):
            text = f"output of a {snapshot.tasks[task_id].state.api_name} task\n"
            yield build_log_chunk(request, snapshot.tasks[task_id], text.encode(), 1)

    def wait_late(session, targets, options, show):
        wait_for_outcome(session, options)

    monkeypatch.setattr(failures, "wait_for_services", wait_late)
    monkeypatch.setattr(test_repeated_up.Swarm, "logs", logs)
    assert "web-1  | output of a failed task" in shoal(f"up -d --rollback-on-failure -p {name}", code=2)


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", ["up -d -p {}", "project restart -p {}", "service scale {}_web=2", "service rebalance {}_web"]
)
def test_interrupted_wait_exits_with_130_and_says_how_to_follow(shoal, name, monkeypatch, command):
    write_file(web="web")
    shoal(f"up -d -p {name}")
    write_file(web="web:2")

    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(Waiter, "pause", interrupt)
    assert "`shoal " in shoal(command.format(name), code=130).splitlines()[-1]


def test_stack_status_fails_for_a_service_that_broke_after_its_deployment(shoal, name):
    write_file(web="web")
    shoal(f"up -d -p {name}")
    shoal(f"service update --image broken --update-monitor 1h {name}_web", code=2)
    shoal(f"stack status {name}", code=2)


@pytest.mark.slow
def test_only_a_requested_rollback_succeeds(shoal, name):
    shoal(f"{CREATE} {name} --update-failure-action rollback web")
    output = shoal(f"service update --image broken --update-monitor 1h {name}", code=2)
    assert mentions(output, f"service {name} was rolled back", "non-zero exit")
    assert "rollback_completed" in shoal(f"service inspect {name}")
    shoal(f"service update --image web:2 {name}")
    assert "converged" in shoal(f"service rollback {name}")


def test_canaries_end_the_wait_until_they_are_promoted(shoal, name):
    shoal(f"{CREATE} {name} --update-canary 1 web")
    assert "converged" not in shoal(f"service update --image web:2 {name}")
    assert "converged" in shoal(f"service promote {name}")


@pytest.mark.parametrize(("mode", "code"), [("global", 0), ("global-job", 2)])
def test_global_service_without_an_eligible_node_ends_the_wait(shoal, name, mode, code):
    output = shoal(
        f"service create --name {name} --mode {mode} --constraint node.labels.zone==b web", code=code
    )
    assert mentions(output, "no tasks", "node.labels.zone==b")


@pytest.mark.parametrize(("image", "code"), [("oneshot", 0), ("broken", 2)])
def test_scheduled_job_is_only_awaited_by_service_run(shoal, name, image, code):
    flags = "--mode replicated-job --restart-condition none --schedule @yearly"
    assert "next run at" in shoal(f"service create --name {name} {flags} {image}")
    shoal(f"service run {name}", code=code)
    assert "next run at" in shoal(f"service update --env-add A=1 {name}")


@pytest.mark.parametrize("services", ["", "a,,b", "a:", "a:x", ",".join(map(str, range(101)))])
def test_route_rejects_an_invalid_list(swarm, services):
    assert send_request(swarm.socket, "GET", f"/shoal/progress?services={services}").status == 400
