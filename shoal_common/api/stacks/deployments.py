"""Stack revisions and their deployments.

A `Revision` is the immutable record of what a deploy committed. Its `Deployment` has the same ID and tracks
the rollout. They are separate objects, so that a status change neither rewrites the revision nor invalidates
a plan.
"""

import enum
from collections.abc import Iterable, Mapping, Sequence

from shoal_common.api.ids import Id
from shoal_common.api.specs import SECOND
from shoal_common.api.stacks.gitops import Commit
from shoal_common.api.stacks.origins import Origin
from shoal_common.api.states import Kind
from shoal_common.api.values import Value
from shoal_common.text.humanize import join_names
from shoal_common.text.suggestion import Suggestion

PROTECT_REVISIONS_LABEL = "io.shoal.protect-revisions"
"""Cluster label. If `true`, removing a revision's secret or config must be forced. New clusters set it."""
DEFAULT_PROGRESS_DEADLINE = 600 * SECOND
REQUESTS_FAILING = "requests_failing"
"""Code of a deployment after which nearly all requests fail. See `manager.orchestrator.releases.requests`."""
SITE_DOWN = "site_down"
"""Code of a deployment after which requests fail or hang, maybe for another reason. It causes no rollback."""
PATHS_FAILING = "paths_failing"
"""Code of a successful deployment after which only some paths fail."""
VISIT_FAILED = "visit_failed"
"""Code of a deployment after which a route that worked fails. See `manager.deployments.evidence`."""
DOWNTIME_CODES = (REQUESTS_FAILING, SITE_DOWN)
REQUEST_CODES = (*DOWNTIME_CODES, PATHS_FAILING)
AUTOMATIC_AUTHOR = "Shoal"
"""The author of what no user requested, such as the rollback of a failed release."""
MAX_NAMED_SERVICES = 5
"""In the description of a revision, for each kind of change."""
MAX_DEPLOY_BYTES = 32 * 1024 * 1024
"""Maximum size of an encoded request to check, plan or deploy a stack, including its secrets and configs."""


class DeploymentSource(enum.StrEnum):
    """What created a revision."""

    API = "api"
    CLI = "cli"
    CONSOLE = "console"
    DOCKER = "docker"
    """A run of `docker stack deploy`. See `shoal_common.api.stacks.runs`."""
    GIT = "git"
    ROLLBACK = "rollback"
    DRIFT = "drift"
    """Changes made outside a deploy, saved before the next deploy overwrites them."""


class DeploymentState(enum.StrEnum):
    RUNNING = "running"
    SUCCESSFUL = "successful"
    FAILED = "failed"
    SUPERSEDED = "superseded"
    """A newer revision was committed before the rollout finished."""


class RevisionOutcome(enum.StrEnum):
    """What became of a revision. Derived from the stack's state, and never stored."""

    LIVE = "live"
    DEPLOYING = "deploying"
    OUTGOING = "outgoing"
    """The last successful revision, while a newer one is being deployed."""
    REPLACED = "replaced"
    ROLLED_BACK = "rolled back"
    """Undone after it failed or before it finished. A successful revision is only ever replaced."""
    FAILED = "failed"
    DRIFT = "drift"
    """Changes made outside a deploy, which have no revision yet."""


class RevisionHealth(enum.StrEnum):
    """What is wrong with a service of the live revision, the worst first. Derived, and never stored."""

    DOWN = "down"
    """Nearly all of its requests have been failing since the deployment."""
    CHECKING = "checking"
    """Its requests were failing, and it is too early to tell whether the deployment has ended that."""
    DEGRADED = "degraded"


class DeploymentOptions(Value, frozen=True, kw_only=True):
    """The origin of a deploy, and its policies for the work that follows the commit."""

    source: DeploymentSource = DeploymentSource.API
    commit: Commit = Commit()
    """The commit of a Git sync. Defaults to the one in `DeployStack.following`."""
    origin: Origin = Origin()
    """What the client reported. A rollback has the commit of the revision that it restores."""
    rollback_on_failure: bool = False
    default_failure_actions: tuple[str, ...] = ()
    """The services whose file sets no `failure_action`. Their specs have a default in its place."""
    progress_deadline: int = DEFAULT_PROGRESS_DEADLINE
    """Time in ns that the rollout may go without progress before it fails."""
    restart_dependents: bool = False
    """Restart the services that ask for it once their dependencies have been updated."""
    restart_only: tuple[str, ...] = ()
    """Limits those restarts to the named services, if the deploy selects some."""
    remove_old_images: bool = False
    is_for_run: bool = False
    """True if it only prepares the dependencies of a `project run`, and so is not a release."""
    rollback_to: int = 0
    """For a rollback, the number of the revision that it restores."""
    manifest_digest: str = ""
    """For a Git commit, a hash of the rendered objects. Never exposed, because it covers secret data."""


class FileVersion(Value, frozen=True, kw_only=True):
    """A version of a secret or config that a revision uses. The data stays in the secret or config."""

    kind: Kind
    id: Id
    name: str
    number: int = 1


class ChangeSummary(Value, frozen=True, kw_only=True):
    """Names of the services that a revision changed."""

    created: tuple[str, ...] = ()
    updated: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    files: tuple[str, ...] = ()
    """Those of the updated services whose writable mounts changed."""


