"""The manifest: everything that a deployment depends on, apart from the state of the cluster.

Clients render stack files and Compose projects into a manifest. The planner's behavior depends only on the
manifest, never on the command that produced it. A manifest contains secret data and registry credentials, so
it is never stored, logged or returned.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Literal

from msgspec.structs import replace

from shoal.deploy.data import DataRequirements
from shoal_common.api.stacks.deployments import DeploymentOptions
from shoal_common.api.stacks.variables import StoredUse
from shoal_common.api.storage.file_deliveries import TreeUpdate
from shoal_common.api.values import Value
from shoal_common.api.variable_uses import ServiceUses
from stack_specs.conversion.plan_note import PlanNote
from stack_specs.conversion.requests import StackRequests
from stack_specs.errors import FieldError, StackError, format_key_path

LOCATED_KEYS = ("image", "build", "volumes", "ports", "environment", "labels", "command")
"""Service keys that planning errors refer to. See `Manifest.locations`."""

ResolveImage = Literal["always", "changed", "never"]


class StackFile(Value, frozen=True, kw_only=True):
    """The stack file to store with the deployment."""

    text: str = ""
    variables: Mapping[str, str | None] = {}
    """The variables that the file uses. Secret values are None."""
    is_project: bool = False
    directory: str = ""
    """Project directory as HOST:PATH. Empty keeps the stored value."""
    author: str = ""
    """Display name, such as USER@HOST. Defaults to the authenticated caller."""
    unset_variables: tuple[str, ...] = ()
    """Variables that the file uses but that have no value. Dropping a stored value requires confirmation."""
    env_files: tuple[str, ...] | None = None
    """See `StackSpec.env_files`."""
    stored: StoredUse | None = None
    """None if the project has no stored variables."""
    uses: Mapping[str, ServiceUses] = {}
    """Without stored variables, where the first ones would go. Empty if that is not known."""


class ValueSource(Value, frozen=True, kw_only=True):
    """Where some of a project's values come from. See `shoal.deploy.planner.stale_values`."""

    kind: Literal["variables", "env_file", "secret", "config"]
    scope: str = ""
    """The path of an `env_file` in the project, or the name of a secret or config."""
    values: Mapping[str, str | None] = {}
    """None for an unset variable. Secrets and configs have their data in the manifest's objects.

    The ignored files of read-only mounts are configs without a scope, with a digest for each path.
    """
    builds: Mapping[str, tuple[str, ...]] = {}
    """By variable, the full names of the services that have it as a build argument."""
    file: str = ""
    age: int | None = None
    """The time in ns since `file` was edited. None unless the values are from an untracked file."""


class Location(Value, frozen=True, kw_only=True):
    file: str = ""
    line: int | None = None


class Policies(Value, frozen=True, kw_only=True):
    """How to reconcile the desired objects with the deployed ones. Services are named by their keys in the
    file. The defaults are those of `stack deploy`.
    """

    prune: bool = False
    """Remove deployed services that the manifest does not define."""
    resolve_image: ResolveImage = "always"
    """When to resolve image tags to digests."""
    rotate: bool = False
    """Replace the data of any changed secret or config, not only of those that set `rotate`."""
    node_images: bool = False
    """Copy images that are in no registry from the nodes that have them."""
    require_images: bool = False
    """Reject an image that is neither in a registry nor on a node. Ignored if tags are never resolved."""
    pulled_images: bool = False
    """With `resolve_image="changed"`, use images that the connected node pulled since the last deploy."""
    only: tuple[str, ...] | None = None
    """The services to deploy, or None for all. The others are neither updated nor pruned."""
    no_recreate: bool = False
    """Deploy only the services that do not exist yet."""
    no_start: bool = False
    """Leave a service stopped instead of giving it new tasks."""
    untouched: tuple[str, ...] = ()
    """Services that the manifest omits but that must not be pruned, such as those of inactive profiles."""
    recreate: tuple[str, ...] = ()
    """Services whose tasks are replaced even if nothing has changed."""
    restart_exited: bool = False
    """Replace the tasks of services that have exited and will not restart by themselves.

    Failed jobs and pre-start hooks are rerun regardless.
    """
    keep_replicas: bool = False
    """Keep the replica counts of deployed services, unless either count is zero."""
    reuse_images: tuple[str, ...] = ()
    """Services that keep their deployed image, because the client cannot build it."""
    reuse_mounts: Mapping[str, tuple[str, ...]] = {}
    """By service, the container paths that keep their deployed mount, config or secret."""
    strict: bool = False
    """Reject an update whose tasks no node can run, instead of warning about it."""


class Manifest(Value, frozen=True, kw_only=True):
    """The desired state of a stack."""

    stack: str
    objects: StackRequests
    """Networks, secrets, configs and services, including services that are not selected."""
    file: StackFile = StackFile()
    registry_auth: Mapping[str, str] = {}
    """X-Registry-Auth values by service key."""
    policies: Policies = Policies()
    options: DeploymentOptions = DeploymentOptions()
    """The source, and the policies that apply after the commit, such as rollback on failure."""
    data: DataRequirements = DataRequirements()
    notes: tuple[PlanNote, ...] = ()
    """Notes from rendering, which the plan repeats."""
    locations: Mapping[str, Location] = {}
    """Source locations by key path, such as "services.web.image". Optional."""
    trees: tuple[TreeUpdate, ...] = ()
    """The files of a project's writable mounts. To apply the manifest, they must have been uploaded."""
    values: tuple[ValueSource, ...] = ()
    restarted: Mapping[str, dict[str, Any]] = {}
    """Makes this a restart, which changes only files: the new specs of deployed services, by full name.

    They are used only if a file changes. The stored stack file stays as it is.
    """
    restarted_versions: Mapping[str, int] = {}
    """The versions of the services that those specs are based on."""

    def __repr__(self) -> str:
        return f"Manifest(stack={self.stack!r})"

    def locate_error(self, error: FieldError) -> StackError:
        """Add the closest known source location to an error, falling back to that of its service."""
        location = self.locations.get(format_key_path(error.path[:3]))
        if location is None:
            services = (
                service
                for service in self.objects.services
                if error.path[:2] == ("services", service.stack_name)
            )
            location = next((Location(file=s.file, line=s.line) for s in services), Location())
        return StackError(
            file=location.file,
            line=location.line,
            path=error.path,
            problem=error.problem,
            remedy=error.remedy,
        )


def select_files(requests: StackRequests, specs: Iterable[Mapping[str, Any]]) -> StackRequests:
    """Drop the secrets and configs that none of the service specs uses."""
    containers = [spec["TaskTemplate"].get("ContainerSpec") or {} for spec in specs]
    secrets, configs = (
        {
            reference[f"{kind}Name"]
            for container in containers
            for reference in container.get(f"{kind}s") or ()
        }
        for kind in ("Secret", "Config")
    )
    return replace(
        requests,
        secrets=tuple(request for request in requests.secrets if request.name in secrets),
        configs=tuple(request for request in requests.configs if request.name in configs),
    )
