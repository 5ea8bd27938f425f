"""Waiting for a deployment follows rollbacks, outlasts outages, and never affects the deployment."""

import io

import pytest

from shoal.cli.services import deployment_progress
from shoal.cli.services.convergence import wait_for_convergence
from shoal.cli.session import Session
from shoal.client.errors import ApiError, CliError, ConvergenceError, DaemonUnavailable, Interrupted
from shoal.client.waiting import OUTAGE_TIMEOUT, WaitLimit
from shoal.deploy.progress import Progress, Target, Tracker, WaitOptions
from shoal.deploy.wait import ServicesFailed, wait_for_deployment, wait_for_services
from shoal_common.api.stacks.deployments import VISIT_FAILED
from testkit.assertions import mentions


def status(state, revision=2, **fields):
    defaults = {"Message": "", "RolledBackBy": 0, "RolledBackTo": 0, "RollbackCause": None}
    return {
        "Stack": "shop",
        "Revision": revision,
        "State": state,
        "Services": [],
        "PendingRestarts": [],
        **defaults,
        **fields,
    }


class Script:
    """A client that gives the responses in order and then repeats the last, and a clock."""

    def __init__(self, *responses):
        self._responses, self.paths, self.now = list(responses), [], 0.0
        self.session = Session(
            host="unix:///none", tls=None, env={}, config_dir="", out=io.StringIO(), err=io.StringIO()
        )
        self.session._client = self

    def get(self, path, query=None):
        self.paths.append(path.rpartition("/")[2])
        response = self._responses.pop(0) if len(self._responses) > 1 else self._responses[0]
        if isinstance(response, BaseException):
            raise response
        return response

    def sleep(self, seconds):
        self.now += seconds

    def wait(self, revision=2, **options):
        return wait_for_deployment(
            self.session, "shop", revision, clock=lambda: self.now, sleep=self.sleep, **options
        )


def test_survives_a_daemon_restart_and_an_election():
    outage = [DaemonUnavailable("unix:///none")] * 50 + [ApiError(503, "no leader", "no_leader")] * 50
    script = Script(*outage, status("running"), *outage, status("successful"))
    assert script.wait()["State"] == "successful"
    assert script.now > OUTAGE_TIMEOUT


def test_gives_up_on_a_lasting_outage():
    with pytest.raises(CliError, match="shoal stack status --wait shop") as caught:
        Script(status("running"), DaemonUnavailable("unix:///none")).wait()
    assert caught.value.code == 2


@pytest.mark.parametrize(
    "error", [ApiError(503, "not a manager", "not_a_manager"), ApiError(500, "internal")]
)
def test_daemon_that_cannot_serve_the_first_request_is_not_retried(error):
    script = Script(error)
    with pytest.raises(ApiError):
        script.wait(revision=0)
    assert script.now == 0


def test_reports_a_stack_that_was_removed():
    with pytest.raises(CliError, match="removed"):
        Script(status("running"), ApiError(404, "nothing found", "not_found", {"kind": "stack"})).wait()


def test_awaits_an_automatic_rollback_before_it_fails():
    rollback = {"RolledBackTo": 1, "RollbackCause": {"Revision": 2, "Message": "crash loop"}}
    script = Script(
        status("failed", RolledBackBy=3),
        status("running", 3, **rollback),
        status("successful", 3, **rollback),
    )
    with pytest.raises(ConvergenceError) as caught:
        script.wait()
    assert mentions(caught.value.message, "crash loop", "succeeded")
    assert script.paths == ["2", "3", "3"]


def test_failed_job_fails_a_stack_but_not_its_rollback():
    job = {"Name": "seed", "State": "failed", "Code": "task_failed", "IsChanged": False, "Message": ""}
    assert Script(status("successful", Services=[job], RolledBackTo=1)).wait()
    with pytest.raises(ConvergenceError, match="seed"):
        Script(status("successful", Services=[job])).wait()


def test_superseded_revision_did_not_succeed():
    with pytest.raises(ConvergenceError, match="superseded"):
        Script(status("superseded")).wait()


def test_returns_at_canaries_only_on_request():
    canary = {"Name": "shop_web", "State": "awaiting_promotion", "IsChanged": True, "Message": ""}
    script = Script(status("running", Services=[canary]))
    assert script.wait(until_promotion=True)["State"] == "running"
    script.session.wait_limit = WaitLimit(5)
    with pytest.raises(ConvergenceError, match="shop_web"):
        script.wait()


def test_interrupt_only_stops_watching():
    script = Script(KeyboardInterrupt())
    with pytest.raises(Interrupted, match="shoal stack status --wait shop"):
        deployment_progress.watch_deployment(script.session, "shop")


# -- services ------------------------------------------------------------------------------------------------
def rows(*states, **fields):
    row = {"Desired": 1, "MonitorPeriod": 5, "ProgressTimeout": 600, **fields}
    return {
        "Index": 7,
        "Services": [
            {"ID": f"s{n}", "Name": f"s{n}", "State": state, **row} for n, state in enumerate(states)
        ],
    }


def wait_for(script, count=1, **options):
    targets = {f"s{n}": Target(f"s{n}") for n in range(count)}
    wait_for_services(
        script.session,
        targets,
        WaitOptions(**options),
        lambda _: None,
        clock=lambda: script.now,
        sleep=script.sleep,
    )
    return script.now


def test_interrupted_wait_for_a_service_says_how_to_follow_it():
    with pytest.raises(Interrupted, match=r"continuing in background.\nUse `shoal service ps s0`"):
        wait_for(Script(KeyboardInterrupt()))


