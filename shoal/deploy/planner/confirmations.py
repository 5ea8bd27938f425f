"""The consequences of a plan that the user must accept. Performs no I/O."""

from collections.abc import Iterator, Mapping, Sequence

from shoal.client.connection.client import Json
from shoal.deploy import plan
from shoal.deploy.data import PlacementPlan
from shoal.deploy.manifest import Manifest
from shoal.deploy.plan import Confirmation, PlanStep
from shoal.deploy.planner.existing import ExistingStack
from shoal.deploy.planner.policies import find_omitted_backup_options
from shoal_common.api.stacks.deployments import DeploymentSource
from shoal_common.api.stacks.project_data import is_stopped_json
from shoal_common.api.storage.volume_backups import BACKUP_OPTIONS
from shoal_common.text.suggestion import Suggestion


def confirm_placement(placement: PlacementPlan) -> Iterator[Confirmation]:
    if data := placement.ambiguous:
        yield Confirmation(
            code=plan.AMBIGUOUS_DATA, message=data.message, names=(data.source,), choices=data.nodes
        )
    for warning in placement.data_warnings:
        yield Confirmation(code=plan.UNREACHABLE_DATA, message=warning)


def confirm_shared_volumes(findings: Sequence[Json]) -> Iterator[Confirmation]:
    """`findings` are the dry run's warnings about volumes with several writers."""
    for message in dict.fromkeys(
        finding["Message"] for finding in findings if finding.get("EndsExclusiveUse")
    ):
        yield Confirmation(code=plan.SHARED_VOLUME, message=message)


def confirm_lost_variables(
    manifest: Manifest, stored_file: Mapping[str, Json], steps: Sequence[PlanStep]
) -> Iterator[Confirmation]:
    previous = stored_file.get("Variables") or {}
    lost = tuple(name for name in manifest.file.unset_variables if name in previous)
    if lost and any(step.action != plan.KEEP for step in steps):
        author = stored_file.get("Author") or "someone"
        message = f"{author} set {', '.join(lost)} in the last deploy, but this deploy does not"
        yield Confirmation(code=plan.LOST_VARIABLES, message=message, names=lost)


def confirm_drift(
    manifest: Manifest, stored_file: Mapping[str, Json], existing: ExistingStack, steps: Sequence[PlanStep]
) -> Iterator[Confirmation]:
    """Replica counts are not drift: as in Compose, `stop` and `scale` only last until the next deploy."""
    changed = {
        step.name for step in steps if step.kind == "service" and step.action in (plan.UPDATE, plan.REMOVE)
    }
    # A backup option that the file omits is not reverted.
    kept = {(name, f"Shoal.{field}") for name in changed for field in BACKUP_OPTIONS.values()}
    kept -= {(step.name, change.path) for step in steps for change in step.changes}
    if stored_file.get("LastDeployFailed"):
        changed = {name for name in changed if not _was_rolled_back_automatically(existing.services[name])}
    drifted = dict.fromkeys(
        name.removeprefix(f"{manifest.stack}_")
        for difference in stored_file.get("Differences") or ()
        if (name := difference["Service"]) in changed
        and difference.get("Path") != "Mode.Replicated.Replicas"
        and (name, difference.get("Path")) not in kept
        and not is_stopped_json(existing.services[name]["Spec"])
    )
    if drifted:
        message = f"this will revert manual changes made to {', '.join(drifted)} since the last deploy"
        yield Confirmation(code=plan.DRIFT, message=message, names=tuple(drifted))


def _was_rolled_back_automatically(service: Json) -> bool:
    """Unlike a manual rollback, an automatic one leaves no previous spec."""
    state: str = (service.get("UpdateStatus") or {}).get("State", "")
    return state.startswith("rollback_") and not service.get("PreviousSpec")


