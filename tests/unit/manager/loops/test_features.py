"""Nothing is logged that a manager of an older version could not apply; the swarm's level rises with its last
manager, and never falls.
"""

import pytest
from msgspec.structs import replace
from shoal_common.api.feature_gates import feature_for_changes, feature_for_command

from manager.ca.join import admit_join
from manager.controlapi.cluster.nodes import update
from manager.loops.features import DescriptionLookup, GatedProposer, check_command, plan_feature_level
from manager.loops.reconcilers import Reconciler, ReconcilerLoop
from manager.raft.proposer import StoreMachine, UnsupportedFeatureLevel
from manager.store.apply import apply_change_set
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.access.accounts import Accounts, Password, Session
from shoal_common.api.access.root_ca import JoinTokens
from shoal_common.api.access.teams import PutMember, PutTeam, Team, TeamRole, Teams, Token, UserCertificate
from shoal_common.api.changes import ChangeSet, Put, Scale, encode_entry
from shoal_common.api.cluster_spec import ClusterSpec, OrchestrationConfig
from shoal_common.api.commands import (
    AsUser,
    BackUpVolume,
    ChangeTeams,
    Command,
    CreateNetwork,
    CreateService,
    PauseUpdate,
    RemoveStack,
    Renewal,
    ResumeUpdate,
    RunService,
    UpdateCluster,
    UpdateNode,
    UpdateSecret,
    UpdateService,
)
from shoal_common.api.contracts import NodeJoinRequest
from shoal_common.api.errors import FailedPrecondition, FeatureLevelTooLow, NotFound, ShoalError, Unavailable
from shoal_common.api.features import (
    ACCOUNTS,
    AFFINITY,
    ANNOUNCED_DOWNTIME,
    ATTACHMENTS,
    AUTOSCALING,
    BACKUPS,
    CERTIFICATES,
    CREDENTIAL_REVOCATION,
    DATA_VERSIONS,
    DEFAULT_LIMITS,
    ENCRYPTION,
    EXCLUDED_MANAGERS,
    FEATURE_LEVEL,
    FORECASTS,
    HOST_ACCESS,
    HTTP_INGRESS,
    NOTIFICATIONS,
    PROBE_HOSTS,
    PUBLISH_ADDRESSES,
    RECOVERIES,
    RUN_OPTIONS,
    SCHEDULES,
    STACK_FILES,
    STOPPED_ATTACHMENTS,
    TEAM_ALERTS,
    TEAM_BACKUPS,
    TEAM_LEADS,
    TEAMS,
    UPDATE_PAUSE,
    VOLUME_PINNING,
    Feature,
)
from shoal_common.api.ingress.certificates import AcmeAccount
from shoal_common.api.ingress.web import Web, WebSite
from shoal_common.api.network.endpoint import NetworkAttachment
from shoal_common.api.objects import (
    Certificate,
    Cluster,
    Endpoint,
    Network,
    Node,
    NodeStatus,
    Object,
    RaftMember,
    Service,
    Stack,
    Volume,
)
from shoal_common.api.operations.notifications import NotificationState
from shoal_common.api.operations.recoveries import Recovery
from shoal_common.api.reports import NodeDescription
from shoal_common.api.services.autoscale import Autoscale
from shoal_common.api.services.extensions import Extensions, Readiness
from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.services.schedules import JobRuns, Schedule
from shoal_common.api.specs import (
    ContainerSpec,
    Mount,
    NetworkSpec,
    NodeSpec,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
    VolumeOptions,
)
from shoal_common.api.states import Availability, NodeState, Role
from testkit.assertions import mentions, raises_code
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import snapshot_with
from tests.unit.manager.rejecting_proposer import RefusingProposer

NEW = FEATURE_LEVEL
OLD = ATTACHMENTS.level - 1


def node(name: str, level: int, role: Role = Role.MANAGER) -> Node:
    member = RaftMember(addr=f"{name}:2377") if role is Role.MANAGER else None
    return Node(
        id=name,
        spec=NodeSpec(role=role),
        member=member,
        description=NodeDescription(hostname=name, feature_level=level),
    )


def swarm(level: int, *nodes: Node) -> Snapshot:
    cluster = Cluster(
        id="c", feature_level=level, join_tokens=JoinTokens(worker="SWMTKN-1-d-w", manager="SWMTKN-1-d-m")
    )
    return snapshot_with(cluster, *nodes)


