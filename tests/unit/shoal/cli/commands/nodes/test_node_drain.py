"""A drain does not look finished while a disruption budget keeps a task running on the node."""

from itertools import count

import pytest

from shoal.cli.commands.nodes import node
from shoal.cli.commands.nodes.node_drain import explain_stranded_tasks, follow_drain, wait_for_evictions
from shoal.cli.services.restarts import Affected
from shoal.client.errors import ApiError, CliError
from shoal.client.flags.parser import TEXT, Flag, parse_args
from shoal.client.waiting import Waiter
from testkit.assertions import mentions
from tests.unit.shoal.cli.commands.volumes.test_volume_move import Here

HELD = [{"Name": "db.1", "Held": True, "Reason": "waiting for db.2"}]
STOPPING = [{"Name": "db.1", "Held": False, "Reason": "stopping"}]
STUCK = [{**STOPPING[0], "Stuck": True}]


def follow(*answers):
    session = Here(*answers)
    wait_for_evictions(session, Waiter(session, sleep=lambda _: None), "n1", clock=count(step=10).__next__)
    return session.said


def test_each_reason_is_printed_once_until_the_task_has_stopped():
    lines = follow(HELD, HELD, STOPPING, [], {"Spec": {"Availability": "drain"}})
    assert lines == ["db.1: waiting for db.2", "db.1: stopping"]


def test_drain_that_is_canceled_while_it_waits_is_an_error():
    with pytest.raises(CliError):
        follow(HELD, [], {"Spec": {"Availability": "active"}})


def test_drain_fails_only_if_the_engine_stays_unresponsive():
    done = ([], {"Spec": {"Availability": "drain"}})
    follow(STUCK, STUCK, STOPPING, STUCK, STUCK, *done)
    with pytest.raises(CliError) as caught:
        follow(STUCK, STUCK, STUCK, *done)
    assert mentions(caught.value.message, "db.1")


@pytest.mark.parametrize("state", ["complete", "failed", "running", "shutdown"])
def test_drain_names_the_job_that_it_interrupted(state):
    job = {"ID": "t1", "Name": "migrate.1", "Job": True, "Reason": "waiting for the job to finish"}
    lines = follow([job], [], {"Spec": {"Availability": "drain"}}, [{"ID": "t1", "Status": {"State": state}}])
    assert mentions(lines[-1], "interrupted", "migrate.1") is (state in ("running", "shutdown"))


def test_daemon_without_budgets_is_not_waited_for():
    assert follow(ApiError(404, "page not found")) == []


@pytest.mark.parametrize("detach", [None, True])
def test_drain_returns_at_once_and_names_the_tasks_that_still_run(detach):
    session = Here(HELD + STOPPING)
    follow_drain(session, "n1", "w1", Affected({}), moves_volumes=False, detach=detach)
    held, stopping, advice, name = session.said
    assert name == "w1"
    assert mentions(held, "db.1", "db.2")
    assert mentions(stopping, "db.1", "stopping")
    assert "--detach=false w1" in advice


def test_drain_without_remaining_tasks_prints_only_the_name():
    session = Here([])
    follow_drain(session, "n1", "w1", Affected({}), moves_volumes=False, detach=None)
    assert session.said == ["w1"]


def drain(preview):
    """Run a plain drain, and return its output."""
    session = Here({"ID": "n1", "Version": {"Index": 1}, "Spec": {"Availability": "active"}}, preview, [])
    session.post = lambda *_, **__: None
    node._update(session, parse_args(["--availability", "drain", "w1"], [Flag("availability", TEXT, "")]))
    return session.said


def test_drain_warns_about_the_tasks_that_stay_down():
    tasks = [{"Name": "db.1", "Outcome": "waits"}, {"Name": "web.1", "Outcome": "moves"}]
    warning, _ = drain({"Tasks": tasks})
    assert mentions(warning, "db.1", "--move-volumes w1")
    assert "web.1" not in warning
    assert drain({"Tasks": tasks[1:]}) == ["w1"]


def test_drain_names_the_opt_out_if_it_would_help():
    task, label = {"Name": "db.1", "Outcome": "waits"}, "io.shoal.sticky=false"
    assert label in drain({"Tasks": [{**task, "Reason": f"label the service {label}"}]})[0]
    assert label not in drain({"Tasks": [{**task, "Reason": "insufficient resources"}]})[0]


def test_drain_proceeds_without_a_preview():
    assert drain(ApiError(404, "page not found")) == ["w1"]


def test_task_that_moves_with_its_volume_is_not_told_to_move_it():
    task = {"Name": "web.1", "Outcome": "waits", "NodeID": "n2", "Reason": "waiting for service db"}
    assert explain_stranded_tasks([task], "w1") == "web.1 will stay down: waiting for service db"
