"""An upgrade prepares every node first, switches one at a time within the quorum, and halts at a failure."""

import pytest
from msgspec.structs import replace

from manager.controlapi.cluster.maintenance import list_managers
from manager.diagnostics.checks.cluster.maintenance import check_maintenance
from manager.dispatcher.nodes import restart_grace_period
from manager.loops.features import plan_feature_level
from manager.maintenance.controller import PASS_INTERVAL, MaintenanceController
from manager.maintenance.reboot import find_reboot_obstacle
from manager.maintenance.rolling import LeaderView, find_node_blocker, store_operation
from manager.maintenance.upgrade import MAX_CONCURRENT_PREPARATIONS, find_upgrade_obstacle, plan_upgrade
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put
from shoal_common.api.commands import CancelMaintenance, CancelUpgrade, RebootNodes, UpgradeCluster
from shoal_common.api.errors import Conflict, FailedPrecondition
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.operations.upgrades import (
    TRIAL_TIMEOUT,
    Installation,
    InstallationState,
    Package,
    UpgradeAction,
)
from shoal_common.api.states import NODE_TOO_OLD_MESSAGE
from testkit.assertions import mentions, raises_code
from testkit.fakes.memory_proposer import MemoryProposer
from tests.unit.manager.maintenance.test_reboot import RebootWorld

PACKAGE = Package(version="1.10.0", build_id="new", feature_level=FEATURE_LEVEL + 1, sha256="0" * 64)
OLD = Installation(version="1.9.0", build_id="old")


class UpgradeWorld(RebootWorld):
    """Nodes obey at once. `failures` has the action at which a node fails."""

    def __init__(self, nodes=4, managers=3):
        super().__init__(nodes, managers)
        self.switched, self.failures, self.orders = [], {}, {}
        for node_id in self.now.nodes:
            self.describe(node_id, installation=OLD)

    def upgrade(self, package=PACKAGE):
        nodes = [node.id for node in self.now.nodes.values() if self.get_state(node.id) != ("new", "settled")]
        self.request(UpgradeCluster, package=package, nodes=tuple(nodes))

    def get_state(self, node_id):
        installation = self.now.nodes[node_id].description.installation
        return installation.build_id, installation.state

    def step(self, *, is_overdue=False):
        voters, operation = list_managers(self.now), self.operation
        view = LeaderView(
            leader_id=self.leader,
            voters=voters,
            replicating=voters - self.lagging,
            has_heartbeat=lambda node_id: node_id not in self.silent,
            is_network_ready=lambda _: True,
        )
        plan = plan_upgrade(self.now, operation, operation.upgrade, view, is_overdue=is_overdue)
        self.do(*store_operation(self.now, plan.operation))
        self.orders = plan.orders
        if plan.transfer_leadership:
            self.leader = min(voters - {self.leader})
        for node_id, order in plan.orders.items() if self.obeys else ():
            self.obey(node_id, order)
        assert sum(self.get_state(node_id)[1] == "trial" for node_id in self.now.nodes) <= 1

    def obey(self, node_id, order):
        new = Installation(version=PACKAGE.version, build_id=PACKAGE.build_id)
        if order.action is UpgradeAction.SWITCH:
            assert node_id != self.leader or len(list_managers(self.now)) == 1
            self.switched.append(node_id)
        if self.failures.get(node_id) is order.action:
            failed = replace(OLD, state=InstallationState.FAILED, attempt=order.attempt, error="broken")
            self.describe(node_id, installation=failed)
        elif order.action is UpgradeAction.PREPARE:
            prepared = replace(OLD, state=InstallationState.PREPARED, attempt=order.attempt)
            self.describe(node_id, installation=prepared)
        elif order.action is UpgradeAction.SWITCH:
            trial = replace(new, state=InstallationState.TRIAL)
            self.describe(node_id, installation=trial, feature_level=PACKAGE.feature_level)
        else:
            self.describe(node_id, installation=new)

    def run_until_switched(self, count):
        for _ in range(40):
            if len(self.switched) < count:
                self.step()
        assert len(self.switched) == count


