"""What plans and failed commands say about a release."""

import io

import pytest

from shoal.cli.services import verdict
from shoal.cli.session import Session
from shoal.client import waiting
from shoal.client.errors import ApiError, CliError, ConvergenceError, DaemonUnavailable
from shoal.deploy import wait
from shoal.deploy.field_names import describe_change
from shoal.deploy.planner.exited_services import find_failed_updates
from shoal.deploy.planner.steps import _describe_effects
from shoal_common.api.services.progress import ProgressCode
from shoal_common.api.stacks.deployments import REQUESTS_FAILING, SITE_DOWN, RevisionHealth
from stack_specs.writing.difference import FieldChange


@pytest.mark.parametrize(
    ("path", "shown"),
    [
        ("Shoal.UpdateProgressDeadline", "40s"),
        ("TaskTemplate.ContainerSpec.Healthcheck.Interval", "40s"),
        ("TaskTemplate.ContainerSpec.Labels.Timeout", "40000000000"),
    ],
)
def test_durations_have_units(path, shown):
    assert describe_change(FieldChange(path, "40000000000", "")).endswith(f": {shown} -> (none)")


@pytest.mark.parametrize(
    ("path", "value", "shown"),
    [
        (
            "TaskTemplate.ContainerSpec.Healthcheck.StartPeriod",
            "15000000000",
            "healthcheck.start_period: 15s",
        ),
        ("TaskTemplate.Resources.Limits.MemoryBytes", "209715200", "resources.limits.memory: 200M"),
        ("TaskTemplate.Resources.Reservations.NanoCPUs", "500000000", "resources.reservations.cpus: 0.5"),
        ("TaskTemplate.RestartPolicy.MaxAttempts", "3", "restart_policy.max_attempts: 3"),
        (
            "TaskTemplate.ContainerSpec.Mounts[/srv/a.Data].ReadOnly",
            "True",
            "volumes[/srv/a.Data].read_only: True",
        ),
        ("TaskTemplate.ContainerSpec.Env.MaxBytes", "1024", "environment.MaxBytes: 1024"),
        ("Labels.org.Example.Team", "a", "labels.org.Example.Team: a"),
        ("UpdateConfig.FailureAction", "rollback", "update_config.failure_action: rollback"),
        ("Shoal.Autoscale.DownAfter", "30000000000", "autoscale.down_after: 30s"),
        ("Shoal.Schedule.Deadline", "30000000000", "schedule.deadline: 30s"),
        ("TaskTemplate.ContainerSpec.Secrets[key].File.Mode", "292", "secrets[key].file.mode: 0444"),
        ("Shoal.ImageFrom", "nodes", "x-shoal.image_from: nodes"),
    ],
)
def test_a_change_has_the_keys_and_units_of_the_file(path, value, shown):
    assert describe_change(FieldChange(path, value, "")) == f"{shown} -> (none)"


@pytest.mark.parametrize(("before", "after", "verb"), [("", "users", "requires"), ("users", "", "keeps")])
def test_plan_tells_an_added_login_from_a_removed_one(before, after, verb):
    (note,) = _describe_effects([FieldChange("Shoal.Web.Auth", before, after)], is_restarted=True)
    assert note.startswith(verb)


LIVE = {"Revision": 2, "State": "successful", "Code": "", "RollbackOnFailure": True, "Services": []}
PENDING = LIVE | {"IsVerdictPending": True}
DOWN = PENDING | {
    "Code": REQUESTS_FAILING,
    "Health": {"Service": "shop_web", "State": RevisionHealth.DOWN, "Message": "21 of 21 requests failed"},
}


@pytest.fixture
def wait_for_verdict(monkeypatch, tmp_path):
    def run(*statuses, timeout):
        remaining = [*statuses]

        def fetch(*_):
            if isinstance(status := remaining.pop(0), Exception):
                raise status
            return status

        for module in (verdict, wait):
            monkeypatch.setattr(module, "fetch_deployment", fetch)
        monkeypatch.setattr(verdict, "_VERDICT_TIMEOUT", timeout)
        monkeypatch.setattr(waiting, "RETRY_INTERVAL", 0)
        session = Session(
            host=f"unix://{tmp_path}/none.sock", tls=None, env={}, config_dir=tmp_path, out=io.StringIO()
        )
        verdict.wait_for_verdict(session, "shop", 2)
        return remaining

    return run