def warn_about_written_back(
    manifest: Manifest, stored_file: Mapping[str, Json], steps: Sequence[PlanStep]
) -> Iterator[str]:
    """`service update` writes its change to the stored file, but the CLI deploys a local file.

    This is not a confirmation, because scripts that update a service and then deploy must not fail.
    """
    if manifest.options.source is not DeploymentSource.CLI:
        return
    paths = {(step.name, path) for step in steps for path in _iter_changed_paths(step)}
    results = {(step.name, change.path): change.after for step in steps for change in step.changes}

    def keeps_count(item: Json) -> bool:
        """Starting a stopped service also changes its replicas."""
        if item["Path"] != "Mode.Replicated.Replicas":
            return False
        return results[item["Service"], item["Path"]] == str(item["Replicas"])

    names = dict.fromkeys(
        item["Service"].removeprefix(f"{manifest.stack}_")
        for item in stored_file.get("WrittenBack") or ()
        if (item["Service"], item["Path"]) in paths and not keeps_count(item)
    )
    if names:
        yield (
            f"this deploy reverts manual changes to {', '.join(names)} that are only in the cluster's "
            "copy of the file"
        )


def warn_about_kept_backup_options(manifest: Manifest, existing: ExistingStack) -> Iterator[str]:
    for request in manifest.objects.services:
        if keys := find_omitted_backup_options(request, existing.services.get(request.name)):
            yield (
                f"service {request.name} keeps backup settings that the file omits ({', '.join(keys)}). Set "
                "them under x-shoal. To end scheduled backups, set backup_schedule to off"
            )


def warn_about_abandoned_networks(stack: ExistingStack, steps: Sequence[PlanStep]) -> Iterator[str]:
    """Name the stack's networks that the steps leave without a service. A deployment never removes one."""

    def list_networks(spec: Mapping[str, Json]) -> set[str]:
        targets = (network["Target"] for network in spec["TaskTemplate"].get("Networks") or ())
        return {stack.network_names.get(target, target) for target in targets}

    before = {name: list_networks(service["Spec"]) for name, service in stack.services.items()}
    after = dict(before)
    for step in steps:
        if step.kind == "service" and step.action == plan.REMOVE:
            del after[step.name]
        elif step.kind == "service" and step.specs is not None:
            after[step.name] = list_networks(step.specs[1])
    used = {step.name for step in steps if step.kind == "network"}.union(*after.values())
    for name in sorted(stack.networks.keys() & set[str]().union(*before.values()) - used):
        yield f"network {name} is no longer used. Remove it afterward with `{Suggestion('network rm', name)}`"


def _iter_changed_paths(step: PlanStep) -> Iterator[str]:
    """Yield the paths of a step's changes. As in drift, each environment variable has its own path."""
    for change in step.changes:
        if change.path == "TaskTemplate.ContainerSpec.Env" and step.specs is not None:
            before, after = (
                {*(spec["TaskTemplate"]["ContainerSpec"].get("Env") or ())} for spec in step.specs
            )
            yield from (f"{change.path}.{entry.partition('=')[0]}" for entry in before ^ after)
        else:
            yield change.path


def confirm_prune_all(manifest: Manifest, existing: ExistingStack) -> Iterator[Confirmation]:
    """An empty or wrong file is more likely than an intent to remove every service."""
    is_kept = any(request.name in existing.services for request in manifest.objects.services)
    if manifest.policies.prune and existing.services and not is_kept:
        names = tuple(sorted(existing.services))
        message = f"every service in stack {manifest.stack} would be removed ({', '.join(names)})"
        yield Confirmation(code=plan.PRUNE_ALL, message=message, names=names)


def confirm_git_override(stack: str, sync: Json) -> Confirmation:
    message = f"stack {stack} is synced from {sync['URL']}: the next commit will overwrite this deployment"
    if sync.get("LocalFiles"):
        message += ". To keep an edit of a file such as .env, also deploy with --git and --local-files"
    return Confirmation(code=plan.OVERRIDE_GIT, message=message)
