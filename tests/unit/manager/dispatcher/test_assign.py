"""Full and incremental assignments contain only a node's own tasks and their dependencies."""

from collections.abc import Mapping
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from manager.dispatcher.assign import (
    DEFAULT_DRAIN_TIMEOUT,
    AssignmentSet,
    build_full_assignments,
    build_incremental_assignments,
)
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.assignment import AssignedTask, Assignments
from shoal_common.api.changes import Change, Put, Remove, TaskChange
from shoal_common.api.cluster_spec import SHARE_IMAGES_LABEL, ClusterSpec
from shoal_common.api.ids import Id
from shoal_common.api.objects import Attachment, Config, Network, Secret, Service, Task
from shoal_common.api.operations.recoveries import Recovery
from shoal_common.api.reports import TaskStatus
from shoal_common.api.secret_references import ConfigReference, SecretReference
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    SECOND,
    ConfigSpec,
    ContainerSpec,
    DriverConfig,
    EndpointSpec,
    NetworkSpec,
    PortConfig,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
)
from shoal_common.api.states import Kind, TaskState
from testkit.snapshots import apply_changes, new_cluster


def reference(config: str, data_version: int = 1) -> ConfigReference:
    return ConfigReference(config_id=config, config_name=config, data_version=data_version)


def spec(
    name: str = "web",
    *,
    secrets: tuple[str, ...] = (),
    configs: tuple[str, ...] = (),
    published: bool = False,
) -> ServiceSpec:
    container = ContainerSpec(
        image="nginx",
        secrets=tuple(SecretReference(secret_id=one, secret_name=one) for one in secrets),
        configs=tuple(reference(one) for one in configs),
    )
    ports = (PortConfig(target_port=80, published_port=80, publish_mode="ingress"),) if published else ()
    return ServiceSpec(
        name=name, task_template=TaskSpec(container_spec=container), endpoint_spec=EndpointSpec(ports=ports)
    )


def task(
    task_id: str,
    *,
    service: str = "s1",
    version: int = 2,
    state: TaskState = TaskState.ASSIGNED,
    node: str = "n1",
) -> Put:
    status = TaskStatus(state=state)
    return Put(
        object=Task(
            id=task_id, service_id=service, template_version=version, slot=1, node_id=node, status=status
        )
    )


BASE = apply_changes(
    EMPTY_SNAPSHOT,
    Put(
        object=Network(
            id="net1",
            spec=NetworkSpec(name="front", options={"com.docker.network.driver.mtu": "1400"}),
            subnet="10.0.1.0/24",
            gateway="10.0.1.1",
            vni=4097,
        )
    ),
    Put(
        object=Secret(
            id="x1", spec=SecretSpec(name="cert", data=b"s3cret", templating=DriverConfig(name="golang"))
        )
    ),
    Put(object=Config(id="c1", spec=ConfigSpec(name="conf", data=b"c0nfig"))),
    Put(object=Secret(id="x2", spec=SecretSpec(name="other", data=b"other"))),
)
WITH = apply_changes(
    BASE, Put(object=Service(id="s1", spec=spec(secrets=("x1",), configs=("c1",)), registry_auth="auth"))
)


def first(snapshot: Snapshot, node_id: str = "n1") -> tuple[AssignmentSet, Assignments]:
    return build_full_assignments(snapshot, node_id, version=snapshot.version)


def next_step(
    snapshot: Snapshot, share: AssignmentSet, *touched: str, node_id: str = "n1"
) -> tuple[AssignmentSet, Assignments | None]:
    return build_incremental_assignments(snapshot, node_id, share, touched, version=snapshot.version)


def ids(message: Assignments | None) -> list[str]:
    assert message is not None
    return [one.id for one in message.tasks]


def test_node_receives_its_tasks_with_their_secrets_configs_and_networks() -> None:
    attached = replace(
        task("t1").object, attachments=(Attachment(network_id="net1", address="10.0.1.5/24", aliases=("w",)),)
    )
    _, message = first(apply_changes(WITH, Put(object=attached), task("t2", node="n2")))
    assert message.complete
    assert ids(message) == ["t1"]
    [told] = message.tasks
    assert (told.name, told.registry_auth, told.drain_timeout) == ("web.1.t1", "auth", DEFAULT_DRAIN_TIMEOUT)
    assert told.attachments[0].aliases == ("w",)
    assert [(one.name, one.data, one.templated) for one in message.secrets] == [("cert", b"s3cret", True)]
    assert [(one.name, one.data, one.templated) for one in message.configs] == [("conf", b"c0nfig", False)]
    assert [(one.network_id, one.gateway, one.mtu) for one in message.networks] == [
        ("net1", "10.0.1.1", 1400)
    ]


