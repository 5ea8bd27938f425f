"""The tables in tasks' own namespaces."""

from shoal_common.api.ids import Id
from worker.data_plane.kernel.rulesets import SandboxTables
from worker.data_plane.plan.desired import SandboxRules
from worker.data_plane.plan.tables import Table

NOBODY = 1 << 30


def test_a_task_that_ends_meanwhile_is_no_trouble() -> None:
    task = Id("t1")
    assert (
        SandboxTables().apply(
            {task: SandboxRules(networks=(), table=Table(family="ip", name="any"))},
            {task: (NOBODY, 7)},
            recheck=False,
        )
        == {}
    )
