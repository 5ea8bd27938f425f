"""Stack rollback: the deploy that restores an earlier revision. Pure.

A rollback is admitted like any other deploy, so it is subject to the caller's current permissions and quota.
It restores services, secret and config versions, the stored file, and the project files that Shoal uploaded
to volumes. It never touches other data, and never removes a network, secret or config.
"""

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Set
from graphlib import TopologicalSorter
from itertools import count
from typing import NamedTuple

from msgspec.structs import replace

from manager.controlapi.references import list_dependencies
from manager.controlapi.stacks.revisions import (
    Services,
    capture_stack,
    collect_logins,
    find_pending_drift,
    is_same_file,
    list_changed_services,
    list_repositories,
    list_stack_services,
    with_runtime_state,
)
from manager.controlapi.stacks.rollback_files import plan_tree_updates
from manager.deployments.auto_rollback import find_protected_release, list_later_trees
from manager.deployments.migrations import list_one_shot_services, list_skipped_jobs, should_migrate
from manager.deployments.probation import end_probation
from manager.queries.lifecycle.dependencies import find_all_dependencies
from manager.queries.lifecycle.downgrades import find_downgrades
from manager.queries.services.references import PREDEFINED_NETWORKS
from manager.queries.services.secret_versions import get_file_references, warn_old_secrets, with_data_versions
from manager.queries.services.stopped import is_stopped
from manager.queries.stacks.revisions import RevisionContent, list_releases, require_revision, unpack_content
from manager.releases.scope import list_later_changes
from manager.secrets.secret_consumers import iter_secret_consumers
from manager.store.secret_history import get_version_data
from manager.store.snapshot import Snapshot
from manager.web.access_rules import warn_lost_access
from manager.web.routes import get_traefik_config_names
from shoal_common.api.commands import (
    CreateNetwork,
    CreateService,
    DeployCommand,
    DeployStack,
    RemoveService,
    Renewal,
    RollbackStack,
    UpdateConfigObject,
    UpdateSecret,
    UpdateService,
)
from shoal_common.api.errors import FailedPrecondition, NotFound
from shoal_common.api.ids import Id, IdGenerator, id_from_bytes
from shoal_common.api.images.images import FROM_NODES_AUTO
from shoal_common.api.objects import Config, DeployedService, Secret, Service
from shoal_common.api.registry_logins import format_logins, get_registry, select_login
from shoal_common.api.specs import STACK_LABEL, service_mode
from shoal_common.api.stacks.deployments import (
    ChangeSummary,
    DeploymentOptions,
    DeploymentSource,
    DeploymentState,
    FileVersion,
    Revision,
)
from shoal_common.api.stacks.gitops import IMAGE_MISSING, Commit, GitOpsState
from shoal_common.api.states import Kind
from shoal_common.text.suggestion import Suggestion


class Rollback(NamedTuple):
    command: DeployStack
    target: Revision
    warnings: tuple[str, ...]