def raised(snapshot: Snapshot, *silent: str, **restarted: int) -> int | None:
    """`silent`: nodes that have no session.

    `restarted`: those that came back with another level than the store has of them.
    """

    def announced(node_id: str) -> NodeDescription | None:
        known = snapshot.nodes[node_id].description
        return (
            None
            if node_id in silent
            else replace(known, feature_level=restarted.get(node_id, known.feature_level))
        )

    return next(
        (
            put.object.feature_level
            for put in plan_feature_level(snapshot, announced)
            if isinstance(put.object, Cluster)
        ),
        None,
    )


def test_the_level_rises_once_the_last_manager_announces_it() -> None:
    assert raised(swarm(OLD, node("m1", NEW), node("m2", NEW), node("m3", OLD))) is None
    assert raised(swarm(OLD, node("m1", NEW), node("m2", NEW), node("m3", NEW))) == NEW


def test_a_manager_that_comes_back_with_an_older_version_is_not_shut_out() -> None:
    """The store has what it said before. All may be restarted as the older version at once."""
    snapshot = swarm(OLD, node("m1", NEW), node("m2", NEW))
    assert raised(snapshot, m1=OLD, m2=OLD) is None
    assert raised(snapshot, "m2") is None
    down: Node = replace(snapshot.nodes["m2"], status=NodeStatus(state=NodeState.DOWN))
    assert raised(swarm(OLD, node("m1", NEW), down), "m2") == NEW, "it may be gone for good"


def test_workers_do_not_count_but_who_is_about_to_be_a_manager_does() -> None:
    assert raised(swarm(OLD, node("m1", NEW), node("w1", OLD, Role.WORKER))) == NEW
    promoted = Node(id="w1", spec=NodeSpec(role=Role.MANAGER))
    assert raised(swarm(OLD, node("m1", NEW), promoted)) is None


def test_the_level_never_falls() -> None:
    assert raised(swarm(NEW, node("m1", NEW), node("m2", OLD))) is None


def announced_in(store: Store) -> DescriptionLookup:
    """All nodes are there, and say what the store has."""
    return lambda node_id: store.snapshot.nodes[node_id].description


def raising(store: Store) -> Reconciler:
    return Reconciler(lambda snapshot: plan_feature_level(snapshot, announced_in(store)))


STICKY_MOUNT = Mount(
    type="volume", source="data", volume_options=VolumeOptions(labels={"io.shoal.sticky": "true"})
)
STICKY_DATA = ServiceSpec(task_template=TaskSpec(container_spec=ContainerSpec(mounts=(STICKY_MOUNT,))))
ATTACHMENT = NetworkAttachment(id="g", node_id="m1", address="10.0.0.9")
WITH_ATTACHMENT = Put(
    object=Network(id="n", spec=NetworkSpec(name="net"), subnet="10.0.0.0/24", attachments=(ATTACHMENT,))
)
WITHOUT = Put(object=Network(id="n", spec=NetworkSpec(name="net")))