@pytest.mark.parametrize(
    ("managers", "order"),
    [(3, ["n2", "n3", "n1", "n4"]), (2, ["n2", "n1", "n3", "n4"]), (1, ["n1", "n2", "n3", "n4"])],
)
def test_followers_go_first_then_the_leader_then_the_workers(managers, order):
    world = UpgradeWorld(managers=managers)
    world.upgrade()
    assert world.find("upgrade_in_progress")
    assert (world.run(), world.switched, list(world.operation.done)) == ("completed", order, order)


async def test_the_next_node_is_switched_without_a_pause():
    world, clock, store, orders = UpgradeWorld(), ManualClock(), Store(), []
    world.upgrade()
    world.run_until_switched(1)
    world.step()
    assert (world.operation.upgrade.current, world.get_state("n2")) == ("n2", ("new", "settled"))
    proposer, voters = MemoryProposer(store, clock), list_managers(world.now)
    objects = (world.now.cluster, *world.now.nodes.values())
    await proposer.propose([Put(object=replace(item, version=0)) for item in objects])
    view = LeaderView(
        leader_id="n1", voters=voters, replicating=voters, has_heartbeat=bool, is_network_ready=bool
    )
    controller = MaintenanceController(
        store,
        proposer,
        clock,
        get_view=lambda: view,
        transfer_leadership=None,
        send_order=lambda node_id, order: orders.append((node_id, order.action)),
    )
    async with background(controller.run):
        await clock.advance(PASS_INTERVAL / 2)
        assert orders == [("n3", UpgradeAction.SWITCH)]


def test_a_node_that_cannot_prepare_halts_the_upgrade_before_any_restart():
    world = UpgradeWorld()
    world.failures["n4"] = UpgradeAction.PREPARE
    world.upgrade()
    assert (world.run(), world.switched) == ("halted", [])
    assert mentions(world.find("upgrade_halted").reason, "broken")


def test_preparations_are_limited_and_each_one_restarts_the_timeout():
    world = UpgradeWorld(nodes=MAX_CONCURRENT_PREPARATIONS + 2)
    world.upgrade()
    world.step()
    assert len(world.orders) == MAX_CONCURRENT_PREPARATIONS
    world.obeys = False
    world.step(is_overdue=True)
    assert world.operation.state == "running"
    world.step(is_overdue=True)
    assert world.operation.state == "halted"


def test_a_restored_node_halts_the_upgrade_and_a_new_attempt_continues_it():
    world = UpgradeWorld()
    world.failures["n3"] = UpgradeAction.SWITCH
    world.upgrade()
    assert (world.run(), world.switched, world.operation.node_id) == ("halted", ["n2", "n3"], "n3")
    world.failures.clear()
    world.upgrade()
    assert (world.run(), world.switched) == ("completed", ["n2", "n3", "n3", "n1", "n4"])


def test_the_quorum_is_checked_before_each_order_to_switch():
    world = UpgradeWorld()
    world.upgrade()
    world.step()
    world.step()
    assert world.operation.upgrade.current == "n2"
    world.lagging = {"n3"}
    assert (world.run(), world.switched) == ("running", [])
    assert mentions(world.operation.message, "quorum")
    world.lagging = set()
    assert world.run() == "completed"


@pytest.mark.parametrize("symptom", ["silent", "lagging", "engine"])
def test_an_unhealthy_daemon_is_not_confirmed(symptom):
    world = UpgradeWorld()
    world.upgrade()
    world.run_until_switched(1)
    if symptom == "engine":
        world.describe("n2", engine_unavailable=True)
    else:
        setattr(world, symptom, {"n2"})
    world.run()
    world.step(is_overdue=True)
    assert (world.operation.state, world.get_state("n2")) == ("halted", ("new", "trial"))


def test_tasks_stay_on_a_node_for_longer_than_its_restore_takes():
    world = UpgradeWorld()
    world.upgrade()
    world.run_until_switched(1)
    periods = [restart_grace_period(world.now, node, announced_downtime_ms=60_000) for node in ("n2", "n3")]
    assert periods[0] > 2 * TRIAL_TIMEOUT > periods[1]