def build_rollback(snapshot: Snapshot, request: RollbackStack) -> Rollback:
    """Plan a rollback. Raises NotFound or FailedPrecondition if the revision cannot be restored."""
    current = require_revision(snapshot, request.name)
    target = find_rollback_target(snapshot, request.name, request.to)
    content = unpack_content(target)
    rotated = _find_rotated_secrets(snapshot, target)
    services = _pin_images(_with_versions(content.services, rotated), request.images)
    restored, downgrades, previews = target, find_downgrades(snapshot, target), request.files
    warnings: list[str] = []
    if request.is_automatic:
        release = find_protected_release(snapshot, snapshot.deployments[current.id]) or current
        live, later = capture_stack(snapshot, request.name), list_later_changes(snapshot, release)
        names = _add_new_dependencies(snapshot, {*downgrades, *later} & live.services.keys(), services)
        kept = {name: live.services[name] for name in names}
        services = {name: item for name, item in services.items() if name not in later}
        services = {**_keep_scaling(services, unpack_content(release).services, live.services), **kept}
        content = _keep_definitions(content, live, {*later, *kept})
        previews = {**previews, **dict.fromkeys(list_later_trees(snapshot, release))}
        in_use = {
            (file.kind, file.name)
            for item in kept.values()
            for file in get_file_references(item.spec.task_template)
        }
        in_use |= {
            (Kind.SECRET, item.extensions.web.auth) for item in services.values() if item.extensions.web
        }
        restored = replace(
            target, files=tuple(file for file in target.files if (file.kind, file.name) not in in_use)
        )
    else:
        warnings += (f"this rollback downgrades a database: {reason}" for reason in downgrades.values())
        warnings += warn_lost_access(snapshot, services)
    warnings += warn_old_secrets(snapshot, (service.spec for service in services.values()))
    # Derived IDs make the admission of a retry identical to the first.
    counter = count()

    def generate_id() -> str:
        return id_from_bytes(hashlib.sha256(f"{request.request_id}/{next(counter)}".encode()).digest())

    trees = tuple(plan_tree_updates(snapshot, target, previews))
    # A process may have loaded the abandoned files, or have crashed because of them.
    stale = {name for tree in trees for name in tree.services if _can_restart(snapshot, name)}
    stale |= {name for name, item in services.items() if _would_keep_loaded_files(snapshot, item)}
    parts = (
        *_restore_networks(snapshot, target, content, generate_id),
        *_restore_files(snapshot, restored, rotated, generate_id, warnings),
        *_restore_services(snapshot, target, services, stale, generate_id, warnings=warnings),
    )
    if snapshot.stacks[request.name].spec.is_project and not content.spec.is_project:
        warnings.append(
            f"revision {target.number} of stack {request.name} is not a Compose project, so new tasks start "
            f"with empty anonymous volumes. To use the existing ones again, run `{Suggestion('up')}`"
        )
    gitops, commit, following = snapshot.stacks[request.name].gitops, _get_commit(snapshot, target), None
    if gitops is not None and commit.id != _get_commit(snapshot, current).id:
        following = _skip_abandoned_commit(
            gitops, commit, request.reason or f"rolled back to revision {target.number}"
        )
    if following is not None and following.rejected.id and not following.rejection_code:
        warnings.append(
            f"stack {request.name} skips commit {following.rejected.short_id} until its branch moves. To "
            f"deploy that commit again, run `{Suggestion('stack sync', request.name)}`"
        )
    warnings += _warn_about_stored_files(snapshot, gitops, target)
    command = DeployStack(
        request_id=request.request_id,
        # The directory identifies a project's working copy, which a rollback does not move.
        spec=replace(content.spec, directory=snapshot.stacks[request.name].spec.directory),
        services=content.baseline,
        parts=parts,
        trees=trees,
        following=following,
        deployment=DeploymentOptions(
            source=DeploymentSource.ROLLBACK,
            commit=commit,
            origin=replace(target.options.origin, user=request.local_user),
            progress_deadline=current.options.progress_deadline,
            restart_dependents=current.options.restart_dependents or target.options.restart_dependents,
            rollback_to=target.number,
            default_failure_actions=target.options.default_failure_actions,
        ),
    )
    return Rollback(command, target, tuple(warnings))


def _keep_scaling(services: Services, released: Services, live: Services) -> Services:
    """Return the services with the replica counts that someone has set since the release."""
    scaled = {
        name: replace(item, spec=replace(item.spec, mode=live[name].spec.mode))
        for name, item in services.items()
        if name in live and name in released and live[name].spec.mode != released[name].spec.mode
        if service_mode(live[name].spec) is service_mode(item.spec)
    }
    return {**services, **scaled}


def _keep_definitions(content: RevisionContent, live: RevisionContent, names: Set[str]) -> RevisionContent:
    """Return the content with the current definitions of the services that the rollback leaves alone."""

    def merge[T](old: Mapping[str, T], new: Mapping[str, T]) -> dict[str, T]:
        restored = {name: item for name, item in old.items() if name not in names}
        return restored | {name: item for name, item in new.items() if name in names}

    return replace(
        content,
        spec=replace(content.spec, stored_uses=merge(content.spec.stored_uses, live.spec.stored_uses)),
        baseline=merge(content.baseline or content.services, live.baseline or live.services),
    )


def _would_keep_loaded_files(snapshot: Snapshot, target: DeployedService) -> bool:
    """Return True if tasks were started for other files, which the target would only swap under them."""
    live = snapshot.get_by_name(Kind.SERVICE, target.spec.name)
    if target.extensions.files_in_place != ("NONE",) or not isinstance(live, Service):
        return False
    if live.extensions.files_in_place or not _can_restart(snapshot, live.spec.name):
        return False
    files = {*get_file_references(target.spec.task_template)}
    return any(
        task.is_desired and task.is_ready and {*get_file_references(snapshot.template_of(task).spec)} != files
        for task, _ in snapshot.sample_tasks(live.id)
    )


