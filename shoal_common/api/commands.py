"""Control plane commands.

The manager that receives a request generates all IDs, so that a retry refers to the same objects and can be
deduplicated.

Each command defines its parameters and its audit log representation. The unions at the end of the module
define who may issue it.
"""

from collections.abc import Mapping
from typing import Literal, NamedTuple

from msgspec import Struct

from shoal_common.api.access.root_ca import RootRotation
from shoal_common.api.access.teams import TeamChange
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.ids import Id
from shoal_common.api.objects import DeployedService
from shoal_common.api.operations.maintenance import DEFAULT_STEP_TIMEOUT
from shoal_common.api.operations.upgrades import Package
from shoal_common.api.outcome import Outcome as Outcome  # noqa: PLC0414 - re-exported
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import ConfigSpec, NetworkSpec, NodeSpec, SecretSpec, ServiceSpec, StackSpec
from shoal_common.api.stacks.deployments import DeploymentOptions, DeploymentSource
from shoal_common.api.stacks.gitops import GitOpsState
from shoal_common.api.stacks.runs import RunRef
from shoal_common.api.stacks.value_changes import ValueChange
from shoal_common.api.states import Kind
from shoal_common.api.storage.cluster_backups import RepositoryAccess
from shoal_common.api.storage.file_deliveries import TreeUpdate
from shoal_common.api.storage.volumes import PREVIOUS_FILES_ID, ServiceRestore, VolumeBackup
from shoal_common.text.humanize import format_names


# -- Building blocks -----------------------------------------------------------------------------------------
class ObjectRef(NamedTuple):
    """Reference to a stored object. `manager/controlapi/audit.py` resolves it to a display name."""

    kind: Kind
    id: Id


MAX_AUDIT_USERS = 5
"""Maximum number of users listed in one audit entry."""
AuditArgs = tuple[str | ObjectRef | ServiceSpec | NetworkSpec | SecretSpec | ConfigSpec | TeamChange, ...]
"""Equivalent CLI arguments of a command, as shown by `shoal audit`. A spec is rendered as the new object's
name.
"""


class _Command(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag_field="k"):
    """Base class that sets the encoding. Subclasses define a unique tag and `audit_args`."""


