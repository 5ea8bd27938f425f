"""Limits count what may run for long, and never stand in the way of using less."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.store.snapshot import Snapshot
from shoal_common.api.access.teams import Team
from shoal_common.api.changes import Put
from shoal_common.api.commands import CreateService, PauseUpdate, UpdateService
from shoal_common.api.errors import Forbidden
from shoal_common.api.objects import Task
from shoal_common.api.reports import TaskStatus
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import Limits, ReplicatedMode, Reservations, Resources, ServiceMode, ServiceSpec
from shoal_common.api.states import TaskState
from testkit.assertions import raises_code
from testkit.snapshots import apply_changes
from tests.unit.manager.access.teams.test_scope import (
    BANK,
    LIMITED,
    SHOP,
    ask,
    made,
    service,
    sized,
    swarm,
)


def plain(replicas: int, limits: Limits | None = None) -> ServiceSpec:
    resources = Resources(limits=limits) if limits else None
    return replace(
        service("shop_a", resources=resources), mode=ServiceMode(replicated=ReplicatedMode(replicas=replicas))
    )


def updated(snapshot: Snapshot, spec: ServiceSpec, **extensions: object) -> Snapshot:
    wanted = Extensions(**extensions) if extensions else None  # type: ignore[arg-type]
    command = UpdateService(
        request_id="r", id="new", version=snapshot.services["new"].version, spec=spec, extensions=wanted
    )
    return ask(snapshot, "ann", command)


def test_a_service_from_before_the_limits_can_be_stopped_and_made_smaller() -> None:
    snapshot = apply_changes(
        swarm(replace(LIMITED, limit_memory=100 << 20), BANK), *admit(swarm(), made(plain(4))).changes
    )
    for spec in (
        plain(0),
        plain(2),
        replace(plain(4), labels={"a": "b"}),
        plain(4, Limits(memory_bytes=1 << 30)),
        plain(4, Limits(nano_cpus=10**9, memory_bytes=1 << 30)),
    ):
        updated(snapshot, spec)
    changed = plain(4)
    changed = replace(changed, task_template=replace(changed.task_template, force_update=1))
    for spec in (plain(5), changed, plain(5, Limits(nano_cpus=10**9, memory_bytes=8 << 20))):
        with pytest.raises(Forbidden) as caught:
            updated(snapshot, spec)
        assert caught.value.code in ("resource_limits_required", "quota_exceeded")
    ask(swarm(LIMITED, BANK), "ann", made(plain(0)))


def test_old_tasks_count_while_canaries_or_a_pause_keep_them() -> None:
    snapshot = ask(swarm(LIMITED, BANK), "ann", made(sized("shop_a", 4, 0.4)))
    template = snapshot.services["new"].template_version
    running = (
        Task(
            id=f"t{slot}",
            service_id="new",
            template_version=template,
            slot=slot,
            status=TaskStatus(state=TaskState.RUNNING),
        )
        for slot in range(1, 5)
    )
    snapshot = apply_changes(snapshot, *(Put(object=task) for task in running))

    def other(cpu: float) -> ServiceSpec:
        spec = sized("shop_a", 4, cpu)
        return replace(spec, task_template=replace(spec.task_template, force_update=1))

    smaller = updated(snapshot, other(0.1))
    ask(smaller, "ann", more := CreateService(id="b", spec=sized("shop_b", 2, 0.4)))
    paused = ask(smaller, "ann", PauseUpdate(request_id="p", id="new"))
    with raises_code(
        Forbidden, "quota_exceeded", team="shop", resource="cpu", limit=2000000000, requested=2400000000
    ):
        ask(paused, "ann", more)
    with raises_code(
        Forbidden, "quota_exceeded", team="shop", resource="cpu", limit=2000000000, requested=3200000000
    ):
        updated(snapshot, other(0.4), update_canary="100%")
    tried = updated(snapshot, other(0.4), update_canary="1")
    with raises_code(
        Forbidden, "quota_exceeded", team="shop", resource="cpu", limit=2000000000, requested=2400000000
    ):
        ask(tried, "ann", CreateService(id="b", spec=sized("shop_b", 1, 0.4)))
    updated(snapshot, other(0.4))


# -- defaults ------------------------------------------------------------------------------------------------
DEFAULTS = replace(LIMITED, default_limit_cpu=500_000_000, default_limit_memory=256 << 20)
FILLED = Limits(nano_cpus=500_000_000, memory_bytes=256 << 20)


def limits_in(snapshot: Snapshot) -> Limits | None:
    resources = snapshot.services["new"].spec.task_template.resources
    return None if resources is None else resources.limits


def test_services_without_limits_get_those_of_their_team() -> None:
    snapshot = ask(swarm(DEFAULTS, BANK), "ann", made(plain(1)))
    assert limits_in(snapshot) == FILLED
    assert updated(snapshot, plain(1)).services["new"].spec == snapshot.services["new"].spec, "deployed again"
    snapshot = ask(swarm(DEFAULTS, BANK), "ann", made(plain(1, Limits(memory_bytes=8 << 20))))
    assert limits_in(snapshot) == replace(FILLED, memory_bytes=8 << 20)
    snapshot = swarm(replace(BANK, default_limit_cpu=10**9))
    assert limits_in(apply_changes(snapshot, *admit(snapshot, made(plain(1))).changes)) is None, (
        "another team's"
    )


def test_defaults_restart_no_task_by_themselves() -> None:
    without = admit(swarm(), made(plain(2))).changes
    snapshot = apply_changes(swarm(replace(DEFAULTS, limit_cpu=0, limit_memory=0), BANK), *without)
    assert limits_in(updated(snapshot, plain(5))) is None
    changed = replace(plain(2), task_template=replace(plain(2).task_template, force_update=1))
    assert limits_in(updated(snapshot, changed)) == FILLED


def test_a_reservation_above_the_default_is_the_limit() -> None:
    """Engines refuse a container whose limit is below its reservation."""
    reserving = service("shop_a", resources=Resources(reservations=Reservations(memory_bytes=512 << 20)))
    snapshot = ask(swarm(DEFAULTS, BANK), "ann", made(reserving))
    assert limits_in(snapshot) == replace(FILLED, memory_bytes=512 << 20)


def test_the_limits_of_a_second_team_on_the_same_stack_apply_to_the_first():
    second = Team(name="second", stacks=("shop",), limit_cpu=10**9)
    spec = plain(2, Limits(nano_cpus=10**9))
    with raises_code(
        Forbidden, "quota_exceeded", team="second", resource="cpu", limit=1000000000, requested=2000000000
    ):
        ask(swarm(SHOP, second), "ann", made(spec))
    ask(swarm(SHOP, replace(second, stacks=("sh*",))), "ann", made(spec))