@pytest.mark.parametrize(
    ("first", "code"),
    [(DOWN, REQUESTS_FAILING), (PENDING, ProgressCode.CRASH_LOOP)],
)
def test_failure_during_the_wait_is_reported_with_its_rollback(wait_for_verdict, first, code):
    failed = LIVE | {
        "State": "failed",
        "Code": code,
        "Revision": 2,
        "RolledBackBy": 3,
        "Message": "it failed",
    }
    back = {"Stack": "shop", "State": "successful", "Revision": 3, "RolledBackTo": 1, "RollbackCause": failed}
    with pytest.raises(ConvergenceError, match="to revision 1 succeeded"):
        wait_for_verdict(first, failed, failed, back | {"Message": ""}, timeout=60)


@pytest.mark.parametrize(
    ("last", "reason"),
    [(DOWN, "21 of 21 requests failed"), (DOWN | {"Health": None}, "cannot tell"), (PENDING, "cannot tell")],
    ids=["still down", "suspected", "no reports"],
)
def test_command_fails_without_a_verdict(wait_for_verdict, last, reason):
    with pytest.raises(ConvergenceError, match=rf"{reason}.*may still be rolled back"):
        wait_for_verdict(last, timeout=0)


def test_command_says_why_a_failing_release_is_not_rolled_back(wait_for_verdict):
    excused = DOWN | {"Code": SITE_DOWN, "Message": "shop_web: no rollback, because the database is down"}
    with pytest.raises(ConvergenceError, match="because the database is down"):
        wait_for_verdict(excused, timeout=0)


def test_site_that_recovers_before_the_verdict_does_not_fail_the_command(wait_for_verdict):
    assert wait_for_verdict(DOWN, PENDING, LIVE, timeout=60) == []


def test_task_that_breaks_before_the_first_report_fails_the_command(wait_for_verdict):
    live = LIVE | {"Stack": "shop", "RollbackOnFailure": False, "RolledBackBy": 0, "RollbackCause": None}
    unready = live | {"Services": [{"IsChanged": True, "State": "progressing"}]}
    failed = live | {"State": "failed", "Code": ProgressCode.TASK_UNHEALTHY, "Message": "no longer ready"}
    with pytest.raises(ConvergenceError, match="no longer ready"):
        wait_for_verdict(live | {"IsVerdictPending": True}, unready, failed, failed, timeout=60)


def test_changed_service_that_cannot_be_reached_fails_the_command(wait_for_verdict):
    row = {"Name": "shop_web", "State": "degraded", "Code": ProgressCode.UNREACHABLE, "Message": "blocked"}
    live = LIVE | {"Stack": "shop"}
    wait_for_verdict(live | {"Services": [row | {"IsChanged": False}]}, timeout=60)
    with pytest.raises(ConvergenceError, match="shop_web"):
        wait_for_verdict(live | {"Services": [row | {"IsChanged": True}]}, timeout=60)


def test_only_the_selected_services_count_as_degraded():
    rows = [
        {"Name": "shop_web", "State": "healthy", "Message": "running"},
        {"Name": "shop_worker", "State": "degraded", "Message": "running, but failing repeatedly"},
    ]
    status = {"Stack": "shop", "Services": rows}
    verdict.check_not_degraded(status, ["shop_web"])
    with pytest.raises(ConvergenceError, match="shop_worker"):
        verdict.check_not_degraded(status, ["shop_web", "shop_worker"])


OUTAGES = [DaemonUnavailable("connection refused"), ApiError(503, "no leader")]


@pytest.mark.parametrize("outage", OUTAGES, ids=["restart", "election"])
def test_command_waits_through_an_outage(wait_for_verdict, outage):
    assert wait_for_verdict(outage, PENDING, outage, outage, PENDING, LIVE, timeout=60) == []


@pytest.mark.parametrize("outage", OUTAGES, ids=["restart", "election"])
def test_outage_that_lasts_exits_with_2(wait_for_verdict, monkeypatch, outage):
    monkeypatch.setattr(waiting, "OUTAGE_TIMEOUT", 0)
    with pytest.raises(CliError, match="lost contact") as error:
        wait_for_verdict(PENDING, outage, timeout=60)
    assert error.value.code == 2


@pytest.mark.parametrize("code", [ProgressCode.CRASH_LOOP, ProgressCode.TASK_UNHEALTHY])
def test_held_release_is_retried_even_while_its_task_runs(code):
    services = {"web": {"UpdateStatus": {"State": "paused", "Code": code}}}
    assert find_failed_updates(services, hooks_only=False) == {"web"}