def _can_restart(snapshot: Snapshot, name: str) -> bool:
    """Return False for a stopped service, and for a job, which would run again."""
    service = snapshot.get_by_name(Kind.SERVICE, name)
    if not isinstance(service, Service) or is_stopped(service.spec):
        return False
    return service.job_status is None and service.runs is None


def find_rollback_target(snapshot: Snapshot, stack: str, number: int = 0) -> Revision:
    """Return the numbered revision, or by default the last successful release before the latest change."""
    current = require_revision(snapshot, stack, number)
    if number:
        return current
    revisions = list_releases(snapshot, stack)
    if (drift := find_pending_drift(snapshot, stack)) is not None:
        restored = _with_versions(unpack_content(current).services, _find_rotated_secrets(snapshot, current))
        if list_changed_services(snapshot, stack, unpack_content(drift.revision).services, restored):
            revisions.append(drift.revision)
    while len(revisions) > 1 and _has_nothing_to_undo(snapshot, *revisions[-2:]):
        revisions.pop()
    for revision in reversed(revisions[:-1]):
        if end_probation(snapshot, snapshot.deployments[revision.id]).state is DeploymentState.SUCCESSFUL:
            return revision
    cause = "it has only one revision"
    if len(snapshot.revisions_of(stack)) > 1:
        cause = "it has no earlier successful revision. Choose one from the stack's history with --to"
    raise FailedPrecondition(
        f"cannot roll back stack {stack}: {cause}",
        code="no_previous_revision",
        stack=stack,
    )


def _has_nothing_to_undo(snapshot: Snapshot, previous: Revision, release: Revision) -> bool:
    """Return True if services were only started or restarted since the previous release."""
    history = snapshot.revisions_of(release.stack)
    runs = (revision for revision in history if previous.number < revision.number < release.number)
    if any(revision.summary != ChangeSummary() for revision in (*runs, release)):
        return False
    old, new = unpack_content(previous).spec, unpack_content(release).spec
    return is_same_file(replace(old, stored_uses=new.stored_uses), new)


def list_default_downgrades(snapshot: Snapshot, stack: str) -> list[str]:
    """Return the databases that a rollback without a revision number would downgrade."""
    try:
        return [*find_downgrades(snapshot, find_rollback_target(snapshot, stack))]
    except FailedPrecondition, NotFound:
        return []


def unavailable_error(target: Revision, kind: str, name: str, cause: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"cannot roll back stack {target.stack} to revision {target.number}: {kind} {name} {cause}",
        code="rollback_unavailable",
        stack=target.stack,
        revision=target.number,
        kind=kind,
        name=name,
    )


def _get_commit(snapshot: Snapshot, revision: Revision) -> Commit:
    """Return the Git commit that was in effect at a revision. A manual deploy leaves it unchanged."""
    for earlier in reversed(snapshot.revisions_of(revision.stack)):
        if earlier.number <= revision.number and (earlier.options.commit.id or earlier.options.rollback_to):
            return earlier.options.commit
    return Commit()


def _warn_about_stored_files(snapshot: Snapshot, sync: GitOpsState | None, target: Revision) -> Iterator[str]:
    stored = None if sync is None else snapshot.get_by_name(Kind.SECRET, sync.repository.local_files)
    if stored is not None and stored.created_at > target.created_at:
        yield (
            f"the sync's uncommitted files were stored after revision {target.number}, and the next commit "
            "deploys them again. To replace them, repeat the sync's command with --local-files"
        )


def _skip_abandoned_commit(state: GitOpsState, commit: Commit, problem: str) -> GitOpsState:
    """Return the sync state in which polling does not undo a rollback to `commit`."""
    # A newer commit that waits for its image is not the one being abandoned.
    if state.rejection_code == IMAGE_MISSING and state.rejected.id != commit.id:
        return replace(state, deployed=commit, warnings=())
    state = replace(state, rejection_code="")
    # A rejected commit is the branch head, and is newer than the deployed one.
    head = state.rejected if state.rejected.id else state.deployed
    if head.id == commit.id:
        return replace(state, deployed=commit, rejected=Commit(), problem="", warnings=())
    return replace(state, deployed=commit, rejected=head, problem=problem, warnings=())


# -- networks, secrets and configs ---------------------------------------------------------------------------
def _restore_networks(
    snapshot: Snapshot, target: Revision, content: RevisionContent, generate_id: IdGenerator
) -> Iterator[DeployCommand]:
    """Yield commands that recreate the stack's missing networks. An existing network is used as it is."""
    attachments = (
        item for service in content.services.values() for item in service.spec.task_template.networks
    )
    for name in sorted({attachment.target for attachment in attachments}.difference(PREDEFINED_NETWORKS)):
        if snapshot.get_by_name(Kind.NETWORK, name) is not None:
            continue
        if name not in content.networks:
            raise unavailable_error(target, Kind.NETWORK, name, "no longer exists. Create it and try again")
        yield CreateNetwork(id=generate_id(), spec=content.networks[name])


