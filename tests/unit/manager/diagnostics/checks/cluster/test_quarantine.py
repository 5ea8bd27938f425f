"""`status` reports a quarantined log only if it has changes that this cluster lacks."""

import pytest

from manager.diagnostics.checks.cluster.quarantine import check_quarantined_logs
from shoal_common.api.objects import Node, NodeStatus
from shoal_common.api.operations.recoveries import LastChange, QuarantinedLog, Recovery
from shoal_common.api.reports import NodeDescription
from shoal_common.api.states import NodeState
from testkit.assertions import mentions
from testkit.snapshots import new_cluster, snapshot_with


@pytest.mark.parametrize(
    ("cluster_id", "index", "is_reported"), [("c", 41, True), ("c", 40, False), ("x", 41, False)]
)
def test_only_changes_after_the_recovery_are_reported(cluster_id, index, is_reported):
    log = QuarantinedLog(
        name="2027-01-01T10-00-00", cluster_id=cluster_id, last_change=LastChange(index=index)
    )
    snapshot = snapshot_with(
        new_cluster(recoveries=(Recovery(at=1, index=40, node_id="m1"),)),
        Node(
            id="n2",
            status=NodeStatus(state=NodeState.READY),
            description=NodeDescription(hostname="m2", quarantined_logs=(log,)),
        ),
    )
    problems = list(check_quarantined_logs(snapshot))
    assert [problem.code for problem in problems] == ["quarantined_changes"] * is_reported
    assert all(mentions(problem.reason, log.name, "m2") for problem in problems)