class Renewal(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """Options for rotating the data of a secret or config. Without them, only labels can change, as in
    Docker.
    """

    back_to: int = 0
    """Earlier version whose data to restore, instead of using the spec's data."""
    in_place: tuple[str, ...] = ()
    """Default for services that do not set `Extensions.files_in_place`."""
    follow_after: int = 0
    """Grace period, in nanoseconds, for clients to update the services before they are updated automatically.
    """


# -- Services ------------------------------------------------------------------------------------------------
# Never reuse a tag: managers of different versions exchange commands.
class CreateService(_Command, frozen=True, kw_only=True, tag=1):
    id: Id
    spec: ServiceSpec
    extensions: Extensions = Extensions()
    registry_auth: str = ""
    restore: bool = False
    """For a stack rollback: use the secret and config versions in `spec` instead of the latest ones."""
    cleared_backup_options: tuple[str, ...] = ()
    """See `UpdateService`."""
    run: RunRef | None = None

    def audit_args(self) -> AuditArgs:
        return "service create", self.spec


class UpdateService(_Command, frozen=True, kw_only=True, tag=2):
    """Update a service. `version` is the Version.Index that the client read.

    With `rollback`, `spec` is ignored and the previous spec is restored.
    """

    request_id: Id
    id: Id
    version: int
    spec: ServiceSpec
    extensions: Extensions | None = None
    """None keeps the current extensions."""
    registry_auth: str = ""
    registry_auth_from: str = "spec"
    """As in the Docker API. Empty for a stack deploy, which resubmits the image from the stack file."""
    rollback: bool = False
    rollback_to: int = 0
    """With `rollback`, the history version to restore instead of the previous spec."""
    restore: bool = False
    """For a stack rollback: with `rollback`, restore `spec` and `extensions` instead of the previous spec."""
    cleared_backup_options: tuple[str, ...] = ()
    """API fields of the backup options that the request turns off. Volumes keep those that it only omits."""
    run: RunRef | None = None
    """The `docker stack deploy` that the command is a part of."""

    def audit_args(self) -> AuditArgs:
        verb = "rollback" if self.rollback else "update"
        return f"service {verb}", ObjectRef(Kind.SERVICE, self.id)


class RemoveService(_Command, frozen=True, kw_only=True, tag=3):
    id: Id
    request_id: Id = ""
    """Distinguishes a retry from a request for an object that another client removed."""
    run: RunRef | None = None

    def audit_args(self) -> AuditArgs:
        return "service rm", ObjectRef(Kind.SERVICE, self.id)


# -- Nodes ---------------------------------------------------------------------------------------------------
class UpdateNode(_Command, frozen=True, kw_only=True, tag=4):
    request_id: Id
    id: Id
    version: int
    spec: NodeSpec

    def audit_args(self) -> AuditArgs:
        return "node update", ObjectRef(Kind.NODE, self.id)


class RemoveNode(_Command, frozen=True, kw_only=True, tag=5):
    id: Id
    force: bool = False

    def audit_args(self) -> AuditArgs:
        return "node rm", ObjectRef(Kind.NODE, self.id)


class RebootNodes(_Command, frozen=True, kw_only=True, tag=43):
    """Reboot nodes one at a time. See `shoal_common.api.operations.maintenance` for the options."""

    request_id: Id
    nodes: tuple[Id, ...]
    timeout: int = DEFAULT_STEP_TIMEOUT
    allow_outage: bool = False
    force: bool = False

    def audit_args(self) -> AuditArgs:
        nodes = (ObjectRef(Kind.NODE, node_id) for node_id in self.nodes)
        return ("node reboot --force" if self.force else "node reboot", *nodes)


class CancelMaintenance(_Command, frozen=True, kw_only=True, tag=44):
    request_id: Id

    def audit_args(self) -> AuditArgs:
        return ("node reboot --cancel",)


class ResumeMaintenance(_Command, frozen=True, kw_only=True, tag=45):
    request_id: Id

    def audit_args(self) -> AuditArgs:
        return ("node reboot --resume",)


class UpgradeCluster(_Command, frozen=True, kw_only=True, tag=46):
    """Install a package on nodes, or resume the operation that installs the same build."""

    request_id: Id
    package: Package
    nodes: tuple[Id, ...]
    timeout: int = DEFAULT_STEP_TIMEOUT

    def audit_args(self) -> AuditArgs:
        return (f"cluster upgrade {self.package.version} sha256:{self.package.sha256}",)


class CancelUpgrade(_Command, frozen=True, kw_only=True, tag=47):
    request_id: Id

    def audit_args(self) -> AuditArgs:
        return ("cluster upgrade --cancel",)


class EnableClusterBackups(_Command, frozen=True, kw_only=True, tag=60):
    """Empty schedules and an empty retention policy keep their current values."""

    request_id: Id
    access: RepositoryAccess
    recipient: str
    schedule: str = ""
    verify_schedule: str = ""
    keep: str = ""
    is_repository_missing: bool = False
    """True if a node found no repository at the address."""
    host_paths: Mapping[str, bool] = {}
    """Added to `ClusterBackups.host_paths`."""

    def audit_args(self) -> AuditArgs:
        return (f"cluster backup enable {self.access.repository}",)


ClusterBackupAction = Literal["run", "verify", "disable", "resume", "activate", "read-credentials"]
"""`read-credentials` only leaves an entry in the audit log."""


class ControlClusterBackups(_Command, frozen=True, kw_only=True, tag=61):
    request_id: Id
    action: ClusterBackupAction
    reads_all: bool = False
    """For `verify`."""
    covers_all: bool = False
    """For `run`: set `ClusterBackups.covers_all`."""
    host_paths: Mapping[str, bool] = {}
    """For `run`: added to `ClusterBackups.host_paths`."""
    nodes: int = 0
    """For `resume`: the number of nodes to wait for; 0 leaves it unchanged."""
    force: bool = False
    """For `activate`: proceed although some data is not restored."""
    skips_damaged: bool = False
    """For `resume`: see `VolumeRestore`."""

    def audit_args(self) -> AuditArgs:
        names = {
            "resume": "restore",
            "activate": "activate",
            "read-credentials": "backup enable (read the repository's credentials)",
        }
        return (f"cluster {names.get(self.action, f'backup {self.action}')}",)


# -- Networks ------------------------------------------------------------------------------------------------
class CreateNetwork(_Command, frozen=True, kw_only=True, tag=6):
    id: Id
    spec: NetworkSpec

    def audit_args(self) -> AuditArgs:
        return "network create", self.spec


class RemoveNetwork(_Command, frozen=True, kw_only=True, tag=7):
    id: Id

    def audit_args(self) -> AuditArgs:
        return "network rm", ObjectRef(Kind.NETWORK, self.id)


# -- Secrets and configs -------------------------------------------------------------------------------------
class CreateSecret(_Command, frozen=True, kw_only=True, tag=8):
    id: Id
    spec: SecretSpec

    def audit_args(self) -> AuditArgs:
        return "secret create", self.spec


class UpdateSecret(_Command, frozen=True, kw_only=True, tag=9):
    request_id: Id
    id: Id
    version: int
    spec: SecretSpec
    renewal: Renewal | None = None

    def audit_args(self) -> AuditArgs:
        return "secret update", ObjectRef(Kind.SECRET, self.id)


class RemoveSecret(_Command, frozen=True, kw_only=True, tag=10):
    id: Id
    request_id: Id = ""
    """See `RemoveService.request_id`."""
    force: bool = False
    """Remove it even if a stack revision needs it."""

    def audit_args(self) -> AuditArgs:
        return "secret rm", ObjectRef(Kind.SECRET, self.id)


class CreateConfig(_Command, frozen=True, kw_only=True, tag=11):
    id: Id
    spec: ConfigSpec

    def audit_args(self) -> AuditArgs:
        return "config create", self.spec


class UpdateConfigObject(_Command, frozen=True, kw_only=True, tag=12):
    request_id: Id
    id: Id
    version: int
    spec: ConfigSpec
    renewal: Renewal | None = None

    def audit_args(self) -> AuditArgs:
        return "config update", ObjectRef(Kind.CONFIG, self.id)


class RemoveConfig(_Command, frozen=True, kw_only=True, tag=13):
    id: Id
    request_id: Id = ""
    """See `RemoveService.request_id`."""
    force: bool = False
    """Remove it even if a stack revision needs it."""

    def audit_args(self) -> AuditArgs:
        return "config rm", ObjectRef(Kind.CONFIG, self.id)


# -- Cluster -------------------------------------------------------------------------------------------------
class UpdateCluster(_Command, frozen=True, kw_only=True, tag=14):
    request_id: Id
    version: int
    spec: ClusterSpec
    rotate_worker_token: str = ""
    """Secret part of the new join token. Empty keeps the current token."""
    rotate_manager_token: str = ""
    rotate_unlock_key: bool = False
    unlock_key: str = ""
    """New unlock key, used if this update enables autolock or sets `rotate_unlock_key`."""
    rotation: RootRotation | None = None
    """Root CA rotation to start, or None if the settings do not require one."""
    rotation_base: int = 0
    """Cluster object version that the rotation is based on."""

    def audit_args(self) -> AuditArgs:
        # Audit rotations explicitly, because they matter when investigating a credential leak.
        if self.rotate_worker_token or self.rotate_manager_token:
            roles = (("worker", self.rotate_worker_token), ("manager", self.rotate_manager_token))
            return (f"swarm join-token --rotate {' and '.join(role for role, token in roles if token)}",)
        if self.rotate_unlock_key:
            return ("swarm unlock-key --rotate",)
        if self.rotation is not None:
            return ("swarm ca --rotate",)
        return ("swarm update",)


# -- Rebalancing ---------------------------------------------------------------------------------------------
class RebalanceService(_Command, frozen=True, kw_only=True, tag=15):
    """Spread a service's tasks evenly across eligible nodes. `at_once` is the number of tasks moved in
    parallel.

    Each task stops once its replacement is ready.
    """

    request_id: Id
    id: Id
    at_once: int = 1

    def audit_args(self) -> AuditArgs:
        return "service rebalance", ObjectRef(Kind.SERVICE, self.id)


class RebuildReplica(_Command, frozen=True, kw_only=True, tag=42):
    """Give up the data and the tasks of one replica of a stateful service, so that it starts empty."""

    request_id: Id
    id: Id
    slot: int
    force: bool = False
    """Proceed even if the replica may have the last copy of the data, or the budget would be exceeded."""

    def audit_args(self) -> AuditArgs:
        verb = "service rebuild --force" if self.force else "service rebuild"
        return verb, ObjectRef(Kind.SERVICE, self.id), str(self.slot)


# -- Network attachments -------------------------------------------------------------------------------------
class AttachContainer(_Command, frozen=True, kw_only=True, tag=16):
    """Attach a standalone container to an attachable network, or report its current names and state."""

    id: Id
    """Attachment ID."""
    node_id: Id
    network: str
    """Network ID or name."""
    name: str = ""
    aliases: tuple[str, ...] = ()
    address: str = ""
    """Requested IP address, or empty to allocate one."""
    stopped: bool = False

    def audit_args(self) -> AuditArgs:
        return "network connect", self.network


class DetachContainer(_Command, frozen=True, kw_only=True, tag=17):
    """Release the address of a stopped or removed container. Unknown attachments are ignored."""

    id: Id
    node_id: Id

    def audit_args(self) -> AuditArgs:
        return "network disconnect", self.id


# -- Updates and jobs ----------------------------------------------------------------------------------------
class PauseUpdate(_Command, frozen=True, kw_only=True, tag=18):
    """Pause a service's update or rollback. Task replacements in progress run to completion."""

    request_id: Id
    id: Id
    by: str = ""
    """Name of the user who paused the update, for display."""

    def audit_args(self) -> AuditArgs:
        return "service update --pause", ObjectRef(Kind.SERVICE, self.id)


class ResumeUpdate(_Command, frozen=True, kw_only=True, tag=19):
    """Resume a paused update or rollback."""

    request_id: Id
    id: Id
    promote: bool = False
    """Update the remaining tasks now, without waiting for the canaries."""

    def audit_args(self) -> AuditArgs:
        verb = "promote" if self.promote else "update --continue"
        return f"service {verb}", ObjectRef(Kind.SERVICE, self.id)


class RunService(_Command, frozen=True, kw_only=True, tag=20):
    """Run a job immediately, regardless of its schedule."""

    request_id: Id
    id: Id

    def audit_args(self) -> AuditArgs:
        return "service run", ObjectRef(Kind.SERVICE, self.id)


# -- Volumes -------------------------------------------------------------------------------------------------
class SetVolumePrimary(_Command, frozen=True, kw_only=True, tag=24):
    """Set a volume's primary node, without copying data.

    An empty `node_id` abandons the data, and the next task starts with an empty volume.
    """

    request_id: Id
    name: str
    node_id: Id = ""
    beside: str = ""
    """For a path relative to a Compose file, `PROJECT/PATH` as stored on the `Volume`."""
    is_new: bool = False
    """The volume has no data yet, so the node is only the first choice for its first task."""

    def audit_args(self) -> AuditArgs:
        if not self.node_id:
            return "volume forget", ObjectRef(Kind.VOLUME, self.name)
        return "volume set-primary", ObjectRef(Kind.VOLUME, self.name), ObjectRef(Kind.NODE, self.node_id)


class ReleaseVolumeCopy(_Command, frozen=True, kw_only=True, tag=40):
    """Remove terminated tasks whose containers prevent a node from deleting its stale volume copy."""

    request_id: Id
    name: str
    node_id: Id

    def audit_args(self) -> AuditArgs:
        return "volume rm --node", ObjectRef(Kind.NODE, self.node_id), ObjectRef(Kind.VOLUME, self.name)


class RemoveVolumeCopy(_Command, frozen=True, kw_only=True, tag=25):
    """Record that a node's engine has removed its copy of a volume."""

    request_id: Id
    name: str
    node_id: Id

    def audit_args(self) -> AuditArgs:
        return "volume rm --node", ObjectRef(Kind.NODE, self.node_id), ObjectRef(Kind.VOLUME, self.name)


class MoveVolume(_Command, frozen=True, kw_only=True, tag=26):
    """Start an asynchronous move of a volume, its tasks and their other volumes to another node."""

    request_id: Id
    """Also serves as the move ID."""
    name: str
    target: Id
    force: bool = False
    """Ignore disruption budgets. Also applies to a move to the same node that is already in progress."""

    def audit_args(self) -> AuditArgs:
        action = "volume move --force" if self.force else "volume move"
        return action, ObjectRef(Kind.VOLUME, self.name), ObjectRef(Kind.NODE, self.target)


class CancelVolumeMove(_Command, frozen=True, kw_only=True, tag=27):
    """Cancel a volume move. The volume stays on its primary node."""

    request_id: Id
    name: str

    def audit_args(self) -> AuditArgs:
        return "volume move --stop", ObjectRef(Kind.VOLUME, self.name)


class BackUpVolume(_Command, frozen=True, kw_only=True, tag=31):
    """Start an asynchronous backup of a volume to the cluster's backup repository."""

    request_id: Id
    """Also serves as the ID of the backup job."""
    name: str
    trust: bool = False
    """Mark the last backup as good although it is suspect, instead of taking a new one."""

    def audit_args(self) -> AuditArgs:
        return "volume backup --trust" if self.trust else "volume backup", ObjectRef(Kind.VOLUME, self.name)


class SetBackupPolicy(_Command, frozen=True, kw_only=True, tag=48):
    """Change a volume's backup schedule or retention policy. An empty field is left unchanged."""

    request_id: Id
    name: str
    schedule: str = ""
    keep: str = ""

    def audit_args(self) -> AuditArgs:
        settings = {"--schedule": self.schedule, "--keep": self.keep}
        flags = "".join(f" {flag} {value!r}" for flag, value in settings.items() if value)
        return f"volume backup{flags}", ObjectRef(Kind.VOLUME, self.name)


class RestoreVolume(_Command, frozen=True, kw_only=True, tag=32):
    """Start an asynchronous restore of a volume from a backup, on its primary node or another node."""

    request_id: Id
    """Also serves as the restore ID."""
    name: str
    target: Id
    backups: Mapping[str, VolumeBackup]
    """Backups of this volume and of the others that its tasks need on the same node, keyed by volume name."""
    source: str = ""
    """The volume that the backup for `name` was made from. The other volumes get their own backups."""
    source_stacks: tuple[str, ...] = ()
    """The stacks that are recorded in that backup."""
    skips_damaged: bool = False
    missing_backups: tuple[str, ...] = ()
    """The IDs of recorded backups that the repository doesn't list."""
    no_undo: bool = False
    """See `VolumeRestore.no_undo`."""

    def audit_args(self) -> AuditArgs:
        backup = self.backups[self.name].id
        return (
            f"volume restore --backup {backup} --node",
            ObjectRef(Kind.NODE, self.target),
            ObjectRef(Kind.VOLUME, self.name),
        )


class RestoreService(_Command, frozen=True, kw_only=True, tag=70):
    """Start an asynchronous restore of a service's volumes, each on its primary node."""

    request_id: Id
    """Also serves as the restore ID."""
    id: Id
    backups: Mapping[str, VolumeBackup]
    source_slot: int = 0
    """See `RestoreSignal`. 0 if the service is not stateful, and for an undo."""
    skips_damaged: bool = False
    others: tuple[ServiceRestore, ...] = ()
    """Further services in the same job. A volume that services share belongs to only one part."""
    missing_backups: tuple[str, ...] = ()
    """The IDs of recorded backups that the repository doesn't list."""
    no_undo: bool = False
    """See `VolumeRestore.no_undo`."""
    source: str = ""
    """The stack that the backups were made from, if it is another one."""
    source_volumes: Mapping[str, tuple[str, ...]] = {}
    """The volumes that they were made from, each with the stacks that its backup records."""

    def audit_args(self) -> AuditArgs:
        if self.source:
            return f"service restore --from {self.source}", ObjectRef(Kind.SERVICE, self.id)
        is_undo = any(backup.id.startswith(PREVIOUS_FILES_ID) for backup in self.backups.values())
        return "service restore --undo" if is_undo else "service restore", ObjectRef(Kind.SERVICE, self.id)


class StopVolumeJob(_Command, frozen=True, kw_only=True, tag=33):
    """Cancel a running backup or restore. The volume keeps its previous data."""

    request_id: Id
    name: str
    is_restore: bool = False

    def audit_args(self) -> AuditArgs:
        job = "restore" if self.is_restore else "backup"
        return f"volume {job} --stop", ObjectRef(Kind.VOLUME, self.name)


class ReplicateVolume(_Command, frozen=True, kw_only=True, tag=35):
    """Enable or reconfigure volume replication, and start an asynchronous sync.

    Fields set to None are unchanged.
    """

    request_id: Id
    """Also serves as the ID of the sync."""
    name: str
    every: int | None = None
    """Sync interval, in nanoseconds."""
    node_id: Id | None = None
    """Node that stores the replica. If empty, a node is chosen automatically."""
    take_over: int | None = None
    """Automatic failover delay, in nanoseconds. 0 disables failover."""

    def audit_args(self) -> AuditArgs:
        if self.node_id:
            node = ObjectRef(Kind.NODE, self.node_id)
            return "volume replicate --node", node, ObjectRef(Kind.VOLUME, self.name)
        return "volume replicate", ObjectRef(Kind.VOLUME, self.name)


class DisableVolumeReplication(_Command, frozen=True, kw_only=True, tag=36):
    """Disable replication of a volume and remove its replica."""

    request_id: Id
    name: str

    def audit_args(self) -> AuditArgs:
        return "volume replicate --rm", ObjectRef(Kind.VOLUME, self.name)


# -- Stacks --------------------------------------------------------------------------------------------------
DeployCommand = (
    CreateNetwork
    | CreateSecret
    | UpdateSecret
    | CreateConfig
    | UpdateConfigObject
    | CreateService
    | UpdateService
    | RemoveService
)
"""Commands that a stack deploy can contain."""


class DeployStack(_Command, frozen=True, kw_only=True, tag=21):
    """Apply the commands of a stack deploy atomically, and store the stack file.

    `parts` is empty if the client has already applied them individually.
    """

    request_id: Id
    spec: StackSpec
    services: Mapping[str, DeployedService] | None = None
    """Services as described by the file, keyed by name, for an unchanged stack. None uses the current
    services.
    """
    parts: tuple[DeployCommand | SetVolumePrimary, ...] = ()
    following: GitOpsState | None = None
    """None keeps the current GitOps settings."""
    version: int | None = None
    """Expected version of the stack object, or None to skip the check."""
    deployment: DeploymentOptions | None = None
    """Origin and policies of the resulting revision. If set, a deploy that changes nothing commits nothing.
    """
    trees: tuple[TreeUpdate, ...] = ()
    """The project's files. Volumes that are not listed keep their version."""
    values: Mapping[str, ValueChange] | None = None
    """None keeps the stack's records."""
    deployed_change: Id = ""
    """The `Environment.change_id` with which the whole project is deployed."""
    reviewed_change: Id = ""
    """The `Environment.change_id` up to which an administrator accepts the team members' changes."""

    def audit_args(self) -> AuditArgs:
        # Only the file is stored, after a service change or when a removed stack reappears.
        action = (
            "stack file" if self.services is not None and not (self.parts or self.trees) else "stack deploy"
        )
        return action, ObjectRef(Kind.STACK, self.spec.name)


class RenewStackRun(_Command, frozen=True, kw_only=True, tag=90):
    """Extend or end a run of `docker stack deploy`. A node sends it, and the run has its author's rights."""

    run: RunRef
    is_finished: bool = False

    def audit_args(self) -> AuditArgs:
        return "stack deploy", ObjectRef(Kind.STACK, self.run.stack)


class RollbackStack(_Command, frozen=True, kw_only=True, tag=41):
    """Deploy an earlier revision of a stack as a new revision."""

    request_id: Id
    name: str
    to: int = 0
    """Revision number, or 0 for the last successful revision before the current one."""
    reason: str = ""
    """For a Git stack, the reason to record for the abandoned commit."""
    images: Mapping[str, str] = {}
    """The original image IDs of the services whose tags have moved, by service name."""
    files: Mapping[str, tuple[str, ...] | None] = {}
    """By volume, the mounted subpaths that change, or None if its node lacks the revision's files.

    A volume is absent if its node did not respond.
    """
    local_user: str = ""
    """See `Origin.user`."""
    is_automatic: bool = False
    """Keeps new passwords and upgraded databases. Only the leader sets it, so it needs no feature level."""

    def audit_args(self) -> AuditArgs:
        action = f"stack rollback --to {self.to}" if self.to else "stack rollback"
        return action, ObjectRef(Kind.STACK, self.name)


class SetStackRepository(_Command, frozen=True, kw_only=True, tag=23):
    """Store a stack's GitOps repository and sync state."""

    request_id: Id
    name: str
    following: GitOpsState
    version: int = 0
    """Expected version of the stack object, or 0 for a new stack."""
    logins: Mapping[str, str] = {}
    """Added to `Stack.sync_logins`."""
    reviewed_change: Id = ""
    """As in `DeployStack`."""

    def audit_args(self) -> AuditArgs:
        return "stack deploy --git", ObjectRef(Kind.STACK, self.name)


class RemoveStack(_Command, frozen=True, kw_only=True, tag=22):
    """Delete the stored stack file and the revision history. The stack's services are not removed."""

    request_id: Id
    name: str
    repository_only: bool = False
    """Only stop syncing the stack from its repository, and keep its file and history."""

    def audit_args(self) -> AuditArgs:
        return "stack unfollow" if self.repository_only else "stack rm", ObjectRef(Kind.STACK, self.name)


class ChangeVariables(_Command, frozen=True, kw_only=True, tag=80):
    """Set or remove some of a project's stored variables and files."""

    request_id: Id
    name: str
    values: Mapping[str, bytes | None]
    """None removes a value."""

    def audit_args(self) -> AuditArgs:
        action = "unset" if {*self.values.values()} == {None} else "set"
        return (
            f"project env {action}",
            ObjectRef(Kind.STACK, self.name),
            format_names(sorted(self.values), 20),
        )


class ApplyVariables(_Command, frozen=True, kw_only=True, tag=82):
    """Give a project's services, as they run, the stored values that they lack."""

    request_id: Id
    name: str
    change_id: Id = ""
    """If set, the `Environment.change_id` that the caller has previewed."""
    source: DeploymentSource = DeploymentSource.API
    rollback_on_failure: bool = False
    local_user: str = ""
    """See `Origin.user`."""

    def audit_args(self) -> AuditArgs:
        return "project env apply", ObjectRef(Kind.STACK, self.name)


VARIABLES_READ = "read the variables of"
UNCHANGED = "(unchanged)"
"""Ends the audit entry of an update that left its service, secret or config as it was."""


class RecordVariablesRead(_Command, frozen=True, kw_only=True, tag=81):
    """Record in the audit log that a project's stored values are read. Changes no other state."""

    request_id: Id
    name: str

    def audit_args(self) -> AuditArgs:
        return VARIABLES_READ, ObjectRef(Kind.STACK, self.name)


# -- Teams ---------------------------------------------------------------------------------------------------
class ChangeTeams(_Command, frozen=True, kw_only=True, tag=28):
    """Change teams, their members or the members' credentials."""

    request_id: Id
    change: TeamChange

    def audit_args(self) -> AuditArgs:
        return (self.change,)


class RecordFailedLogins(_Command, frozen=True, kw_only=True, tag=34):
    """Record failed password sign-ins in the audit log. Changes no other state."""

    request_id: Id
    people: Mapping[str, int]
    """Failure count per user. Unknown usernames are counted under the empty string."""

    def audit_args(self) -> AuditArgs:
        counts = [f"{count} for {user or 'unknown users'}" for user, count in sorted(self.people.items())]
        suffix = ""
        if len(counts) > MAX_AUDIT_USERS:
            suffix = f" and {len(counts) - MAX_AUDIT_USERS} others"
        return (f"failed sign-ins: {', '.join(counts[:MAX_AUDIT_USERS])}{suffix}",)


# -- Authorization -------------------------------------------------------------------------------------------
UserCommand = (
    CreateService
    | UpdateService
    | RemoveService
    | CreateNetwork
    | RemoveNetwork
    | CreateSecret
    | UpdateSecret
    | RemoveSecret
    | CreateConfig
    | UpdateConfigObject
    | RemoveConfig
    | RebalanceService
    | RebuildReplica
    | PauseUpdate
    | ResumeUpdate
    | RunService
    | DeployStack
    | RollbackStack
    | RemoveStack
    | ChangeVariables
    | ApplyVariables
    | RecordVariablesRead
    | BackUpVolume
    | SetBackupPolicy
    | RestoreVolume
    | RestoreService
    | StopVolumeJob
    | ChangeTeams
)
"""Commands that team members may issue, subject to the leader's per-object authorization."""


AdministratorCommand = (
    UpdateNode
    | RemoveNode
    | RebootNodes
    | CancelMaintenance
    | ResumeMaintenance
    | UpgradeCluster
    | CancelUpgrade
    | EnableClusterBackups
    | ControlClusterBackups
    | UpdateCluster
    | AttachContainer
    | DetachContainer
    | SetStackRepository
    | SetVolumePrimary
    | ReleaseVolumeCopy
    | RemoveVolumeCopy
    | MoveVolume
    | CancelVolumeMove
    | ReplicateVolume
    | DisableVolumeReplication
    | RecordFailedLogins
    | RenewStackRun
)
"""Commands restricted to administrators and nodes."""


class AsUser(_Command, frozen=True, kw_only=True, tag=29):
    """Run a command on behalf of a team member. The leader authorizes it based on the resulting changes."""

    person: str
    command: UserCommand

    def audit_args(self) -> AuditArgs:
        return self.command.audit_args()


UnattributedCommand = UserCommand | AdministratorCommand | AsUser


class AttributedCommand(_Command, frozen=True, kw_only=True, tag=30):
    """Command with the name of its issuer, which is recorded in the audit log along with the changes."""

    by: str
    command: UnattributedCommand
    user: str = ""
    """The team user who issued the command. Empty on an administrative address, where roles don't apply."""
    selection: tuple[str, str] = ("", "")
    """The issuer's cluster flags and project flags, for the suggestions in errors and warnings."""


Command = UnattributedCommand | AttributedCommand


# -- Response ------------------------------------------------------------------------------------------------