def test_failing_route_of_an_unselected_service_still_fails_its_revision():
    site = {"Name": "shop_site", "IsChanged": True, "State": "degraded"}
    fields = {"Services": [site], "RollbackOnFailure": False, "Code": VISIT_FAILED, "Message": "status 500"}
    healthy = rows("healthy", Uptime=60)
    script = Script(status("running", **fields), healthy, status("failed", **fields), healthy)
    with pytest.raises(ConvergenceError, match="status 500"):
        wait_for(script, stack="shop", revision=2, is_project=True)


def test_monitor_periods_of_services_overlap():
    assert wait_for(Script(rows(*["healthy"] * 10)), 10) == pytest.approx(5)


@pytest.mark.parametrize(
    ("responses", "seconds"),
    [
        ([rows("healthy", Uptime=60)], 0),
        ([rows("healthy", Uptime=0.2)], 0.3),
        ([rows("healthy", Uptime=2, MinUptime=10)], 8),
        ([rows("progressing"), rows("healthy", Uptime=60)], 0.5),  # a skewed clock
    ],
)
def test_project_waits_for_the_rest_of_the_stability_period(responses, seconds):
    assert wait_for(Script(*responses), is_project=True) == pytest.approx(seconds)


def test_service_that_was_done_can_fail_while_another_starts():
    script = Script(rows("healthy", "progressing", Uptime=60), rows("failed", "progressing"))
    with pytest.raises(ServicesFailed) as caught:
        wait_for(script, 2)
    assert ([*caught.value.services], len(script.paths)) == (["s0"], 2)


@pytest.mark.parametrize(("is_project", "seconds"), [(True, 15), (False, 600)])
def test_wait_for_an_unschedulable_service_ends(is_project, seconds):
    script = Script(rows("progressing", Code="no_eligible_node"))
    with pytest.raises(ServicesFailed):
        wait_for(script, is_project=is_project)
    assert script.now == pytest.approx(seconds, abs=1)


def test_progress_and_suspension_extend_the_wait():
    steps = [rows("progressing", Steps=n // 10, ProgressTimeout=3) for n in range(100)]
    suspended = [rows("waiting", ProgressTimeout=0)] * 100
    assert wait_for(Script(*steps, *suspended, steps[-1], rows("healthy"))) > 40


def test_sidecar_is_not_judged_before_its_main_service():
    replacing = rows("progressing", "failed")
    replacing["Services"][1]["MainService"] = "s0"
    assert wait_for(Script(replacing, rows("healthy", "healthy")), 2) > 5


def test_wait_for_services_survives_only_a_brief_outage():
    outage = DaemonUnavailable("unix:///none")
    assert wait_for(Script(outage, ApiError(503, "no leader"), rows("healthy"))) > 5
    with pytest.raises(CliError, match="shoal service ps s0"):
        wait_for(Script(outage))


def test_removed_service_fails_the_command():
    with pytest.raises(CliError, match="removed") as caught:
        wait_for_convergence(Script(rows("failed", Code="service_removed")).session, Target("s0"))
    assert caught.value.code == 1


def test_timeout_names_what_is_missing():
    tasks = [{"Name": "web.1", "Reasons": ["no suitable node"]}]
    explanation = {"RunningTasks": 0, "DesiredTasks": 1, "Reasons": [], "Tasks": tasks}
    for response, text in (
        (explanation, "web.1: no suitable"),
        (ApiError(404, "page not found"), "0 out of 1"),
    ):
        session = Script(rows("progressing"), response).session
        session.wait_limit = WaitLimit(0)
        with pytest.raises(ConvergenceError, match=text):
            wait_for_convergence(session, Target("s0"))


def test_slow_response_does_not_prove_that_a_service_stayed_healthy():
    tracker, row = Tracker(WaitOptions(is_project=True), 0), Progress(state="healthy", desired=1, uptime=0.1)
    assert not tracker.observe({"web": row}, 1, asked_at=0.9)["web"].is_done
    assert not tracker.observe({"web": row._replace(uptime=0.2)}, 3, asked_at=1.1)["web"].is_done
    assert tracker.observe({"web": row._replace(uptime=0.6)}, 3, asked_at=1.1)["web"].is_done


def test_restart_watches_a_task_that_was_already_running():
    assert wait_for(Script(rows("healthy", Uptime=60)), is_restart=True) == pytest.approx(5)


def test_restart_does_not_wait_for_a_service_without_replicas_or_a_removed_one():
    assert wait_for(Script(rows("healthy", Desired=0)), is_restart=True) == 0
    assert wait_for(Script(rows("failed", Code="service_removed")), is_restart=True) == 0


def test_drain_accepts_replicas_without_a_node_only_while_the_service_serves():
    options = {"is_restart": True, "is_maintenance": True}
    unplaced = {"Code": "no_eligible_node", "Desired": 3}
    assert wait_for(Script(rows("progressing", Healthy=2, Unplaced=1, **unplaced)), **options) == 0
    with pytest.raises(ServicesFailed):
        wait_for(Script(rows("progressing", Unplaced=3, **unplaced)), **options)


@pytest.mark.parametrize(
    ("options", "fails"),
    [(WaitOptions(), True), (WaitOptions(stack="shop"), False), (WaitOptions(is_restart=True), False)],
)
def test_unreachable_service_ends_the_wait_and_fails_a_command_that_has_no_later_verdict(options, fails):
    row, tracker = (
        Progress(state="degraded", code="tasks_unreachable", desired=1, healthy=1),
        Tracker(options, 0),
    )
    (result,) = tracker.observe({"web": row}, 1).values()
    assert (result.is_failed, result.is_done) == (fails, not fails)
