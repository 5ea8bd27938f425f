"""Rejections that preceded a deployment don't fail it while the next attempt is under way."""

from manager.deployments.progress import get_service_progress
from shoal_common.api.services.progress import ProgressState
from shoal_common.api.states import TaskState
from tests.unit.manager.diagnostics.test_explain_service import after, node, service, task


def test_preparing_task_decides_a_later_deployment():
    snapshot = after(node("n1"), service())
    snapshot = task(snapshot, "t1", TaskState.REJECTED, node_id="n1", desired_state=TaskState.SHUTDOWN)
    snapshot = task(snapshot, "t2", TaskState.PREPARING, node_id="n1", slot=1, restarts=4, quick_failures=4)
    states = [get_service_progress(snapshot, "web", "s1", since=at).state for at in (0, snapshot.version)]
    assert states == [ProgressState.FAILED, ProgressState.PROGRESSING]
