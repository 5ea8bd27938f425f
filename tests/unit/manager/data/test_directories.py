"""No database server starts on the directory of another replica, or of another stack's server."""

import shlex

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.controlapi.storage.second_servers import check_deployment, check_service_change
from manager.data.directories import list_contested_paths
from manager.scheduler.plan import ASSIGNED
from manager.store.apply import apply_change_set
from shoal_common.api.changes import ChangeSet, TaskChange
from shoal_common.api.commands import CreateService
from shoal_common.api.errors import Conflict
from shoal_common.api.specs import STACK_LABEL, GlobalMode, ServiceMode, StackSpec
from shoal_common.api.states import Availability, TaskState
from shoal_common.api.storage.volumes import STICKY_LABEL
from testkit.assertions import mentions, raises_code
from tests.remedies.admission import status
from tests.unit.manager.orchestrator.conftest import runs
from tests.unit.manager.volumes.test_default_pins import PinWorld, on
from tests.unit.manager.volumes.test_single_databases import SHARED, bind, nodes_of, postgres, volume

STICKY = volume(labels={STICKY_LABEL: "true"})


def server(stack, mount=None, command="", **fields):
    labels = {STACK_LABEL: stack} if stack else {}
    mount, command = mount or volume(), (*shlex.split(command),)
    return postgres(mount, name=f"{stack}_db", labels=labels, command=command, **fields)


class ReportingWorld(PinWorld):
    """Its nodes add `report` to the status of each task that they have prepared."""

    def __init__(self, **report):
        self.report = report
        super().__init__(nodes=3)

    def do(self, *changes):
        return super().do(*map(self._add_report, changes))

    def _add_report(self, change):
        if isinstance(change, TaskChange) and change.status and change.status.state >= TaskState.READY:
            return replace(change, status=replace(change.status, **self.report))
        return change


def check_as_service(world, spec):
    check_service_change(world.now, admit(world.now, CreateService(id="new", spec=spec)).changes)


def check_as_deployment(world, spec):
    changes = admit(world.now, CreateService(id="new", spec=spec)).changes
    after, _ = apply_change_set(world.now, world.now.version + 1, ChangeSet(at=0, changes=changes))
    check_deployment(world.now, after, StackSpec(name=spec.labels[STACK_LABEL]), {spec.name})


def list_remedies(world):
    problems = status(world.now, at=world.at.wall).problems
    return [problem.remediation for problem in problems if problem.remediation]


# -- replicas ------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("source", ["/mnt/db", "/mnt/{{.Service.Name}}"])
@pytest.mark.parametrize("filesystem", ["shared", "opaque", "local"])
def test_replicas_that_are_created_together_wait_for_the_first_report(filesystem, source):
    reports = {"shared": {"shares": {"/mnt/db": "/mnt"}}, "opaque": {"opaque_mounts": ("/mnt/db",)}}
    world = ReportingWorld(**reports.get(filesystem, {}))
    world.script = lambda task: TaskState.PREPARING
    world.create(postgres(bind(source), replicas=3))
    world.wait(5)
    assert len([task for task in world.wanted() if task.node_id]) == 1
    world.script = runs
    world.wait(10)
    assert len(world.alive()) == (3 if filesystem == "local" else 1)
    if filesystem != "local":
        assert [remedy.code for remedy in list_remedies(world)] == ["separate_data"]
        assert mentions(world.explain(), "{{.Task.Slot}}", "read-only")


def test_a_new_replica_leaves_the_nodes_that_have_a_share_where_the_first_has_its_disk():
    world = PinWorld(nodes=3)
    first = world.deploy(postgres(bind("/srv/db")))
    world.script = lambda task: runs(task) if task.id == first.id else TaskState.PREPARING
    world.scale(2)
    for _ in range(2):
        world.wait(20)
        (second,) = (task for task in world.wanted() if task.slot == 2)
        assert list_contested_paths(world.now, second) == ("/srv/db",)
        rejection = replace(
            second.status, state=TaskState.REJECTED, rejected=True, shares={"/srv/db": "/srv"}
        )
        world.do(TaskChange(id=second.id, status=rejection))
    world.wait(60)
    assert [task.id for task in world.wanted() if task.node_id] == [first.id]
    assert list_contested_paths(world.now, first) == ()
    assert "separate_data" in [remedy.code for remedy in list_remedies(world)]


def test_a_replica_that_moves_on_a_share_keeps_the_other_one_waiting():
    world = ReportingWorld(shares={"/nfs/db": "/nfs"})
    first = world.deploy(postgres(SHARED["host path"]))
    world.scale(2)
    world.wait(5)
    world.script = lambda task: runs(task) if task.id == first.id else TaskState.PREPARING
    world.change_node(first.node_id, availability=Availability.DRAIN)
    world.wait(10)
    assert {task.slot for task in world.wanted() if task.node_id} == {1}