def _find_rotated_secrets(snapshot: Snapshot, target: Revision) -> dict[Id, int]:
    """Return the latest version of each external secret that has been rotated since the revision.

    A rollback keeps those versions, because the old password has probably been revoked. It undoes only a
    rotation that broke the stack.
    """
    rotated = {}
    for file in target.files:
        secret = snapshot.secrets.get(file.id)
        if secret is None or secret.spec.labels.get(STACK_LABEL) == target.stack:
            continue
        latest = replace(file, number=secret.versions.number)
        if latest != file and not _has_broken_stack(snapshot, target.stack, latest):
            rotated[file.id] = latest.number
    return rotated


def _has_broken_stack(snapshot: Snapshot, stack: str, version: FileVersion) -> bool:
    """Return True if a service was rolled back from the version, or the stack worked only until it got it."""
    services = list_stack_services(snapshot, stack)
    if any(service.skipped_data_versions.get(version.id) == version.number for service in services):
        return True
    history = [(revision, snapshot.deployments[revision.id]) for revision in snapshot.revisions_of(stack)]
    history += filter(None, [find_pending_drift(snapshot, stack)])
    worked = [deployment.state is DeploymentState.SUCCESSFUL for _, deployment in history]
    users = [index for index, (revision, _) in enumerate(history) if version in revision.files]
    return bool(users) and worked[users[0] - 1] and not any(worked[index] for index in users)


def _with_versions(services: Services, versions: Mapping[Id, int]) -> Services:
    """Return the services with the given secret versions. Other references keep theirs."""
    updated = {}
    for name, service in services.items():
        template = service.spec.task_template
        recorded = {file.file_id: file.data_version for file in get_file_references(template)}
        template = with_data_versions(template, {**recorded, **versions})
        updated[name] = replace(service, spec=replace(service.spec, task_template=template))
    return updated


def _restore_files(
    snapshot: Snapshot,
    target: Revision,
    rotated: Mapping[Id, int],
    generate_id: IdGenerator,
    warnings: list[str],
) -> Iterator[DeployCommand]:
    """Yield commands that make the revision's data the latest version of the stack's secrets and configs.

    The restored services reference the original versions either way, so tasks that still have them keep
    running. But a later deploy must see that its data differs from the latest version.
    """
    files = {version.id: _require_file(snapshot, target, version) for version in target.files}
    newest = {version.id: version for version in sorted(target.files, key=lambda version: version.number)}
    for version in newest.values():
        file = files[version.id]
        if get_version_data(snapshot, file, version.number) == file.spec.data:
            continue
        renewal = Renewal(back_to=version.number)
        if version.id in rotated:
            warnings.append(
                f"external secret {version.name} was rotated after revision {target.number}, and the "
                "services keep its current version. To restore the old data, run "
                f"`{Suggestion('secret update --to', version.number, version.name)}`"
            )
        elif _is_shared(snapshot, target.stack, version.kind, file):
            warnings.append(
                f"{version.kind} {version.name} is not exclusive to stack {target.stack}, so it stays at "
                f"version {file.versions.number}. The stack's services use version {version.number} until "
                f"the {version.kind} is updated or the stack is deployed"
            )
        elif isinstance(file, Secret):
            secret = replace(file.spec, data=b"")
            yield UpdateSecret(
                request_id=generate_id(), id=file.id, version=file.version, spec=secret, renewal=renewal
            )
        else:
            config = replace(file.spec, data=b"")
            yield UpdateConfigObject(
                request_id=generate_id(), id=file.id, version=file.version, spec=config, renewal=renewal
            )


def _require_file(snapshot: Snapshot, target: Revision, version: FileVersion) -> Secret | Config:
    file = snapshot.get(version.kind, version.id)
    if isinstance(file, Secret | Config) and get_version_data(snapshot, file, version.number) is not None:
        return file
    cause = "was removed, and its data with it. Choose another revision, or deploy that revision's file again"
    raise unavailable_error(target, version.kind, version.name, cause)