@pytest.mark.parametrize(
    ("value", "feature"),
    [
        (WITH_ATTACHMENT.object, ATTACHMENTS),
        (
            Network(id="n", spec=NetworkSpec(name="net"), attachments=(replace(ATTACHMENT, stopped=True),)),
            STOPPED_ATTACHMENTS,
        ),
        (Network(id="n", spec=NetworkSpec(name="net", options={"encrypted": ""})), ENCRYPTION),
        (Service(id="s", extensions=Extensions(endpoint_affinity="client-ip")), AFFINITY),
        (Service(id="s", extensions=Extensions(endpoint_prefer_local=True)), AFFINITY),
        (Service(id="s", extensions=Extensions(publish_on={"80/tcp": "10.0.0.1"})), PUBLISH_ADDRESSES),
        (Service(id="s", extensions=Extensions(run=RunOptions(privileged=True))), RUN_OPTIONS),
        (Cluster(id="c", spec=ClusterSpec(labels={"io.shoal.allow-privileged": "false"})), HOST_ACCESS),
        (
            Cluster(
                id="c",
                notifications=NotificationState(),
                spec=ClusterSpec(labels={"io.shoal.traefik-labels": "true"}),
            ),
            HTTP_INGRESS,
        ),
        (Cluster(id="c", spec=ClusterSpec(labels={"io.shoal.notify": "https://a.example"})), NOTIFICATIONS),
        (Cluster(id="c", spec=ClusterSpec(labels={"io.shoal.notify": "soon=https://a.example"})), FORECASTS),
        (Cluster(id="c", notifications=NotificationState()), NOTIFICATIONS),
        (Service(id="s", extensions=Extensions(schedule=Schedule(expression="@daily"))), SCHEDULES),
        (Service(id="s", runs=JobRuns()), SCHEDULES),
        (Service(id="s", extensions=Extensions(autoscale=Autoscale())), AUTOSCALING),
        (Service(id="s", extensions=Extensions(autoscale=Autoscale(host="a.example"))), PROBE_HOSTS),
        (Service(id="s", extensions=Extensions(readiness=Readiness(host="a.example"))), PROBE_HOSTS),
        (
            Service(id="s", extensions=Extensions(readiness=Readiness(host="a.example"), backup_cmd=("x",))),
            BACKUPS,
        ),
        (Node(id="n", status=NodeStatus(restart_window=1)), ANNOUNCED_DOWNTIME),
        (Service(id="s", extensions=Extensions(web=Web())), HTTP_INGRESS),
        (Service(id="s", runs=JobRuns(), commit="c", endpoint=Endpoint(web=WebSite())), HTTP_INGRESS),
        (Stack(id="shop"), STACK_FILES),
        (Service(id="s", spec=STICKY_DATA), VOLUME_PINNING),
        (Volume(id="data"), VOLUME_PINNING),
        (Certificate(id="app.example.org"), CERTIFICATES),
        (Cluster(id="c", teams=Teams()), TEAMS),
        (Cluster(id="c", teams=Teams(teams=(Team(name="shop", default_limit_cpu=1),))), DEFAULT_LIMITS),
        (
            Cluster(id="c", teams=Teams(teams=(Team(name="shop", notify=("https://a.example",)),))),
            TEAM_ALERTS,
        ),
        (Cluster(id="c", team_notifications={"shop": NotificationState()}), TEAM_ALERTS),
        (
            Cluster(id="c", teams=Teams(teams=(Team(name="shop", members={"kim": TeamRole.LEAD}),))),
            TEAM_LEADS,
        ),
        (
            Cluster(
                id="c", teams=Teams(accounts=Accounts(passwords=(Password(id="1", user="ann", hash=""),)))
            ),
            ACCOUNTS,
        ),
        (Cluster(id="c", teams=Teams(tokens=(Token(id="1", user="ann", session=Session()),))), ACCOUNTS),
        (
            Cluster(id="c", teams=Teams(issued=(UserCertificate(id="1", user="ann"),))),
            CREDENTIAL_REVOCATION,
        ),
        (Cluster(id="c", acme_account=AcmeAccount(server="https://ca.test/dir")), CERTIFICATES),
        (Cluster(id="c", spec=ClusterSpec(labels={"io.shoal.acme-email": "ops@example.org"})), CERTIFICATES),
        (Cluster(id="c", recoveries=(Recovery(at=1, index=1, node_id="n"),)), RECOVERIES),
        (
            Cluster(
                id="c", recoveries=(Recovery(at=1, index=1, node_id="n", excluded_managers={"m": "m:1"}),)
            ),
            EXCLUDED_MANAGERS,
        ),
    ],
)
def test_what_a_change_takes_is_known(value: Object, feature: Feature) -> None:
    assert feature_for_changes([WITHOUT]) is None
    assert feature_for_changes([WITHOUT, Put(object=value)]) == feature


def test_a_change_by_load_takes_managers_that_know_it() -> None:
    assert feature_for_changes([WITHOUT, Scale(service_id="s", base=1, replicas=2)]) == AUTOSCALING


async def test_what_an_older_manager_would_drop_is_refused_and_says_whom_to_upgrade() -> None:
    store = Store(swarm(OLD, node("m1", NEW), node("m2", OLD), node("m3", OLD)))
    gated = GatedProposer(MemoryProposer(store, ManualClock()), store)
    with raises_code(
        FeatureLevelTooLow,
        "feature_level_too_low",
        level=OLD,
        required_level=ATTACHMENTS.level,
        nodes=["m2", "m3"],
    ):
        await gated.propose([WITH_ATTACHMENT])
    assert store.snapshot.networks.get("n") is None
    await gated.propose([WITHOUT])
    assert store.snapshot.networks.get("n") is not None


