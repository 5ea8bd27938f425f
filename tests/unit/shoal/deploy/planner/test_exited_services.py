"""A deploy retries only the failures that still matter."""

from types import SimpleNamespace

import pytest

from shoal.deploy.planner.exited_services import find_crash_loops, find_exited_services, find_failed_updates


@pytest.mark.parametrize(
    ("availability", "is_current", "expected"),
    [("active", True, {"agent"}), ("drain", True, set()), ("active", False, set())],
)
def test_global_service_restarts_only_for_a_task_that_should_run(availability, is_current, expected):
    services = {"agent": {"ID": "s", "Spec": {"Mode": {"Global": {}}}}}
    task = {
        "ID": "t",
        "ServiceID": "s",
        "NodeID": "n",
        "DesiredState": "shutdown",
        "Status": {"State": "failed"},
    }

    def list_objects(path, filters=()):
        if path == "/nodes":
            return [{"ID": "n", "Status": {"State": "ready"}, "Spec": {"Availability": availability}}]
        return [task] if is_current or "_up-to-date" not in filters else []

    api = SimpleNamespace(list=list_objects)
    assert find_exited_services(api, services, jobs_only=False) == expected
    assert find_exited_services(api, services, jobs_only=True) == set()


@pytest.mark.parametrize("jobs_only", [False, True])
@pytest.mark.parametrize(("details", "expected"), [({}, {"job"}), ({"ResultUnknown": True}, set())])
def test_failed_job_is_retried_unless_it_may_have_finished(details, expected, jobs_only):
    services = {"job": {"ID": "s", "Spec": {"Mode": {"ReplicatedJob": {}}}}}
    task = {"ID": "t", "ServiceID": "s", "DesiredState": "shutdown", "Status": {"State": "failed"}}
    api = SimpleNamespace(list=lambda *_: [{**task, "Shoal": details}])
    assert find_exited_services(api, services, jobs_only=jobs_only) == expected


def test_update_that_a_user_paused_is_not_retried():
    codes = ("paused", "task_failed", "pre_start_failed")
    services = {code: {"UpdateStatus": {"State": "paused", "Code": code}} for code in codes}
    assert find_failed_updates(services, hooks_only=False) == {"task_failed", "pre_start_failed"}
    assert find_failed_updates(services, hooks_only=True) == {"pre_start_failed"}


@pytest.mark.parametrize(
    ("fields", "state", "is_crashing"),
    [
        ({}, "failed", True),
        ({}, "complete", False),
        ({"Endpoint": {"Ports": [{"TargetPort": 80}]}}, "complete", True),
        ({"Shoal": {"HostNames": {"example.org": 80}}}, "complete", True),
    ],
)
def test_clean_exits_are_a_crash_loop_only_for_a_server(fields, state, is_crashing):
    status = {"RunningTasks": 0, "DesiredTasks": 1}
    service = {"ID": "s", "Spec": {"Mode": {"Replicated": {}}}, "ServiceStatus": status, **fields}
    tasks = [
        {"ServiceID": "s", "DesiredState": desired, "Status": {"State": actual}}
        for desired, actual in (("shutdown", state), ("shutdown", state), ("ready", "ready"))
    ]
    assert bool(find_crash_loops(SimpleNamespace(list=lambda *_: tasks), {"app": service})) == is_crashing
