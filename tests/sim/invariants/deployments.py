"""Invariants of stack deployments, checked after every log entry against what users requested."""

from manager.deployments.auto_rollback import choose_rollback
from manager.queries.lifecycle.drift import is_task_unreachable
from shoal_common.api.commands import (
    DeployStack,
    RemoveService,
    RemoveStack,
    RollbackStack,
    UpdateConfigObject,
    UpdateSecret,
    UpdateService,
)
from shoal_common.api.stacks.deployments import DeploymentSource, DeploymentState
from shoal_common.api.states import TaskState
from tests.sim.invariants.violation import Violation
from tests.sim.services import STACK, STACK_DEPENDENCIES, get_definition


def get_services(snapshot):
    services = snapshot.services_of_stack(STACK).values()
    return {service.spec.name: service for service in services if service.hook_run is None}


def get_definitions(snapshot):
    return {name: get_definition(service) for name, service in get_services(snapshot).items()}


def _get_settings(snapshot):
    """A remedy changes a service's options, but not the definition in its label."""
    return {name: (get_definition(item), item.extensions) for name, item in get_services(snapshot).items()}


def get_pending_restarts(snapshot):
    return {restart.service for item in snapshot.deployments.values() for restart in item.pending_restarts}


class DeploymentChecker:
    def __init__(self, world):
        self._counts = world.counts
        self._revisions = {}
        self._later = {}
        """For each revision, the services that a user has changed since, with or without a deploy."""
        self._has_rotation = False
        """A rotated secret or config is an outside change once it reaches one of the stack's services."""
        self._allowed_restarts = set()
        self._required_restarts = set()

    def check_entry(self, entry):
        before, after, commands = entry.before, entry.after, {type(item): item for item in entry.commands}
        if RemoveStack in commands:
            self._required_restarts.clear()
        if STACK not in after.stacks:
            return
        added = [revision for revision in after.revisions_of(STACK) if revision.id not in before.revisions]
        services = {service.id for service in get_services(before).values()}
        is_outside = any(
            kind in commands and commands[kind].id in services for kind in (UpdateService, RemoveService)
        )
        self._check_atomicity(before, after, added, commands, is_outside=is_outside)
        self._check_restarts(before, after, added, is_outside=is_outside)
        self._check_outcomes(before, after, [] if RollbackStack in commands else added)
        is_rotated = UpdateSecret in commands or UpdateConfigObject in commands
        self._has_rotation = is_rotated or (self._has_rotation and not added)
        is_changed = is_outside and _get_settings(before) != _get_settings(after)
        if is_changed or added:
            old, new = _get_settings(before), _get_settings(after)
            changed = {name for name in old.keys() | new.keys() if old.get(name) != new.get(name)}
            self._later = {number: names | changed for number, names in self._later.items()}
            self._later |= {revision.number: set() for revision in added}

    def _check_atomicity(self, before, after, added, commands, *, is_outside):
        """The stack changes only by a complete revision, an outside change, or a service's own rollback."""
        old, new, services = get_definitions(before), get_definitions(after), get_services(after)
        if not added:
            changed = {name for name in old.keys() | new.keys() if old.get(name) != new.get(name)}
            if not is_outside and any(
                name not in services or services[name].previous_spec for name in changed
            ):
                raise Violation(
                    "atomic-deployment", f"entry {after.version} changed {sorted(changed)} without a revision"
                )
            return
        *drift, revision = added
        self._revisions |= {item.number: old for item in drift} | {revision.number: new}
        if (deploy := commands.get(DeployStack)) is None:
            expected = self._revisions[revision.options.rollback_to]
            upgraded = () if RollbackStack in commands else _list_upgraded(before, expected)
            kept = [name for name in upgraded if new.get(name) == old[name]]
            if RollbackStack not in commands:
                kept += self._list_later_changes(before, old, new)
            kept += _list_added_dependencies(before, [name for name in kept if name in old], expected)
            expected = {name: item for name, item in expected.items() if name not in kept}
            expected |= {name: old[name] for name in kept if name in old}
        else:
            expected = {
                part.spec.name: get_definition(part) for part in deploy.parts if hasattr(part, "spec")
            }
        if new != expected:
            raise Violation(
                "atomic-deployment", f"revision {revision.number} is incomplete: {new} instead of {expected}"
            )

    def _list_later_changes(self, snapshot, old, new):
        """An automatic rollback may keep what users changed after the release, or gave a rotated file."""
        current, services = snapshot.current_revision(STACK), get_services(snapshot)
        later = set(self._later[current.number])
        if not current.options.rollback_on_failure:
            flagged = (item for item in snapshot.revisions_of(STACK) if item.options.rollback_on_failure)
            later = later.union(*(self._later[item.number] for item in flagged))
        later |= {name for name in services if old[name].get("files")}
        return [name for name in later if new.get(name) == old.get(name)]

    def _check_restarts(self, before, after, added, *, is_outside):
        """A dependent restarts once for a deploy that recreates its dependency, and only after that update."""
        old, new = get_services(before), get_services(after)
        changed = {
            name
            for name in old
            if name not in new or old[name].template_version != new[name].template_version
        }
        if added:
            # A service that the deploy replaces or creates needs no restart, and a stopped one is skipped.
            self._required_restarts &= {
                name for name in old.keys() - changed if not _is_idle(after, new[name])
            }
            for name in new.keys() & old.keys():
                for dependency in changed.intersection(STACK_DEPENDENCIES[name], new):
                    # A sidecar is replaced with its main task. A scheduled job changes at its next run.
                    if new[name].extensions.companion_of == dependency or new[dependency].runs is not None:
                        continue
                    self._allowed_restarts.add(name)
                    is_idle = _is_idle(after, new[name])
                    if name not in changed and not is_idle and _has_outdated_task(after, new[dependency]):
                        self._required_restarts.add(name)
            return
        # A service may have become idle, or been removed, by the time that its restart is due.
        for name in get_pending_restarts(before) - get_pending_restarts(after):
            if name not in old or _is_idle(before, old[name]):
                self._required_restarts.discard(name)
        for name in () if is_outside else new.keys() & old.keys():
            if new[name].spec.task_template.force_update > old[name].spec.task_template.force_update:
                self._check_restart(before, after, name)

    def _check_restart(self, before, after, name):
        if name not in self._allowed_restarts:
            raise Violation(
                "atomic-deployment", f"entry {after.version} restarted {name} twice, or without a reason"
            )
        if name in get_pending_restarts(after):
            raise Violation(
                "atomic-deployment", f"entry {after.version} restarted {name} without recording it"
            )
        revision, services = before.current_revision(STACK), get_services(before)
        for dependency in STACK_DEPENDENCIES[name]:
            # A scheduled job changes at its next run, for which no restart waits.
            if (service := services.get(dependency)) is None or service.runs is not None:
                continue
            is_watched = dependency in before.deployments[revision.id].services
            is_updating = service.state_version <= revision.version and _has_outdated_task(before, service)
            if dependency in get_pending_restarts(before) or (is_watched and is_updating):
                raise Violation(
                    "atomic-deployment",
                    f"entry {after.version} restarted {name} before {dependency} was updated",
                )
        self._allowed_restarts.discard(name)
        self._required_restarts.discard(name)
        self._counts["dependent restarts"] += 1

    def _check_outcomes(self, before, after, added):
        """An outcome is final after probation, and a failure and its automatic rollback are one entry."""
        rolled_back = [revision.rollback_from for revision in added if revision.options.rollback_to]
        expected = []
        for key, old in before.deployments.items():
            new = after.deployments.get(key, old)
            if new.state is old.state:
                continue
            is_late = old.state is DeploymentState.SUCCESSFUL and (
                bool(old.probation)
                or (new.state is DeploymentState.SUPERSEDED and _has_failed_version(before))
            )
            if new.state is DeploymentState.RUNNING or not (is_late or old.state is DeploymentState.RUNNING):
                raise Violation("atomic-deployment", f"deployment {key} went from {old.state} to {new.state}")
            self._counts[f"deployments {new.state.value}"] += 1
            if new.state is DeploymentState.SUCCESSFUL and self._required_restarts:
                raise Violation(
                    "atomic-deployment",
                    f"deployment {key} succeeded without restarting {self._required_restarts}",
                )
            # As documented, a member's rollback needs the permissions for the earlier revision.
            # Nor may a rollback abandon the volumes of a service that has become stateful.
            is_forbidden = new.code == "rollback_failed" and (
                before.revisions[key].team_member or "without `stateful`" in new.message
            )
            if (
                new.state is DeploymentState.FAILED
                and self._should_roll_back(before, old)
                and not is_forbidden
                and not self._has_only_identical_targets(after, new)
                and not self._was_changed_since(new)
                and not self._would_downgrade(before, new)
                and not self._would_drop_access(before, new)
                and new.finished_at != old.finished_at  # otherwise, the next revision ended its probation
            ):
                expected.append(old.number)
            elif new.state is DeploymentState.FAILED and self._has_inherited_protection(before, old):
                expected += rolled_back
        is_withheld = (
            self._has_rotation
            and not rolled_back
            and any(get_definition(service).get("files") for service in get_services(before).values())
        )
        if rolled_back != expected and not is_withheld:
            raise Violation(
                "atomic-deployment", f"entry {after.version} rolled back {rolled_back} instead of {expected}"
            )
        self._counts["automatic rollbacks"] += len(rolled_back)
        if any(
            item.probation and item.id != after.current_revision(STACK).id
            for item in after.deployments.values()
        ):
            raise Violation(
                "atomic-deployment", f"an old revision is on probation after entry {after.version}"
            )
        if sum(item.state is DeploymentState.RUNNING for item in after.deployments.values()) > 1:
            raise Violation(
                "atomic-deployment", f"several deployments are running after entry {after.version}"
            )

    def _would_downgrade(self, snapshot, failed):
        """A rollback that could only downgrade data doesn't happen, and the user is told so."""
        return any(
            f"{name} has started" in choose_rollback(snapshot, failed).obstacle
            for target in self._revisions.values()
            for name in _list_upgraded(snapshot, target)
        )

    def _would_drop_access(self, snapshot, failed):
        """Only a stack with a website or a port on one address can be held for this."""
        services = get_services(snapshot).values()
        if " would lose " in (reason := choose_rollback(snapshot, failed).obstacle):
            return any(service.extensions.web for service in services)
        return " would no longer be limited " in reason and any(
            port.host_ip for service in services if service.endpoint for port in service.endpoint.ports
        )

    def _has_only_identical_targets(self, snapshot, failed):
        """A revision with the same services is no way back, and the user is told so."""
        earlier = [item for item in snapshot.deployments.values() if item.number < failed.number]
        successful = [item.number for item in earlier if item.state is DeploymentState.SUCCESSFUL]
        others = [item.number for item in earlier if item.code in ("superseded", "drift")]
        return "No automatic rollback" in failed.message and all(
            self._revisions[number] == self._revisions[failed.number]
            for number in (sorted(successful)[-1:] or others)
        )

    def _was_changed_since(self, failed):
        """A user's change to the release's own services prevents its rollback, and the user is told so."""
        return any(f"because {name} was changed" in failed.message for name in self._later[failed.number])

    def _has_inherited_protection(self, snapshot, failed):
        """The rollback may be that of an earlier release, which has had no time to pass."""
        earlier = (item for item in snapshot.revisions_of(STACK) if item.number < failed.number)
        return not snapshot.revisions[failed.id].options.rollback_to and any(
            item.options.rollback_on_failure for item in earlier
        )

    def _should_roll_back(self, snapshot, deployment):
        options = snapshot.revisions[deployment.id].options
        if not options.rollback_on_failure or options.source is DeploymentSource.ROLLBACK:
            return False
        targets = (DeploymentState.SUCCESSFUL, DeploymentState.SUPERSEDED)
        return any(
            item.state in targets and item.id != deployment.id for item in snapshot.deployments.values()
        )