async def test_it_passes_once_the_swarm_is_there() -> None:
    store = Store(swarm(NEW, node("m1", NEW)))
    await GatedProposer(MemoryProposer(store, ManualClock()), store).propose([WITH_ATTACHMENT])
    assert store.snapshot.networks["n"].attachments == (ATTACHMENT,)


@pytest.mark.parametrize("secret", ["m", "w"])
def test_an_older_version_cannot_join_as_a_manager_but_as_a_worker(secret: str) -> None:
    snapshot = swarm(NEW, node("m1", NEW))
    request = NodeJoinRequest(node_id="n" * 25, secret=secret, csr="", feature_level=OLD)
    if secret == "w":
        assert admit_join(snapshot, request).role is Role.WORKER
        return
    with raises_code(FailedPrecondition, "node_too_old", level=OLD, required_level=NEW):
        admit_join(snapshot, request)


def test_a_worker_of_an_older_version_is_not_promoted() -> None:
    snapshot = swarm(NEW, node("m1", NEW), node("w1", OLD, Role.WORKER))
    worker = snapshot.nodes["w1"]
    wanted = replace(worker.spec, role=Role.MANAGER)
    with raises_code(FailedPrecondition, "node_too_old", node="w1"):
        update(snapshot, UpdateNode(request_id="r", id="w1", version=worker.version, spec=wanted))


def test_an_older_version_stops_where_the_log_goes_beyond_it() -> None:
    store = Store(swarm(OLD, node("m1", NEW)))
    machine = StoreMachine(store, level=OLD)
    (change,) = plan_feature_level(store.snapshot, announced_in(store))
    with raises_code(UnsupportedFeatureLevel, "node_too_old", level=OLD, required_level=NEW):
        machine.apply(2, encode_entry(ChangeSet(at=2, changes=(change,))))
    restoration = StoreMachine(Store(), level=OLD).begin_restore()
    for frame in store.capture():
        restoration.feed(frame)
    with pytest.raises(UnsupportedFeatureLevel):
        restoration.finish()


@pytest.mark.parametrize("refusal", [Unavailable, FeatureLevelTooLow])
async def test_a_refusal_delays_the_level_and_ends_no_leadership(refusal: type[ShoalError]) -> None:
    store, clock = Store(swarm(OLD, node("m1", NEW))), ManualClock()
    proposer = RefusingProposer(MemoryProposer(store, clock), refusal, times=3)
    async with background(ReconcilerLoop([raising(store)], store, proposer, clock).run):
        await clock.advance(5)
        assert store.snapshot.feature_level == NEW


# -- an older leader -----------------------------------------------------------------------------------------
FORBIDDING = ClusterSpec(labels={"io.shoal.allow-privileged": "false"})
RUN = Extensions(schedule=Schedule(expression="@daily"))
TAKEN_ALONG = NodeSpec(availability=Availability.DRAIN, labels={"io.shoal.drain-volumes": "move"})