def test_assignments_include_the_latest_recovery() -> None:
    """So it keeps the containers of tasks that may be newer than the data that the swarm went on from."""
    recoveries = tuple(Recovery(at=at, index=1, node_id="n1") for at in (5, 9))
    assert (
        first(apply_changes(EMPTY_SNAPSHOT, Put(object=new_cluster(recoveries=recoveries))))[1].recovery == 9
    )
    assert first(EMPTY_SNAPSHOT)[1].recovery == 0


def test_node_receives_no_secret_that_its_tasks_do_not_use() -> None:
    _, message = first(apply_changes(WITH, task("t1", node="n2")))
    assert (message.tasks, message.secrets, message.configs) == ((), (), ())


def test_tasks_are_included_from_assignment_until_orphaned_or_deleted() -> None:
    snapshot = apply_changes(
        WITH,
        task("t1", state=TaskState.PENDING),
        task("t2"),
        task("t3", state=TaskState.FAILED),
        task("t4", state=TaskState.ORPHANED),
    )
    share, message = first(snapshot)
    assert ids(message) == ["t2", "t3"]
    snapshot = apply_changes(
        snapshot,
        TaskChange(id="t1", status=TaskStatus(state=TaskState.ASSIGNED)),
        Remove(kind=Kind.TASK, id="t3"),
    )
    _, update = next_step(snapshot, share, "t1", "t3")
    assert update is not None
    assert (ids(update), update.removed_tasks, update.applies_to) == (["t1"], ("t3",), message.version)


def test_status_change_is_not_sent_back_to_the_node() -> None:
    snapshot = apply_changes(WITH, task("t1"))
    share, _ = first(snapshot)
    snapshot = apply_changes(snapshot, TaskChange(id="t1", status=TaskStatus(state=TaskState.RUNNING)))
    after, update = next_step(snapshot, share, "t1")
    assert update is None
    assert after.version == share.version


def test_assignments_include_the_observed_task_state() -> None:
    """One that lost its journal must not run an ended task a second time."""
    snapshot = apply_changes(WITH, task("t1"), task("t2"))
    share, message = first(snapshot)
    assert [one.state for one in message.tasks] == [TaskState.ASSIGNED, TaskState.ASSIGNED]
    snapshot = apply_changes(
        snapshot,
        TaskChange(id="t1", status=TaskStatus(state=TaskState.RUNNING)),
        TaskChange(id="t2", status=TaskStatus(state=TaskState.FAILED)),
    )
    _, message = first(snapshot)
    assert {one.id: one.state for one in message.tasks} == {"t1": TaskState.RUNNING, "t2": TaskState.FAILED}
    snapshot = apply_changes(snapshot, TaskChange(id="t1", desired_state=TaskState.SHUTDOWN))
    share, update = next_step(snapshot, share, "t1", "t2")
    assert update is not None
    assert [(one.id, one.state) for one in update.tasks] == [("t1", TaskState.RUNNING)], (
        "told along with what is news"
    )


def test_secrets_and_configs_are_removed_when_their_last_task_ends() -> None:
    snapshot = apply_changes(WITH, task("t1"), task("t2"))
    share, _ = first(snapshot)
    snapshot = apply_changes(snapshot, TaskChange(id="t1", status=TaskStatus(state=TaskState.SHUTDOWN)))
    share, update = next_step(snapshot, share, "t1")
    assert update is None
    snapshot = apply_changes(snapshot, TaskChange(id="t2", status=TaskStatus(state=TaskState.FAILED)))
    share, update = next_step(snapshot, share, "t2")
    assert update is not None
    assert (update.removed_secrets, update.removed_configs, update.removed_tasks) == (("x1",), ("c1",), ())
    assert not share.secrets


def test_each_task_receives_the_secret_version_of_its_template() -> None:
    snapshot = apply_changes(WITH, task("t1"))
    share, _ = first(snapshot)
    secret, service = snapshot.secrets["x1"], snapshot.services["s1"]
    container = service.spec.task_template.container_spec
    assert container is not None
    newer = replace(container, secrets=tuple(replace(one, data_version=2) for one in container.secrets))
    snapshot = apply_changes(
        snapshot,
        Put(object=replace(secret, spec=replace(secret.spec, data=b"newer")), base=secret.version),
        Put(
            object=replace(service, spec=replace(service.spec, task_template=TaskSpec(container_spec=newer))),
            base=service.version,
        ),
    )
    snapshot = apply_changes(snapshot, task("t2", version=snapshot.version))
    share, update = next_step(snapshot, share, "t2")
    assert update is not None
    assert [(one.id, one.data) for one in update.secrets] == [("x1.2", b"newer")]
    assert [
        one.spec.container_spec and one.spec.container_spec.secrets[0].secret_id for one in update.tasks
    ] == ["x1.2"]
    snapshot = apply_changes(snapshot, TaskChange(id="t1", status=TaskStatus(state=TaskState.SHUTDOWN)))
    _, update = next_step(snapshot, share, "t1")
    assert update is not None
    assert update.removed_secrets == ("x1",)