def _has_failed_version(snapshot):
    """An earlier revision stops being a way back only if the judge has seen one of the services fail."""
    return any(service.verdict and service.verdict.tasks for service in get_services(snapshot).values())


def _list_upgraded(snapshot, target):
    """An automatic rollback may keep a service that has started another image than `target` on its data.

    A stateful service needs no mount to have data, because it keeps the volumes that its image declares.
    """
    return [
        name
        for name, service in get_services(snapshot).items()
        for task in snapshot.tasks_of(service.id).values()
        if name in target and task.state >= TaskState.READY
        if (template := snapshot.template_of(task)).stateful or template.spec.container.mounts
        if template.spec.container.short_image != target[name]["image"]
    ]


def _list_added_dependencies(snapshot, names, target):
    """A service that a rollback keeps still needs its dependencies, also those that `target` lacks."""
    services, found = get_services(snapshot), list(names)
    for name in found:  # the list grows
        extensions = services[name].extensions
        needed = {extensions.companion_of, *(item.service for item in extensions.depends_on)}
        found += sorted((needed & services.keys()) - {*target, *found})
    return found[len(names) :]


def _is_idle(snapshot, service):
    """Deployments restart neither a service without tasks nor a job that has scheduled or manual runs."""
    tasks = snapshot.tasks_of(service.id).values()
    return service.runs is not None or not any(task.is_desired for task in tasks)


def _has_outdated_task(snapshot, service):
    return any(
        task.is_desired
        and not task.state.is_terminal
        and not is_task_unreachable(snapshot, task)
        and snapshot.template_of(task).spec.container.image != service.spec.task_template.container.image
        for task in snapshot.tasks_of(service.id).values()
    )
