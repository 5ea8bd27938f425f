"""A deploy retries only the failures that still matter."""

from types import SimpleNamespace

import pytest

from shoal.deploy.planner.exited_services import find_exited_services, find_failed_updates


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


def test_update_that_a_user_paused_is_not_retried():
    codes = ("paused", "task_failed", "pre_start_failed")
    services = {code: {"UpdateStatus": {"State": "paused", "Code": code}} for code in codes}
    assert find_failed_updates(services, hooks_only=False) == {"task_failed", "pre_start_failed"}
    assert find_failed_updates(services, hooks_only=True) == {"pre_start_failed"}