@pytest.mark.parametrize("folders", [(), ("/srv/data",)])
def test_hot_reload_sends_the_new_config_with_or_without_sticky_paths(folders: tuple[str, ...]) -> None:
    extensions = Extensions(sticky_paths=folders)
    service = Service(id="s1", spec=spec(configs=("c1",)), extensions=extensions)
    snapshot = apply_changes(BASE, Put(object=service))
    snapshot = apply_changes(snapshot, task("t1", version=snapshot.version))
    share, _ = first(snapshot)

    config, service = snapshot.configs["c1"], snapshot.services["s1"]
    newer = replace(service.spec.task_template.container, configs=(reference("c1", data_version=2),))
    template = replace(service.spec.task_template, container_spec=newer)
    snapshot = apply_changes(
        snapshot,
        Put(object=replace(config, spec=replace(config.spec, data=b"newer")), base=config.version),
        Put(
            object=replace(service, spec=replace(service.spec, task_template=template)), base=service.version
        ),
    )
    known, version = snapshot.tasks["t1"], snapshot.services["s1"].template_version
    with_files = replace(known, template_version=version, files_version=version)
    _, update = next_step(apply_changes(snapshot, Put(object=with_files, base=known.version)), share, "t1")
    assert update is not None
    (sent,) = update.tasks
    assert [file.config_id for file in sent.spec.container.configs] == [file.id for file in update.configs]


def test_secret_label_change_sends_no_update() -> None:
    snapshot = apply_changes(WITH, task("t1"))
    share, _ = first(snapshot)
    secret = snapshot.secrets["x1"]
    snapshot = apply_changes(
        snapshot,
        Put(object=replace(secret, spec=replace(secret.spec, labels={"a": "b"})), base=secret.version),
    )
    assert next_step(snapshot, share)[1] is None


def test_stopping_task_keeps_the_endpoint_version_that_deregistered_it() -> None:
    snapshot = apply_changes(
        BASE, Put(object=Service(id="s1", spec=spec(published=True))), task("t1", version=2)
    )
    share, message = first(snapshot)
    assert message.tasks[0].has_ingress_ports
    assert message.tasks[0].endpoint_version == 0
    snapshot = apply_changes(snapshot, TaskChange(id="t1", desired_state=TaskState.SHUTDOWN))
    share, update = next_step(snapshot, share, "t1")
    assert update is not None
    assert update.tasks[0].endpoint_version == snapshot.version
    snapshot = apply_changes(snapshot, TaskChange(id="t1", desired_state=TaskState.REMOVE))
    _, later = next_step(snapshot, share, "t1")
    assert later is not None
    assert later.tasks[0].endpoint_version == update.tasks[0].endpoint_version


def test_a_task_without_networks_and_ports_waits_for_no_endpoints() -> None:
    snapshot = apply_changes(WITH, task("t1"), TaskChange(id="t1", desired_state=TaskState.SHUTDOWN))
    assert first(snapshot)[1].tasks[0].endpoint_version == 0


def test_stopping_task_gets_the_longer_of_the_old_and_new_grace_periods() -> None:
    """People extend it for a program that does its work right now."""

    def with_grace(seconds: int) -> ServiceSpec:
        container = ContainerSpec(image="nginx", stop_grace_period=seconds * SECOND)
        return ServiceSpec(name="web", task_template=TaskSpec(container_spec=container))

    snapshot = apply_changes(BASE, Put(object=Service(id="s1", spec=with_grace(5))), task("t1", version=2))
    share, _ = first(snapshot)
    for seconds, counts in ((60, 60), (1, 5)):
        update = Put(
            object=replace(snapshot.services["s1"], spec=with_grace(seconds)),
            base=snapshot.services["s1"].version,
        )
        stopping = apply_changes(snapshot, update, TaskChange(id="t1", desired_state=TaskState.SHUTDOWN))
        _, news = next_step(stopping, share, "t1")
        assert news is not None
        assert news.tasks[0].spec.container_spec.grace == counts * SECOND


