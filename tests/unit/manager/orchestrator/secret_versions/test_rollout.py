"""New versions of secrets and configs: rolling updates, rollbacks, hot reload and garbage collection."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.deployments.progress import get_service_progress
from manager.orchestrator.secret_versions.plan import plan_version_gc, plan_version_rollout
from manager.queries.services.secret_versions import get_file_references
from manager.secrets.version_usage import explain_version_status, get_task_versions, list_version_usage
from manager.store.secret_history import get_version_data
from shoal_common.api.changes import Put, TaskChange
from shoal_common.api.commands import (
    CreateService,
    PauseUpdate,
    RemoveSecret,
    Renewal,
    ResumeUpdate,
    UpdateSecret,
    UpdateService,
)
from shoal_common.api.errors import InvalidArgument, ShoalError
from shoal_common.api.objects import Config, Secret, Task, TaskStatus
from shoal_common.api.secret_references import ConfigReference, FileTarget, SecretReference
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.progress import ProgressState
from shoal_common.api.specs import (
    ConfigSpec,
    ContainerSpec,
    Mount,
    ReplicatedJobMode,
    SecretSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
    VolumeOptions,
)
from shoal_common.api.states import Kind, TaskState
from shoal_common.api.storage.volumes import STICKY_LABEL
from testkit.assertions import raises_code
from tests.unit.manager.assertions import assert_wording

QUICK = UpdateConfig(parallelism=1, monitor=0)
BACK = UpdateConfig(parallelism=1, failure_action="rollback", monitor=5_000_000_000)
HUP = Extensions(files_in_place=("SIGNAL", "SIGHUP"))
USER = ContainerSpec(
    image="a",
    secrets=(SecretReference(secret_id="x1", secret_name="key", file=FileTarget(name="key")),),
    configs=(ConfigReference(config_id="f1", config_name="conf", file=FileTarget(name="/conf")),),
)


@pytest.fixture
def renewing(world, make_web):
    """A service of two tasks with a secret and a config."""
    return Renewing(world, make_web)


class Renewing:
    """What users do, through the control API, and what the follower makes of it."""

    def __init__(self, world, make_web) -> None:
        self.world = world
        self._web = make_web
        self._asked = 0
        world.do(
            Put(object=Secret(id="x1", spec=SecretSpec(name="key", data=b"one"))),
            Put(object=Config(id="f1", spec=ConfigSpec(name="conf", data=b"a=1"))),
        )

    def spec(
        self, update: UpdateConfig = QUICK, replicas: int = 2, image: str = "a", **fields: object
    ) -> ServiceSpec:
        spec = self._web(replicas=replicas, update_config=update, rollback_config=QUICK, **fields)
        return replace(
            spec, task_template=replace(spec.task_template, container_spec=replace(USER, image=image))
        )

    def start(
        self,
        update: UpdateConfig = QUICK,
        extensions: Extensions = Extensions(),  # noqa: B008 - it is frozen
        **fields: object,
    ) -> None:
        self.ask(CreateService(id="s1", spec=self.spec(update, **fields), extensions=extensions))
        self.settle()

    def ask(self, command) -> None:
        self.world.do(*admit(self.world.now, command).changes)

    def renew(self, data: bytes = b"", **wish: object) -> None:
        secret = self.world.now.secrets["x1"]
        self._asked += 1
        spec = SecretSpec(name="key", data=data)
        self.ask(
            UpdateSecret(
                request_id=f"r{self._asked}",
                id="x1",
                version=secret.version,
                spec=spec,
                renewal=Renewal(**wish),
            )
        )

    def update(self, spec: ServiceSpec | None = None, **fields: object) -> None:
        service = self.world.now.services["s1"]
        self._asked += 1
        wanted = spec or service.spec
        self.ask(
            UpdateService(
                request_id=f"r{self._asked}", id="s1", version=service.version, spec=wanted, **fields
            )
        )

    def settle(self) -> None:
        while True:
            self.world.settle()
            found = plan_version_rollout(self.world.now, sorted(self.world.now.services)).changes
            if not found:
                return
            self.world.do(*found)

    def data(self) -> list[bytes]:
        """Of the secret, as each running task has it."""
        now = self.world.now
        return [
            get_version_data(now, now.secrets["x1"], get_task_versions(now, task)["x1"]) or b""
            for task in self.world.running()
        ]

    def takes_files(self, error: str = "") -> bool:
        """Every node gives the files that it was told of to one task."""
        for task in self.world.running():
            if not task.has_current_files:
                status = replace(task.status, files_version=task.files_version, files_error=error)
                self.world.do(TaskChange(id=task.id, status=status))
                return True
        return False


def ids(tasks: list[Task]) -> set[str]:
    return {task.id for task in tasks}


def test_new_secret_version_replaces_tasks_and_completes_the_update(renewing) -> None:
    renewing.start()
    before = ids(renewing.world.running())
    renewing.renew(b"two")
    assert renewing.data() == [b"one", b"one"]
    renewing.settle()
    assert renewing.data() == [b"two", b"two"]
    assert not before & ids(renewing.world.running())
    assert renewing.world.status() == ("completed", "update completed")


def test_services_that_exceed_one_log_entry_are_deferred(renewing) -> None:
    spec = renewing.spec()
    container = replace(USER, env=(f"A={'x' * 400_000}",))
    for number in range(4):
        large = replace(
            spec, name=f"l{number}", task_template=replace(spec.task_template, container_spec=container)
        )
        renewing.ask(CreateService(id=f"l{number}", spec=large))
    renewing.renew(b"two")
    found = plan_version_rollout(renewing.world.now, sorted(renewing.world.now.services))
    assert (sum(isinstance(change, Put) for change in found.changes), found.deferred) == (
        1,
        ["l1", "l2", "l3"],
    )


def test_unchanged_data_creates_no_version_and_replaces_no_task(renewing) -> None:
    renewing.start()
    before = ids(renewing.world.running())
    renewing.renew(b"one")
    renewing.settle()
    assert ids(renewing.world.running()) == before
    assert renewing.world.now.secrets["x1"].versions.number == 1


def test_task_that_fails_during_a_rollout_restarts_with_the_new_version(
    renewing,
) -> None:
    renewing.start(UpdateConfig(parallelism=1, delay=60_000_000_000, monitor=0))
    renewing.renew(b"two")
    renewing.settle()
    assert sorted(renewing.data()) == [b"one", b"two"]
    (said,) = explain_version_status(renewing.world.now, renewing.world.now.services["s1"])
    assert_wording("orchestration", "secret version outdated", said)
    for task in renewing.world.running():
        renewing.world.report(task.id, TaskState.FAILED)
    renewing.world.wait(6)
    assert renewing.data() == [b"two", b"two"]


def test_rollback_restores_previous_data_until_a_newer_version_exists(renewing) -> None:
    renewing.start()
    renewing.renew(b"two")
    renewing.settle()
    renewing.update(rollback=True)
    renewing.settle()
    assert renewing.data() == [b"one", b"one"]
    assert_wording(
        "orchestration",
        "secret version rolled back",
        list(explain_version_status(renewing.world.now, renewing.world.now.services["s1"])),
    )
    renewing.renew(b"three")
    renewing.settle()
    assert renewing.data() == [b"three", b"three"]


def test_second_rollback_restores_the_newer_data(renewing) -> None:
    renewing.start()
    renewing.renew(b"two")
    renewing.settle()
    for wanted in (b"one", b"two"):
        renewing.update(rollback=True)
        renewing.settle()
        assert renewing.data() == [wanted, wanted]


def test_version_that_crashes_tasks_is_rolled_back_and_skipped(renewing) -> None:
    renewing.start(BACK)
    world = renewing.world

    def breaks(task: Task) -> TaskState | None:
        if task.state is TaskState.RUNNING and task.desired_state is TaskState.RUNNING:
            return TaskState.FAILED if get_task_versions(world.now, task)["x1"] == 2 else None
        return usual(task)

    usual, world.script = world.script, breaks
    renewing.renew(b"bad")
    for _ in range(30):
        renewing.settle()
        world.time += 1
    assert renewing.data() == [b"one", b"one"]
    assert world.status()[0] == "rollback_completed"
    assert world.now.services["s1"].skipped_data_versions == {"x1": 2}


@pytest.mark.parametrize(("image", "outcome"), [("a", "completed"), ("b", "paused")])
def test_new_data_resumes_only_an_update_that_changed_nothing_else(renewing, image, outcome) -> None:
    pause = replace(BACK, failure_action="pause")
    renewing.start(pause)
    world, working = renewing.world, renewing.world.now.services["s1"].spec

    def fail_on_bad_data(task: Task) -> TaskState | None:
        is_bad = get_task_versions(world.now, task)["x1"] == 2
        return TaskState.FAILED if is_bad and task.state is TaskState.RUNNING else usual(task)

    def run_until_settled() -> str:
        for _ in range(30):
            renewing.settle()
            world.time += 1
        return world.status()[0]

    usual, world.script = world.script, fail_on_bad_data
    renewing.renew(b"bad")
    renewing.update(renewing.spec(pause, image=image))
    assert run_until_settled() == "paused"
    renewing.renew(b"fixed")
    assert run_until_settled() == outcome
    assert world.now.services["s1"].previous_spec == working


def test_update_from_a_spec_read_before_the_rollout_succeeds_and_keeps_the_new_data(renewing) -> None:
    renewing.start()
    read = renewing.world.now.services["s1"]
    renewing.renew(b"two")
    renewing.settle()
    spec = replace(renewing.spec(), labels={"a": "b"})
    renewing.ask(UpdateService(request_id="late", id="s1", version=read.version, spec=spec))
    renewing.settle()
    assert renewing.data() == [b"two", b"two"]
    renewing.update(rollback=True)
    renewing.settle()
    assert renewing.data() == [b"two", b"two"]


def test_service_update_includes_the_latest_secret_version(renewing) -> None:
    renewing.start()
    renewing.renew(b"two")
    renewing.update(renewing.spec(image="b"))
    assert plan_version_rollout(renewing.world.now, ["s1"]).changes == []
    renewing.settle()
    assert (renewing.data(), renewing.world.images()) == ([b"two", b"two"], ["b", "b"])


def test_paused_update_applies_new_data_only_after_it_resumes(renewing) -> None:
    renewing.start()
    before = renewing.world.now.services["s1"].spec
    renewing.update(renewing.spec(image="b"))
    renewing.ask(PauseUpdate(request_id="p1", id="s1"))
    renewing.renew(b"two")
    renewing.settle()
    assert (renewing.world.status()[0], renewing.data()) == ("paused", [b"one", b"one"])
    assert renewing.world.now.services["s1"].previous_spec == before
    renewing.ask(ResumeUpdate(request_id="c1", id="s1"))
    renewing.settle()
    assert (renewing.data(), renewing.world.images()) == ([b"two", b"two"], ["b", "b"])


def test_new_data_goes_to_canaries_first_and_can_be_rolled_back(renewing) -> None:
    renewing.start(extensions=Extensions(update_canary="1"))
    renewing.renew(b"two")
    renewing.settle()
    assert sorted(renewing.data()) == [b"one", b"one", b"two"]
    renewing.update(rollback=True)
    renewing.settle()
    assert renewing.data() == [b"one", b"one"]
    assert renewing.world.now.services["s1"].skipped_data_versions == {"x1": 2}


def test_new_data_is_rolled_out_without_canaries_if_they_would_share_a_volume(renewing) -> None:
    mount = Mount(
        type="volume",
        source="data",
        target="/data",
        volume_options=VolumeOptions(labels={STICKY_LABEL: "true"}),
    )
    spec = replace(renewing.spec(), task_template=TaskSpec(container_spec=replace(USER, mounts=(mount,))))
    renewing.ask(CreateService(id="s1", spec=spec, extensions=Extensions(update_canary="1")))
    renewing.settle()
    renewing.renew(b"two")
    renewing.world.do(*plan_version_rollout(renewing.world.now, ["s1"]).changes)
    service = renewing.world.now.services["s1"]
    assert service.canaries is None
    assert service.spec.task_template.container.secrets[0].data_version == 2


@pytest.mark.parametrize("follows", [True, False], ids=["by itself", "with the update of a deploy"])
def test_a_job_does_not_run_again_for_newer_data(renewing, follows: bool) -> None:
    spec = ServiceSpec(
        name="job",
        task_template=TaskSpec(container_spec=USER),
        mode=ServiceMode(replicated_job=ReplicatedJobMode()),
    )
    renewing.ask(CreateService(id="j1", spec=spec))
    renewing.settle()
    (task_id,) = renewing.world.now.tasks_of("j1")
    renewing.world.do(TaskChange(id=task_id, status=TaskStatus(state=TaskState.COMPLETE)))
    before = renewing.world.now.services["j1"].job_status
    renewing.renew(b"two")
    if follows:
        renewing.world.do(*plan_version_rollout(renewing.world.now, ["j1"]).changes)
    else:
        renewing.ask(UpdateService(request_id="d", id="j1", version=renewing.world.now.version, spec=spec))
    job = renewing.world.now.services["j1"]
    assert (job.job_status, job.update_status) == (before, None)
    assert [one.data_version for one in get_file_references(job.spec.task_template)] == [2, 1]
    assert plan_version_rollout(renewing.world.now, ["j1"]).changes == []
    # A deployment must not wait for a run that never comes.
    assert get_service_progress(renewing.world.now, "job", "j1", since=0).state is ProgressState.HEALTHY


# -- earlier data --------------------------------------------------------------------------------------------
def test_old_versions_are_collected_only_when_no_longer_referenced(renewing) -> None:
    renewing.start()
    for data in (b"two", b"three"):
        renewing.renew(data)
        renewing.settle()
    assert plan_version_gc(renewing.world.now) == []
    for number in range(12):  # more than a service's history remembers
        renewing.update(renewing.spec(image=f"i{number}"))
        renewing.settle()
    renewing.world.do(*plan_version_gc(renewing.world.now))
    secret = renewing.world.now.secrets["x1"]
    named = {get_task_versions(renewing.world.now, task)["x1"] for task in renewing.world.tasks()}
    assert {past.number for past in secret.versions.earlier} == named - {3}
    assert {number for _, number in renewing.world.now.secret_history} == named - {3}
    assert secret.version < renewing.world.now.version, (
        "nobody who is about to change the secret is out of sequence for that"
    )


def test_removing_a_secret_deletes_its_history(renewing) -> None:
    renewing.renew(b"two")
    assert dict(renewing.world.now.secret_history) == {("x1", 1): b"one"}
    renewing.ask(RemoveSecret(id="x1"))
    assert not renewing.world.now.secret_history


def test_restoring_an_earlier_version_creates_a_new_version(renewing) -> None:
    renewing.start()
    renewing.renew(b"two")
    renewing.settle()
    renewing.renew(back_to=1)
    renewing.settle()
    assert renewing.data() == [b"one", b"one"]
    found = list_version_usage(renewing.world.now, Kind.SECRET, renewing.world.now.secrets["x1"])
    assert [(one.number, one.services, one.tasks) for one in found] == [
        (3, ("web",), 2),
        (2, (), 0),
        (1, (), 0),
    ]


def test_data_change_without_renewal_is_rejected_with_dockers_error_and_a_hint(renewing) -> None:
    command = UpdateSecret(request_id="r", id="x1", version=99, spec=SecretSpec(name="key", data=b"two"))
    with pytest.raises(
        InvalidArgument, match=r"only updates to Labels are allowed\. .*`shoal secret update key FILE`"
    ):
        admit(renewing.world.now, command)


@pytest.mark.parametrize(
    ("wish", "data", "code", "details"),
    [
        ({}, b"", "invalid_value", {"field": "Data"}),
        ({}, b"x" * 500 * 1024, "invalid_value", {"field": "Data", "limit": 512000}),
        ({"back_to": 7}, b"", "version_not_found", {"version": 7}),
        ({"back_to": 1}, b"x", "conflicting_fields", {"fields": ["Data", "backTo"]}),
        ({"in_place": ("SIGNAL", "hello")}, b"x", "invalid_value", {"field": "FilesInPlace"}),
    ],
)
def test_invalid_renewal_is_rejected(renewing, wish, data: bytes, code, details) -> None:
    with raises_code(ShoalError, code, **details):
        renewing.renew(data, **wish)


# -- in place ------------------------------------------------------------------------------------------------
def test_hot_reload_keeps_tasks_and_respects_update_parallelism(renewing) -> None:
    renewing.start(extensions=HUP)
    before = ids(renewing.world.running())
    renewing.renew(b"two")
    renewing.settle()
    assert [task.has_current_files for task in renewing.world.running()].count(False) == 1
    assert sorted(renewing.data()) == [b"one", b"one"]
    assert renewing.takes_files()
    renewing.settle()
    assert sorted(renewing.data()) == [b"one", b"two"]
    assert renewing.takes_files()
    renewing.settle()
    assert renewing.data() == [b"two", b"two"]
    assert ids(renewing.world.running()) == before
    assert renewing.world.status()[0] == "completed"


def test_rollback_also_uses_hot_reload(renewing) -> None:
    renewing.start(extensions=HUP)
    before = ids(renewing.world.running())
    renewing.renew(b"two")
    renewing.settle()
    while renewing.takes_files():
        renewing.settle()
    renewing.update(rollback=True)
    renewing.settle()
    while renewing.takes_files():
        renewing.settle()
    assert (renewing.data(), ids(renewing.world.running())) == ([b"one", b"one"], before)


def test_secret_update_can_request_hot_reload_for_one_version(renewing) -> None:
    renewing.start()
    before = ids(renewing.world.running())
    renewing.renew(b"two", in_place=("SIGNAL", "SIGHUP"))
    renewing.settle()
    while renewing.takes_files():
        renewing.settle()
    assert (renewing.data(), ids(renewing.world.running())) == ([b"two", b"two"], before)
    renewing.renew(b"three")
    renewing.settle()
    assert not before & ids(renewing.world.running())


def test_failed_reload_rolls_the_update_back(renewing) -> None:
    renewing.start(BACK, extensions=HUP)
    renewing.renew(b"two")
    renewing.settle()
    assert renewing.takes_files(error="nginx -s reload exited with 1")
    renewing.settle()
    assert renewing.world.status()[0] == "rollback_started"
    assert (
        "nginx -s reload exited with 1"
        in list(explain_version_status(renewing.world.now, renewing.world.now.services["s1"]))[-1]
    )
    assert renewing.takes_files()
    renewing.settle()
    assert renewing.data() == [b"one", b"one"]


def test_image_change_replaces_tasks_despite_hot_reload(renewing) -> None:
    renewing.start(extensions=HUP)
    before = ids(renewing.world.running())
    renewing.renew(b"two")
    renewing.update(renewing.spec(image="b"))
    renewing.settle()
    assert (renewing.data(), renewing.world.images()) == ([b"two", b"two"], ["b", "b"])
    assert not before & ids(renewing.world.running())