@pytest.mark.parametrize(
    "mount",
    [
        volume("local", type="virtiofs", device="data"),
        replace(SHARED["nfs"], source="data-{{.Task.Slot}}"),
        replace(SHARED["nfs"], source="data-{{.Task.ID}}"),
    ],
    ids=["unknown type", "numbered name of one export", "unique name of one export"],
)
def test_a_volume_s_options_can_name_the_same_directory(mount):
    world = PinWorld(nodes=3)
    world.deploy(postgres(mount, replicas=2))
    world.wait(5)
    assert len(world.alive()) == 1


# -- other stacks --------------------------------------------------------------------------------------------
SECOND_SERVERS = {
    "one node": (1, server("prod"), server("copy")),
    "constraint": (
        3,
        server("prod", placement=on("node.id==n2")),
        server("copy", placement=on("node.id==n2")),
    ),
    "sticky": (3, server("prod", STICKY), server("copy", STICKY)),
    "NFS": (3, server("prod", SHARED["nfs"]), server("copy", SHARED["nfs"])),
    "one export": (
        3,
        server("prod", SHARED["nfs"]),
        server("copy", replace(SHARED["nfs"], source="copy_data")),
    ),
    "bound path": (1, server("prod", bind("/nfs/db")), server("copy", SHARED["bound"])),
    "own image": (1, server("prod", image="shop-db:1"), server("copy", image="shop-db:2")),
    "own and known image": (1, server("prod", image="shop-db:1"), server("copy")),
    "same script": (1, server("prod", command="/start.sh"), server("copy", command="/start.sh")),
    "numbered": (
        1,
        *(server(name, replace(volume(), source="pg{{.Task.Slot}}")) for name in ("prod", "copy")),
    ),
    "label": (1, *(server(name, volume(labels={STICKY_LABEL: "false"})) for name in ("prod", "copy"))),
    "no stack": (1, replace(server(""), name="prod_db"), server("copy")),
    "global": (1, server("prod"), replace(server("copy"), mode=ServiceMode(global_=GlobalMode()))),
}


@pytest.mark.parametrize(("nodes", "first", "second"), SECOND_SERVERS.values(), ids=SECOND_SERVERS)
def test_a_server_without_a_copy_of_its_own_is_rejected_and_never_placed(nodes, first, second):
    world = PinWorld(nodes=nodes)
    running = world.deploy(first)
    for check in (check_as_service, check_as_deployment):
        with raises_code(Conflict, "volume_in_use") as error:
            check(world, second)
        assert "prod_db" not in f"{error.value} {error.value.details}"

    world.create(second, "s2")
    world.wait(10)
    assert world.alive() == [running]
    assert "prod_db" not in world.explain("s2")
    assert "separate_data" in [remedy.code for remedy in list_remedies(world)]

    # The first server keeps its directory through a crash and an update, and gives it up when it stops.
    world.script = lambda task: TaskState.FAILED if task.id == running.id else runs(task)
    world.wait(20)
    container = replace(first.task_template.container, env=("VERSION=2",))
    updated = replace(first, task_template=replace(first.task_template, container_spec=container))
    check_service_change(world.now, admit(world.now, world.build_update(updated)).changes)
    world.change(updated)
    assert [task.service_id for task in world.alive()] == ["s1"]
    world.scale(0)
    world.wait(10)
    assert [task.service_id for task in world.alive()] == ["s2"]


@pytest.mark.parametrize(
    "second",
    [
        server("copy", command="pg_dump -U postgres"),
        server("copy", command="/nightly.sh"),
        server("copy", image="alpine", command="cp -a /var/lib/postgresql/data /out"),
        server("copy", replace(volume(), read_only=True)),
        server("copy", volume(labels={STICKY_LABEL: "false"}), image="php"),
        server("copy", replace(volume(), source="copy_data")),
    ],
    ids=["tool", "script", "script in another image", "reader", "wrong guess", "own volume"],
)
def test_tools_and_other_directories_are_accepted(second):
    world = PinWorld(nodes=1)
    world.deploy(server("prod"))
    check_as_service(world, second)
    world.deploy(second, "s2")
    assert len(world.alive()) == 2


@pytest.mark.parametrize("mount", [volume(), bind("/srv/db")], ids=["volume", "host path"])
@pytest.mark.parametrize("is_together", [False, True], ids=["later", "together"])
def test_a_server_that_can_get_its_own_copy_goes_to_another_node(mount, is_together):
    world = PinWorld(nodes=2)
    world.create(server("prod", mount))
    world.wait(0 if is_together else 5)
    check_as_deployment(world, server("copy", mount))
    world.create(server("copy", mount), "s2")
    world.create(server("third", mount), "s3")
    world.wait(10)
    assert sorted(nodes_of(world.alive())) == ["n1", "n2"]


def test_a_pair_that_already_runs_is_reported_but_can_restart():
    world = PinWorld(nodes=1)
    first = world.deploy(server("prod"))
    world.create(server("copy"), "s2")
    world.wait(5)
    (waiting,) = world.wanted("s2")
    world.do(TaskChange(id=waiting.id, node_id="n1", status=ASSIGNED))  # as the previous release did
    world.wait(5)
    assert [remedy.command for remedy in list_remedies(world)] == ["shoal service scale copy_db=0"]
    world.script = lambda task: TaskState.FAILED if task.id == first.id else runs(task)
    world.wait(20)
    assert len(world.alive()) == 2