def test_the_feature_level_rises_only_when_no_manager_can_be_restored():
    world = UpgradeWorld()

    def plan():
        return plan_feature_level(world.now, lambda node_id: world.now.nodes[node_id].description)

    world.upgrade()
    world.run_until_switched(3)
    assert not plan()
    world.step()
    assert plan()[0].object.feature_level == PACKAGE.feature_level


def test_cancel_finishes_the_current_node_and_starts_no_other():
    world = UpgradeWorld()
    world.upgrade()
    world.run_until_switched(1)
    world.request(CancelUpgrade)
    assert (world.run(), world.switched, world.get_state("n2")) == ("canceled", ["n2"], ("new", "settled"))


def test_a_new_upgrade_confirms_a_node_that_an_earlier_one_left_on_trial():
    world = UpgradeWorld()
    world.upgrade()
    world.run_until_switched(1)
    world.silent = {"n2"}
    world.step(is_overdue=True)
    world.request(CancelUpgrade)
    world.silent = set()
    world.upgrade()
    assert (world.run(), world.switched) == ("completed", ["n2", "n3", "n1", "n4"])


def test_a_manager_that_will_be_restored_does_not_count_toward_the_quorum():
    world = UpgradeWorld()
    world.describe("n2", installation=replace(OLD, state=InstallationState.TRIAL))
    world.request(RebootNodes, nodes=("n3",))
    voters = list_managers(world.now)
    view = LeaderView(
        leader_id="n1",
        voters=voters,
        replicating=voters,
        has_heartbeat=lambda _: True,
        is_network_ready=lambda _: True,
    )
    assert mentions(find_node_blocker(world.now, world.operation, world.now.nodes["n3"], view), "quorum")


def test_repeating_the_request_changes_nothing_and_other_operations_are_rejected():
    world = UpgradeWorld()
    world.upgrade()
    world.run_until_switched(1)
    before = world.operation
    world.upgrade()
    assert world.operation == before
    with raises_code(Conflict, "maintenance_in_progress"):
        world.upgrade(replace(PACKAGE, build_id="other"))
    with raises_code(Conflict, "maintenance_in_progress"):
        world.request(RebootNodes, nodes=("n4",))
    with raises_code(Conflict, "no_maintenance"):
        world.request(CancelMaintenance)


def test_the_preflight_names_every_node_that_cannot_be_upgraded():
    world = UpgradeWorld(nodes=5)
    refused = world.now.nodes["n4"]
    status = replace(refused.status, message=NODE_TOO_OLD_MESSAGE)
    world.do(Put(object=replace(refused, status=status), base=refused.version))
    world.describe("n5", installation=replace(OLD, unsupported="use apt"))
    cluster = world.now.cluster
    locked = replace(cluster.spec.encryption_config, auto_lock_managers=True)
    spec = replace(cluster.spec, encryption_config=locked)
    world.do(Put(object=replace(cluster, spec=spec), base=cluster.version))
    with pytest.raises(FailedPrecondition) as error:
        world.upgrade()
    assert (error.value.code, len(error.value.details["nodes"])) == ("upgrade_unsupported", 5)
    assert world.operation is None


@pytest.mark.parametrize("older", [{"version": "1.8.9"}, {"feature_level": FEATURE_LEVEL - 1}])
def test_a_downgrade_is_rejected(older):
    with raises_code(FailedPrecondition, "downgrade_unsupported"):
        UpgradeWorld().upgrade(replace(PACKAGE, **older))


def test_a_node_that_could_not_start_again_is_reported_and_not_restarted():
    world = UpgradeWorld()
    world.describe(world.leader, installation=replace(OLD, is_broken=True, needs_restart=True))
    for find_obstacle in (find_reboot_obstacle, find_upgrade_obstacle):
        assert mentions(find_obstacle(world.now, world.now.nodes[world.leader]), "shoal node add")
    assert [problem.code for problem in check_maintenance(world.now)] == ["installation_broken"]