class Revision(Value, frozen=True, kw_only=True, tag="revision", tag_field="t"):
    """The state of a stack after a deploy. Never modified, so `version` is the Raft index of that deploy."""

    id: Id
    """See `revision_id`."""
    version: int = 0
    created_at: int = 0
    updated_at: int = 0
    stack: str = ""
    number: int = 0
    request_id: Id = ""
    """The idempotency key of the deploy."""
    author: str = ""
    """The authenticated caller, as shown in the audit log."""
    team_member: str = ""
    """The user whose permissions the deploy was admitted under; empty for an administrator."""
    changed_at: int = 0
    """For drift, the time of the last change. `created_at` is when a deploy saved it."""
    administrator: str = ""
    """The user who deployed with a team's `admin` role, which can be revoked."""
    options: DeploymentOptions = DeploymentOptions()
    rollback_from: int = 0
    """For a rollback, the number of the revision that it abandoned."""
    summary: ChangeSummary = ChangeSummary()
    files: tuple[FileVersion, ...] = ()
    images: tuple[str, ...] = ()
    updated_images: Mapping[str, str] = {}
    """The images of the first updated services, for the audit log."""
    trees: Mapping[str, str] = {}
    """The version of the project's files in each volume. See `shoal_common.api.storage.file_deliveries`."""
    content: bytes = b""
    """The stack file, services and networks, packed by `manager.queries.stacks.revisions`. May contain
    passwords.
    """

    @property
    def origin(self) -> Origin:
        """The origin to display, whether the revision came from a client or from a Git sync."""
        origin, synced = self.options.origin, self.options.commit
        if origin.commit or not synced.id:
            return origin
        return Origin(commit=synced.id, subject=synced.subject, is_dirty=False, user=origin.user)

    # The default repr would write the content to logs.
    def __repr__(self) -> str:
        return f"Revision(id={self.id})"


class PendingRestart(Value, frozen=True, kw_only=True):
    """A service to restart once its dependencies have finished updating."""

    service: str
    """Service name."""
    after: tuple[str, ...] = ()
    """Names of the dependencies."""


class ObservedImage(Value, frozen=True, kw_only=True):
    """The image that a task ran. Engines compute IDs differently, so they are comparable only per node."""

    node_id: Id
    image_id: str


class Deployment(Value, frozen=True, kw_only=True, tag="deployment", tag_field="t"):
    """The rollout status of the revision with the same ID. Removed along with that revision."""

    id: Id
    version: int = 0
    created_at: int = 0
    updated_at: int = 0
    stack: str = ""
    number: int = 0
    state: DeploymentState = DeploymentState.RUNNING
    code: str = ""
    """Stable reason code for the state."""
    message: str = ""
    deadline: int = 0
    """Time at which the deployment fails unless it makes progress; 0 until the controller sets it."""
    finished_at: int = 0
    """Set by `apply` when the state leaves RUNNING, and when the deployment fails its probation."""
    services: Mapping[str, Id] = {}
    """IDs of the services whose rollout decides the outcome, by name."""
    pending_restarts: tuple[PendingRestart, ...] = ()
    pending_image_cleanup: bool = False
    probation: tuple[Id, ...] = ()
    """Services that can still fail the deployment after its success. See `manager.deployments.probation`."""
    observed_images: Mapping[str, ObservedImage] = {}
    """The images of the services that have no digest, by service name. Recorded by the next deploy."""
    observed_trees: Mapping[str, str] = {}
    """The versions that `Revision.trees` lacks because a release before 1.2 recorded it. Recorded by the next
    deploy.
    """
    was_undone: bool = False
    """True if the services' own rollbacks undid all of its changes. Recorded by the next deploy."""
    working_routes: tuple[str, ...] = ()
    """The hostnames and paths that answered Shoal's latest visit below 500."""
    failing_routes: Mapping[str, str] = {}
    """Those that did so before the rollout and no longer do, with the names of their services."""


class DeploymentRecord(Value, frozen=True, kw_only=True):
    """The start or an outcome of a deployment, as the audit log keeps it after the revision is gone."""

    number: int
    state: DeploymentState = DeploymentState.RUNNING
    message: str = ""
    started_at: int = 0
    summary: ChangeSummary = ChangeSummary()
    images: Mapping[str, str] = {}
    commit: str = ""
    rollback_to: int = 0

    @property
    def is_outcome(self) -> bool:
        return self.state is not DeploymentState.RUNNING

    @property
    def services(self) -> list[str]:
        return sorted((*self.summary.created, *self.summary.updated, *self.summary.removed))


def revision_id(stack: str, number: int) -> Id:
    """Return the ID of a revision and its deployment."""
    return f"{stack}/{number}"


def format_rollback_command(stack: str, *, is_project: bool) -> Suggestion:
    """Return the command that restores a stack's previous revision, from any directory."""
    return Suggestion("rollback", project=stack) if is_project else Suggestion("stack rollback", stack)


def describe_kept_databases(names: Iterable[str]) -> str:
    return f"The rollback leaves out {', '.join(names)}, whose data the earlier image may no longer read"


def describe_other_changes(names: Sequence[str]) -> str:
    """Return why a failed release is held, as a clause that follows "because"."""
    listed = [*names[:3], f"{len(names) - 3} more"] if len(names) > 4 else names
    return f"the release also changes or runs {join_names(listed)}"