@pytest.mark.parametrize(
    ("command", "feature"),
    [
        (CreateService(id="s", spec=ServiceSpec()), None),
        (CreateService(id="s", spec=ServiceSpec(), extensions=RUN), SCHEDULES),
        (UpdateService(request_id="r", id="s", version=1, spec=ServiceSpec(), extensions=RUN), SCHEDULES),
        (UpdateService(request_id="r", id="s", version=1, spec=ServiceSpec(), rollback=True), None),
        (CreateNetwork(id="n", spec=NetworkSpec(options={"encrypted": ""})), ENCRYPTION),
        (
            UpdateSecret(request_id="r", id="s", version=1, spec=SecretSpec(), renewal=Renewal()),
            DATA_VERSIONS,
        ),
        (UpdateSecret(request_id="r", id="s", version=1, spec=SecretSpec()), None),
        (UpdateCluster(request_id="r", version=1, spec=FORBIDDING), HOST_ACCESS),
        (BackUpVolume(request_id="r", name="shop_data"), BACKUPS),
        (AsUser(person="ann", command=BackUpVolume(request_id="r", name="shop_data")), TEAM_BACKUPS),
        (ChangeTeams(request_id="r", change=PutTeam(team=Team(name="shop"))), TEAMS),
        (
            ChangeTeams(request_id="r", change=PutMember(team="shop", user="kim", role=TeamRole.LEAD)),
            TEAM_LEADS,
        ),
        (
            ChangeTeams(request_id="r", change=PutTeam(team=Team(name="shop", default_limit_memory=1))),
            DEFAULT_LIMITS,
        ),
        (PauseUpdate(request_id="r", id="s"), UPDATE_PAUSE),
        (ResumeUpdate(request_id="r", id="s"), UPDATE_PAUSE),
        (RunService(request_id="r", id="s"), SCHEDULES),
        (CreateService(id="s", spec=STICKY_DATA), VOLUME_PINNING),
        (
            CreateService(id="s", spec=STICKY_DATA, extensions=Extensions(backup_schedule="@daily")),
            BACKUPS,
        ),
        (
            UpdateCluster(
                request_id="r", version=1, spec=ClusterSpec(labels={"io.shoal.sticky-volumes": "true"})
            ),
            VOLUME_PINNING,
        ),
        (
            UpdateCluster(
                request_id="r",
                version=1,
                spec=ClusterSpec(labels={"io.shoal.web-nodes": "node.role==worker"}),
            ),
            HTTP_INGRESS,
        ),
        (UpdateNode(request_id="r", id="m1", version=1, spec=TAKEN_ALONG), VOLUME_PINNING),
        (
            UpdateNode(
                request_id="r",
                id="m1",
                version=1,
                spec=replace(TAKEN_ALONG, availability=Availability.ACTIVE),
            ),
            None,
        ),
    ],
)
def test_what_an_older_leader_would_ignore_is_refused_by_the_manager_that_was_asked(
    command: Command, feature: Feature | None
) -> None:
    assert feature_for_command(command) == feature
    snapshot = swarm(OLD, node("m1", NEW), node("m2", OLD))
    if feature is None:
        check_command(snapshot, command)
        return
    with raises_code(
        FeatureLevelTooLow, "feature_level_too_low", required_level=feature.level, nodes=["m2"]
    ) as caught:
        check_command(snapshot, command)
    assert mentions(str(caught.value), feature.name)


@pytest.mark.parametrize(
    "command",
    [
        UpdateService(request_id="r", id="s", version=1, spec=replace(STICKY_DATA, name="other")),
        UpdateNode(request_id="r", id="m2", version=1, spec=replace(TAKEN_ALONG, role=Role.WORKER)),
        UpdateCluster(
            request_id="r",
            version=1,
            spec=replace(FORBIDDING, orchestration=OrchestrationConfig(task_history_retention_limit=1)),
        ),
    ],
)
def test_labels_that_an_older_manager_let_in_do_not_keep_users_from_other_changes(command: Command) -> None:
    before = swarm(OLD, replace(node("m2", OLD), spec=TAKEN_ALONG))
    assert before.cluster is not None
    check_command(
        snapshot_with(
            replace(before.cluster, spec=FORBIDDING),
            *before.nodes.values(),
            Service(id="s", spec=STICKY_DATA),
        ),
        command,
    )


def test_a_stack_without_a_file_can_be_removed_during_an_upgrade() -> None:
    """The client continues with its services once it knows that there is no file."""
    with pytest.raises(NotFound):
        check_command(swarm(OLD, node("m1", NEW), node("m2", OLD)), RemoveStack(request_id="r", name="shop"))


async def test_what_an_older_leader_let_in_does_not_keep_the_level_down() -> None:
    """Every later change of the cluster object carries it, and the leader's own loops make such changes."""
    before = swarm(OLD, node("m1", NEW))
    assert before.cluster is not None
    marked, refusal = apply_change_set(
        before,
        2,
        ChangeSet(
            at=2, changes=(Put(object=replace(before.cluster, spec=FORBIDDING), base=before.cluster.version),)
        ),
    )
    assert refusal is None
    store, clock = Store(marked), ManualClock()
    gated = GatedProposer(MemoryProposer(store, clock), store)
    async with background(ReconcilerLoop([raising(store)], store, gated, clock).run):
        await clock.advance(2)
        assert store.snapshot.feature_level == NEW