def test_tasks_of_a_removed_service_keep_its_settings() -> None:
    service = Service(
        id="s1", spec=spec(published=True), registry_auth="auth", extensions=Extensions(drain_timeout=9)
    )
    snapshot = apply_changes(BASE, Put(object=service), task("t1", version=2))
    share, _ = first(snapshot)
    snapshot = apply_changes(
        snapshot, Remove(kind=Kind.SERVICE, id="s1"), TaskChange(id="t1", desired_state=TaskState.REMOVE)
    )
    _, update = next_step(snapshot, share, "t1")
    assert share.tasks["t1"].listen_ports == (80,), "the port behind the published one"
    assert update is not None
    told = update.tasks[0]
    assert (told.service_name, told.registry_auth, told.drain_timeout, told.has_ingress_ports) == (
        "web",
        "auth",
        9,
        True,
    )


@pytest.mark.parametrize(
    ("wished", "shares", "told"),
    [
        ("", "", ""),
        ("", "true", "either"),
        ("registry", "true", ""),
        ("nodes", "", "nodes"),
        ("found", "false", "found"),
    ],
)
def test_image_source_follows_the_service_option_or_cluster_default(
    wished: str, shares: str, told: str
) -> None:
    cluster = new_cluster(spec=ClusterSpec(labels={SHARE_IMAGES_LABEL: shares} if shares else {}))
    service = Service(id="s1", spec=spec(), extensions=Extensions(image_from=wished))
    snapshot = apply_changes(BASE, Put(object=service), task("t1", version=2))
    snapshot = apply_changes(snapshot, Put(object=cluster))
    assert first(snapshot)[1].tasks[0].image_from == told


# -- any history ---------------------------------------------------------------------------------------------
def some_change(rng: Random, snapshot: Snapshot) -> Change:
    task_id = f"t{rng.randrange(5)}"
    present = snapshot.tasks.get(task_id)
    if present is None:
        service = snapshot.services[rng.choice(sorted(snapshot.services))]
        return task(
            task_id, service=service.id, version=service.template_version, node=rng.choice(("n1", "n1", "n2"))
        )
    step_to = rng.choice([state for state in TaskState if state >= present.state])
    return rng.choice(
        (
            TaskChange(id=task_id, status=TaskStatus(state=step_to)),
            TaskChange(
                id=task_id,
                desired_state=TaskState.SHUTDOWN
                if present.desired_state < TaskState.SHUTDOWN
                else TaskState.REMOVE,
            ),
            TaskChange(
                id=task_id,
                attachments=(Attachment(network_id="net1", address=f"10.0.1.{rng.randint(2, 9)}/24"),),
            ),
            Remove(kind=Kind.TASK, id=task_id),
        )
    )


def heard(state: Mapping[str, Mapping[Id, object]], message: Assignments) -> dict[str, dict[Id, object]]:
    """What a node holds after a message, by the contract's words."""
    held = (
        {"tasks": {}, "secrets": {}, "configs": {}}
        if message.complete
        else {kind: dict(table) for kind, table in state.items()}
    )
    for kind, table in held.items():
        table.update({one.id: one for one in getattr(message, kind)})
        for one in getattr(message, f"removed_{kind}"):
            table.pop(one)
    return held


def plain(tasks: Mapping[Id, object]) -> dict[Id, AssignedTask]:
    """Without the state, as only the node itself has the latest one."""
    return {
        one: replace(told, endpoint_version=min(told.endpoint_version, 1), state=TaskState.NEW)
        for one, told in tasks.items()
    }


@given(st.lists(st.integers(0, 2**32), min_size=5, max_size=40), st.integers(1, 4))
def test_incremental_assignments_add_up_to_the_full_set(seeds: list[int], every: int) -> None:
    snapshot = apply_changes(
        BASE,
        Put(object=Service(id="s1", spec=spec("a", secrets=("x1",), configs=("c1",)))),
        Put(object=Service(id="s2", spec=spec("b", secrets=("x1", "x2"), published=True))),
    )
    share, message = first(snapshot)
    held = heard({}, message)
    touched: set[Id] = set()
    for count, seed in enumerate(seeds, start=1):
        change = some_change(Random(seed), snapshot)
        snapshot = apply_changes(snapshot, change)
        touched.add(change.object.id if isinstance(change, Put) else change.id)
        if count % every == 0 or count == len(seeds):
            share, update = next_step(snapshot, share, *touched)
            held = held if update is None else heard(held, update)
            touched = set()
    _, whole = first(snapshot)
    expected = heard({}, whole)
    assert plain(held["tasks"]) == plain(expected["tasks"])
    assert (held["secrets"], held["configs"]) == (expected["secrets"], expected["configs"])
