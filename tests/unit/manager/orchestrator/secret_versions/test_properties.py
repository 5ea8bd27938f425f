"""Property test: secret rollouts converge, never lower a version, and retain the data for rollbacks."""

from hypothesis import given
from hypothesis import strategies as st

from manager.controlapi.control import admit
from manager.orchestrator.secret_versions.plan import plan_version_gc, plan_version_rollout
from manager.queries.services.secret_versions import get_file_references
from manager.store.secret_history import get_version_data
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.changes import Put
from shoal_common.api.commands import Command, CreateService, Renewal, UpdateSecret, UpdateService
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.objects import Secret
from shoal_common.api.secret_references import FileTarget, SecretReference
from shoal_common.api.specs import ContainerSpec, SecretSpec, ServiceSpec, TaskSpec
from testkit.snapshots import apply_changes

SECRETS, SERVICES = ("x0", "x1"), ("s0", "s1")
ACTS = st.one_of(
    st.tuples(st.just("renew"), st.sampled_from(SECRETS), st.binary(min_size=1, max_size=2)),
    st.tuples(st.sampled_from(("update", "back")), st.sampled_from(SERVICES), st.sampled_from((b"a", b"b"))),
    st.tuples(st.sampled_from(("follow", "forget")), st.just(""), st.just(b"")),
)


def spec_of(service_id: str, image: str = "a") -> ServiceSpec:
    """The second service uses the first secret alone."""
    used = SECRETS if service_id == "s0" else SECRETS[:1]
    secrets = tuple(
        SecretReference(secret_id=one, secret_name=one, file=FileTarget(name=one)) for one in used
    )
    return ServiceSpec(
        name=service_id, task_template=TaskSpec(container_spec=ContainerSpec(image=image, secrets=secrets))
    )


def command_of(snapshot: Snapshot, act: str, on: str, data: bytes) -> Command:
    request_id = f"r{snapshot.version}"
    if act == "renew":
        spec = SecretSpec(name=on, data=data)
        return UpdateSecret(
            request_id=request_id, id=on, version=snapshot.version, spec=spec, renewal=Renewal()
        )
    wanted = spec_of(on, data.decode())
    return UpdateService(
        request_id=request_id, id=on, version=snapshot.version, spec=wanted, rollback=act == "back"
    )


def numbers(snapshot: Snapshot, service_id: str) -> dict[str, int]:
    return {
        one.file_id: one.data_version
        for one in get_file_references(snapshot.services[service_id].spec.task_template)
    }


def kept(snapshot: Snapshot) -> None:
    for service in snapshot.services.values():
        for spec in (
            service.spec,
            service.previous_spec or service.spec,
            *(past.spec for past in service.history),
        ):
            for one in get_file_references(spec.task_template):
                assert get_version_data(snapshot, snapshot.secrets[one.file_id], one.data_version) is not None


@given(st.lists(ACTS, max_size=25))
def test_rollout_converges_and_retains_data_for_rollbacks(
    acts: list[tuple[str, str, bytes]],
) -> None:
    snapshot = apply_changes(
        EMPTY_SNAPSHOT,
        *(Put(object=Secret(id=one, spec=SecretSpec(name=one, data=b"first"))) for one in SECRETS),
    )
    for one in SERVICES:
        snapshot = apply_changes(snapshot, *admit(snapshot, CreateService(id=one, spec=spec_of(one))).changes)
    for act, on, data in acts:
        before = snapshot
        if act == "follow":
            snapshot = apply_changes(snapshot, *plan_version_rollout(snapshot, SERVICES).changes)
            assert plan_version_rollout(snapshot, SERVICES).changes == []
            assert all(
                numbers(snapshot, one)[file] >= number
                for one in SERVICES
                for file, number in numbers(before, one).items()
            )
        elif act == "forget":
            snapshot = apply_changes(snapshot, *plan_version_gc(snapshot))
            assert plan_version_gc(snapshot) == []
        else:
            try:
                snapshot = apply_changes(
                    snapshot, *admit(snapshot, command_of(snapshot, act, on, data)).changes
                )
            except FailedPrecondition:
                assert act == "back"  # there is nothing before the first spec
        kept(snapshot)
    for one in SECRETS:  # newer than all that services went back from
        snapshot = apply_changes(
            snapshot, *admit(snapshot, command_of(snapshot, "renew", one, b"last")).changes
        )
    snapshot = apply_changes(snapshot, *plan_version_rollout(snapshot, SERVICES).changes)
    for service_id in SERVICES:
        assert numbers(snapshot, service_id) == {
            one: snapshot.secrets[one].versions.number for one in numbers(snapshot, service_id)
        }
