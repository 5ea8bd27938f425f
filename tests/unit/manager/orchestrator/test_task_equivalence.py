"""Task equivalence: which spec changes leave tasks up to date, and which replace them."""

import pytest
from msgspec.structs import replace

from manager.queries.lifecycle.drift import list_equivalent_versions, make_up_to_date_predicate
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    BindOptions,
    DNSConfig,
    DriverConfig,
    Limits,
    Mount,
    NetworkAttachmentConfig,
    Placement,
    PlacementPreference,
    Platform,
    Reservations,
    Resources,
    RestartPolicy,
    ServiceSpec,
    SpreadOver,
    TmpfsOptions,
    UpdateConfig,
    VolumeOptions,
)


def current(world) -> list[bool]:
    return [make_up_to_date_predicate(world.now)(task) for task in world.running()]


def test_a_change_that_restarts_nothing_leaves_the_tasks_up_to_date(world, make_web) -> None:
    world.create(make_web(replicas=2))
    world.settle()
    before = world.running()
    world.update(replace(make_web(replicas=2), labels={"team": "a"}))
    world.update(
        replace(make_web(replicas=2, restart_policy=RestartPolicy(condition="any")), labels={"team": "a"})
    )
    world.settle()
    assert world.now.services["s1"].template_version > before[0].template_version
    assert [task.id for task in world.running()] == [task.id for task in before]
    assert current(world) == [True, True]
    assert set(list_equivalent_versions(world.now, world.now.services["s1"])) == set(
        world.now.template_versions["s1"]
    )
    world.update(make_web("b", replicas=2))
    assert list_equivalent_versions(world.now, world.now.services["s1"]) == (
        world.now.services["s1"].template_version,
    )


def test_image_source_change_replaces_no_task(world, make_web) -> None:
    world.create(make_web())
    world.settle()
    (before,) = world.running()
    world.update(make_web(), extensions=Extensions(image_from="nodes"))
    world.settle()
    assert [task.id for task in world.running()] == [before.id]
    assert current(world) == [True]


def test_adding_empty_fields_replaces_no_task(world, make_web) -> None:
    world.create(make_web())
    world.settle()
    (before,) = world.running()
    spec = make_web(resources=Resources(limits=Limits(), reservations=Reservations()), placement=Placement())
    template = spec.task_template
    container = replace(template.container_spec, dns_config=DNSConfig())
    world.update(replace(spec, task_template=replace(template, container_spec=container)))
    world.settle()
    assert [task.id for task in world.running()] == [before.id]
    assert current(world) == [True]
    world.update(make_web(resources=Resources(limits=Limits(pids=5))))
    assert current(world) == [False]


def test_tasks_of_an_old_template_are_outdated_until_replaced(world, make_web) -> None:
    world.create(make_web())
    world.settle()
    world.update(make_web("b"))
    assert current(world) == [False]
    world.settle()
    assert current(world) == [True]


# -- where tasks may be --------------------------------------------------------------------------------------
ALL_AT_ONCE = UpdateConfig(parallelism=0, monitor=0)


def placed(make_web, *constraints: str, replicas: int = 6, **fields: object) -> ServiceSpec:
    return make_web(
        replicas=replicas, update_config=ALL_AT_ONCE, placement=Placement(constraints=constraints, **fields)
    )


def moved(world, spec: ServiceSpec) -> set[str]:
    """The nodes whose tasks an update to this replaced."""
    before = {task.id: task.node_id for task in world.running()}
    world.update(spec)
    world.settle()
    world.wait(10)
    kept = {task.id for task in world.running()}
    return {node_id for task_id, node_id in before.items() if task_id not in kept}


@pytest.mark.parametrize(
    "placement",
    [
        Placement(constraints=("node.role!=none", "node.role!=none")),
        Placement(
            preferences=(PlacementPreference(spread=SpreadOver(spread_descriptor="node.labels.zone")),)
        ),
        Placement(max_replicas=2),
        Placement(platforms=(Platform(os="linux"),)),
    ],
)
def test_placement_that_every_node_meets_replaces_no_task(world, make_web, placement: Placement) -> None:
    world.create(make_web(replicas=6, update_config=ALL_AT_ONCE))
    world.settle()
    assert moved(world, make_web(replicas=6, update_config=ALL_AT_ONCE, placement=placement)) == set()
    assert current(world) == [True] * 6
    assert moved(world, make_web(replicas=6, update_config=ALL_AT_ONCE)) == set()
    assert world.status() == ("", "")


def test_new_constraint_moves_only_tasks_on_excluded_nodes(world, make_web) -> None:
    world.create(placed(make_web))
    world.settle()
    assert moved(world, placed(make_web, "node.id!=n2")) == {"n2"}
    assert {task.node_id for task in world.running()} == {"n1", "n3"}


def test_new_per_node_limit_moves_only_the_excess_tasks(world, make_web) -> None:
    world.create(placed(make_web, "node.id==n1", replicas=4))
    world.settle()
    before = {task.id for task in world.running()}
    assert moved(world, placed(make_web, replicas=4, max_replicas=2)) == {"n1"}
    assert len(before & {task.id for task in world.running()}) == 2


def test_node_label_changes_are_checked_against_the_current_constraints(world, make_web) -> None:
    for node_id in ("n1", "n2", "n3"):
        world.change_node(node_id, old="yes", new="yes")
    world.create(placed(make_web, "node.labels.old==yes"))
    world.settle()
    assert moved(world, placed(make_web, "node.labels.new==yes")) == set()
    before = {task.id for task in world.running()}
    world.change_node("n1", old="no")
    world.wait(10)
    assert {task.id for task in world.running()} == before, "nobody asks for that any more"
    world.change_node("n1", new="no")
    world.wait(10)
    assert {task.node_id for task in world.running()} == {"n2", "n3"}


def test_reordering_unordered_fields_replaces_no_task(world, make_web) -> None:
    def spec(*order: int) -> ServiceSpec:
        web = make_web(networks=tuple(NetworkAttachmentConfig(target=f"net{number}") for number in order))
        container = replace(
            web.task_template.container_spec,
            env=tuple(f"V{number}=1" for number in order),
            mounts=tuple(Mount(type="volume", target=f"/{number}") for number in order),
            groups=tuple(str(number) for number in order),
            capability_add=tuple(f"CAP_{number}" for number in order),
        )
        return replace(web, task_template=replace(web.task_template, container_spec=container))

    for number in (1, 2):
        world.network(f"net{number}")
    world.create(spec(1, 2))
    world.settle()
    assert len(world.running()) == 1
    assert moved(world, spec(2, 1)) == set()


@pytest.mark.parametrize(
    "spelled",
    [
        Mount(
            type="bind", target="/a", consistency="default", bind_options=BindOptions(propagation="rprivate")
        ),
        Mount(
            type="bind",
            target="/a",
            volume_options=VolumeOptions(driver_config=DriverConfig()),
            tmpfs_options=TmpfsOptions(),
        ),
    ],
)
def test_a_mount_with_its_defaults_spelled_out_is_the_same_mount(world, make_web, spelled: Mount) -> None:
    def spec(mount: Mount) -> ServiceSpec:
        web = make_web()
        container = replace(web.task_template.container_spec, mounts=(mount,))
        return replace(web, task_template=replace(web.task_template, container_spec=container))

    world.create(spec(Mount(type="bind", target="/a")))
    world.settle()
    assert moved(world, spec(spelled)) == set()
    assert len(moved(world, spec(replace(spelled, read_only=True)))) == 1
