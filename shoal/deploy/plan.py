"""The plan for a manifest, and the bodies of the plan and apply routes.

A plan contains no secret data or credentials. Clients format it and never derive requests from it: apply
takes the manifest and plans again.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from shoal.deploy.data import PlacementPlan
from shoal.deploy.manifest import Manifest
from shoal_common.api.values import Value
from stack_specs.conversion.plan_note import PlanNote
from stack_specs.writing.difference import FieldChange

CREATE, UPDATE, REMOVE, KEEP, REJECTED = "create", "update", "remove", "keep", "refused"
"""Step actions."""

VARIABLES_CHANGED = "variables_changed"
"""Rejection code of a manifest that was not rendered from the current stored variables."""

# Confirmation codes.
DRIFT = "drift"
"""The deployment reverts manual changes to services."""
LOST_VARIABLES = "lost_variables"
"""Variables that were set at the last deploy are now unset."""
STALE_VALUES = "stale_values"
"""An untracked file would undo a change that another checkout made after the file was last edited."""
REPLACED_VALUES = "replaced_values"
"""An untracked file was edited after another checkout's change, but has a value from before that change."""
LOST_VALUES = "lost_values"
"""The switch to or from stored variables drops a deployed value."""
MEMBER_VALUES = "member_values"
"""An administrator deploys restricted settings with stored values that a team member has changed."""
OTHER_ENV_FILES = "other_env_files"
"""The deployment removes a hostname, and its variables come from elsewhere than those of the last one."""
AMBIGUOUS_DATA = "ambiguous_data"
"""Data exists on several nodes. Only an entry in the request's choices resolves this."""
UNREACHABLE_DATA = "unreachable_data"
"""A service starts with empty data, although an unreachable node may have it."""
SHARED_VOLUME = "shared_volume"
"""Several tasks will write to a volume that one task now uses exclusively."""
UNUSED_DATA = "unused_data"
"""A volume with data is no longer mounted, for example because it was renamed."""
REPLICA_OUTAGE = "replica_outage"
"""Scaling down removes the primary or the majority of a stateful service."""
PRUNE_ALL = "prune_all"
"""The manifest has none of the deployed services, so pruning removes all of them."""
OTHER_SERVICES = "other_services"
"""A changed secret, config or file also reaches a running service that is not selected."""
OVERRIDE_GIT = "override_git"
"""The stack is synced from Git, so the next commit overwrites this deployment."""


class PlanStep(Value, frozen=True, kw_only=True):
    """The planned action for one stack object."""

    kind: str
    name: str
    action: str
    id: str = ""
    """Empty if the object does not exist yet."""
    changes: tuple[FieldChange, ...] = ()
    restart_count: int = 0
    """Number of tasks that will restart."""
    stop_count: int = 0
    """Number of tasks that will stop without a replacement."""
    note: str = ""
    data: tuple[str, ...] = ()
    """For a service, a line for each mount whose data is new or is treated differently."""
    is_held_on_failure: bool = False
    """True if the plan's other changes rule out the service's default rollback, as `note` then says."""
    specs: tuple[Any, Any] | None = None
    """Current and desired spec of an updated service, both normalized."""
    options: tuple[Any, Any] | None = None
    """Current and desired Shoal-specific options of an updated service."""


class PlannedService(Value, frozen=True, kw_only=True):
    """A selected service."""

    name: str
    key: str
    """The service's key in the file."""
    id: str = ""
    """Empty if the service does not exist yet."""
    job_iteration: int = 0
    """The job's last run before the deployment."""
    restarts_after: str = ""
    """Key of the dependency whose update restarts this service."""


class Rejection(Value, frozen=True, kw_only=True):
    """The reason why a manifest cannot be deployed."""

    code: str
    message: str
    """The complete message for a terminal, including any source location."""
    reason: str = ""
    """The message without the source location or the "Error response from daemon" prefix, for an editor."""
    details: Mapping[str, Any] = {}
    service: str = ""
    """Key of the service at fault, if any."""
    line: int | None = None


class Confirmation(Value, frozen=True, kw_only=True):
    """A consequence that the apply request must accept by listing `code` in its confirmations."""

    code: str
    message: str
    names: tuple[str, ...] = ()
    """The services, variables or data source that it concerns."""
    choices: tuple[str, ...] = ()
    """For `AMBIGUOUS_DATA`, the names of the nodes that have the data."""


class Precondition(Value, frozen=True, kw_only=True):
    """The state that a plan was based on. Apply fails with `plan_stale` if it has changed."""

    stack_version: int = 0
    """Version of the stored stack file, or 0 if there is none."""
    versions: Mapping[str, int] = {}
    """Spec versions of the services, secrets and configs that the plan covers, by ID."""
    variables: str = ""
    """The `change_id` of the stored variables."""


class ResolvedImage(Value, frozen=True, kw_only=True):
    """The result of a registry lookup."""

    digest: str
    """Empty if the lookup failed."""
    platforms: tuple[Mapping[str, str], ...] = ()


class Plan(Value, frozen=True, kw_only=True):
    """What applying a manifest would do. If planning stopped early, there is a rejection or an
    `AMBIGUOUS_DATA` confirmation, and no steps.
    """

    stack: str
    steps: tuple[PlanStep, ...] = ()
    """In deployment order."""
    services: tuple[PlannedService, ...] = ()
    """In deployment order."""
    orphans: tuple[str, ...] = ()
    """Names of deployed services that the manifest does not define and that are not pruned."""
    warnings: tuple[str, ...] = ()
    """Excludes `manifest.objects.warnings`, which the client already has."""
    shared_volumes: tuple[str, ...] = ()
    """The warnings that are about volumes with several writers."""
    notes: tuple[PlanNote, ...] = ()
    rejection: Rejection | None = None
    confirmations: tuple[Confirmation, ...] = ()
    placement: PlacementPlan = msgspec.field(default_factory=PlacementPlan)
    precondition: Precondition = Precondition()
    digests: Mapping[str, ResolvedImage] = {}
    """By image reference."""
    is_file_changed: bool = False
    """True if the stack file, its variables or a login differ from the stored ones, or no file is stored."""
    follows_failure: bool = False
    """True if the last deploy failed. Applying the plan then records a revision, even without changes."""

    @property
    def has_changes(self) -> bool:
        """True if any object changes."""
        return any(step.action != KEEP for step in self.steps)


class PlanRequest(Value, frozen=True, kw_only=True):
    """Body of `POST /shoal/stacks/{name}/plan`."""

    manifest: Manifest
    choices: Mapping[str, str] = {}
    """For data on several nodes, the name or ID of the node to use, by volume name or path."""


class ApplyRequest(PlanRequest, frozen=True, kw_only=True):
    """Body of `POST /shoal/stacks/{name}/deployments`."""

    digests: Mapping[str, ResolvedImage] = {}
    """The plan's digests, so that a tag that has moved since does not change the result."""
    confirmations: tuple[str, ...] = ()
    """Codes of the accepted confirmations."""
    idempotency_key: str = ""
    precondition: Precondition | None = None


class ApplyResult(Value, frozen=True, kw_only=True):
    """The outcome of a deployment."""

    revision: int = 0
    """Number of the new revision, or of the current one if nothing changed. 0 without revision history."""
    changed: bool = False
    services: Mapping[str, str] = {}
    """Service IDs by name."""
    steps: tuple[PlanStep, ...] = ()
    warnings: tuple[str, ...] = ()