def _is_shared(snapshot: Snapshot, stack: str, kind: Kind, file: Secret | Config) -> bool:
    """Return True if changing the data could affect anything outside the stack."""
    own = snapshot.services_of_stack(stack)
    if file.spec.labels.get(STACK_LABEL) != stack or any(
        user not in own for user in snapshot.users_of(kind, file.id)
    ):
        return True
    if kind is Kind.CONFIG:
        return file.spec.name in get_traefik_config_names(snapshot)
    consumers = iter_secret_consumers(snapshot)
    return any(consumer.secret == file.spec.name and consumer.id not in own for consumer in consumers)


# -- services ------------------------------------------------------------------------------------------------
def _add_new_dependencies(snapshot: Snapshot, names: Iterable[str], target: Services) -> list[str]:
    """Return the services, along with those that they need and that the rollback would remove."""
    found = set(names)
    for service in [snapshot.get_by_name(Kind.SERVICE, name) for name in found]:
        assert isinstance(service, Service)
        own = snapshot.services_of_stack(service.spec.labels[STACK_LABEL])
        needed = find_all_dependencies(snapshot, service).items()
        found.update(name for name, item in needed if item.id in own and name not in target)
    return sorted(found)


def _pin_images(services: Services, image_ids: Mapping[str, str]) -> Services:
    """Return the services with the named ones pinned to an image that is copied from the nodes."""
    pinned = dict(services)
    for name in image_ids.keys() & services.keys():
        spec, extensions = services[name].spec, replace(services[name].extensions, image_from=FROM_NODES_AUTO)
        container = spec.task_template.container
        container = replace(container, image=f"{container.image}@{image_ids[name]}")
        template = replace(spec.task_template, container_spec=container)
        pinned[name] = DeployedService(spec=replace(spec, task_template=template), extensions=extensions)
    return pinned


def _restore_services(
    snapshot: Snapshot,
    target: Revision,
    services: Mapping[str, DeployedService],
    stale: Set[str],
    generate_id: IdGenerator,
    *,
    warnings: list[str],
) -> Iterator[DeployCommand]:
    """Yield commands for the services that differ or are `stale`. Removals go first, to free their ports."""
    stack, skipped = target.stack, list_skipped_jobs(snapshot, target)
    one_shots = list_one_shot_services(services.values())
    live = {service.spec.name: service for service in list_stack_services(snapshot, stack)}
    changed = set(list_changed_services(snapshot, stack, capture_stack(snapshot, stack).services, services))
    credentials = {**snapshot.stacks[stack].registry_auth, **collect_logins(live.values())}
    for name in sorted(changed & live.keys()):
        # A service's mode is immutable, so such a service must be recreated.
        if name not in services or service_mode(services[name].spec) is not service_mode(live[name].spec):
            yield RemoveService(id=live.pop(name).id, request_id=generate_id())

    # Updates precede creations, because they may also release ports.
    names = [name for name in _sort_by_dependencies(services) if name in changed or name in stale]
    for name in sorted(names, key=lambda name: name not in live):
        service, auth = services[name], _restore_logins(services[name], credentials)
        if name in skipped:
            warnings.append(
                f"job {name} is restored without running, because a migration only works forward. If the "
                f"services need it, run `{Suggestion('service update --force', name)}`"
            )
        elif name in one_shots:
            note = "" if should_migrate(snapshot, target) else ". The rollback does not wait for it"
            warnings.append(f"job {name} runs again with its restored spec{note}")
        if name not in live:
            yield CreateService(
                id=generate_id(),
                spec=service.spec,
                extensions=service.extensions,
                registry_auth=auth,
                restore=True,
            )
            continue
        spec = with_runtime_state(snapshot, service, live[name]).spec
        if name in stale:
            template = replace(spec.task_template, force_update=spec.task_template.force_update + 1)
            spec = replace(spec, task_template=template)
        yield UpdateService(
            request_id=generate_id(),
            id=live[name].id,
            version=live[name].version,
            spec=spec,
            extensions=service.extensions,
            registry_auth=auth,
            rollback=True,
            restore=True,
        )


def _restore_logins(service: DeployedService, by_repository: Mapping[str, str]) -> str:
    logins = {
        get_registry(repository): login
        for repository in list_repositories(service)
        if (login := select_login(by_repository.get(repository, ""), repository))
    }
    return format_logins(logins, service.spec.task_template.container.image)


def _sort_by_dependencies(services: Mapping[str, DeployedService]) -> list[str]:
    """Order dependencies first, so that a reversed dependency never forms a temporary cycle."""
    graph = {name: list_dependencies(service.extensions) for name, service in services.items()}
    return [name for name in TopologicalSorter(graph).static_order() if name in services]
