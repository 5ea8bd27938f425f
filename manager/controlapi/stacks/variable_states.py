"""Whether a project's services have its stored values, which is derived only here. Pure.

A value is `unused` if no service uses it, `waiting` if a service or one of its running tasks lacks it, and
otherwise `deployed`. An environment variable, secret or config is compared with the value itself, so
rollbacks and manual changes count. Any other use is judged by the digest that its deployment recorded.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from manager.access.teams.variables import get_environment
from manager.controlapi.stacks.revisions import list_stack_services, with_network_names
from manager.queries.availability.reserves import is_answering
from manager.queries.lifecycle.drift import has_equivalent_template
from manager.queries.lifecycle.policies import is_paused
from manager.queries.services.secret_versions import (
    get_file_references,
    list_held_back_files,
    resolve_file_reference,
    with_latest_versions,
)
from manager.queries.services.stopped import as_started
from manager.queries.stacks.revisions import unpack_content
from manager.store.secret_history import get_version_data
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import DeployedService, PastSpec, Service, Task
from shoal_common.api.specs import STACK_LABEL, ServiceMode, StackSpec, TaskSpec
from shoal_common.api.stacks.deployments import DeploymentSource, DeploymentState
from shoal_common.api.stacks.variables import Environment, StoredValues, is_file_key
from shoal_common.api.variable_uses import ALL_FILES, ALL_VARIABLES, ServiceUses, ValueUse
from shoal_common.template.escaping import escape_template


class Gap(NamedTuple):
    """Stored values that one setting of a service lacks."""

    keys: frozenset[str]
    use: ValueUse | None = None
    """None for a use that is recorded only by its key."""
    content: bytes | None = None
    """What the setting should be. None if only the project's files can tell."""


class ServiceValues:
    """Compares one version of a service with the stored values."""

    def __init__(self, snapshot: Snapshot, stored: Environment, uses: ServiceUses) -> None:
        self._snapshot, self._values, self.uses = snapshot, stored.values, uses
        self._known = {*stored.values, *uses.digests}
        self._changed = {*stored.list_differences(uses.digests)}
        settings = {(use.kind, use.name): use for use in uses.settings}
        if uses.env_overrides is not None:
            for key in sorted(self._expand(ALL_VARIABLES).difference(uses.env_overrides)):
                settings["env", key] = ValueUse(kind="env", name=key, parts=("", key, ""))
        self.settings = [use for use in settings.values() if not self._known.isdisjoint(use.keys)]
        """The settings that have, or had, a stored value."""
        self.other = set[str]().union(*map(self._expand, (*uses.other, *uses.build)))
        self.keys = self._known & self.other.union(*(use.keys for use in self.settings))

    def _expand(self, key: str) -> set[str]:
        if key in (ALL_VARIABLES, ALL_FILES):
            return {known for known in self._known if is_file_key(known) == (key == ALL_FILES)}
        return self._known & {key}

    def record(self, digests: Mapping[str, str]) -> ServiceUses:
        """Return the uses after a deployment with these values."""
        settings = tuple(
            replace(
                use, defaults={key: text for key, text in use.defaults.items() if not self._values.get(key)}
            )
            for use in self.uses.settings
        )
        own = {key: digests[key] for key in sorted(self.keys & digests.keys())}
        return replace(self.uses, settings=settings, digests=own)

    def iter_gaps(self, template: TaskSpec) -> Iterator[Gap]:
        if keys := self.other & self._changed:
            yield Gap(frozenset(keys))
        contents = _read_settings(self._snapshot, template)
        for use in self.settings:
            if use.kind != "env" and (use.kind, use.name) not in contents:
                continue  # someone has taken it from the service
            changed, content = self._changed.intersection(use.keys), self._render(use)
            if content is None and changed:
                yield Gap(frozenset(changed), use)
            elif content is not None and content != contents.get((use.kind, use.name)):
                yield Gap(frozenset(changed or self._values.keys() & use.keys), use, content)

    def _render(self, use: ValueUse) -> bytes | None:
        """Only the files know what takes the place of a value that has become empty, or was removed."""
        values = {key: text.encode() for key, text in use.defaults.items() if key not in self._changed}
        values |= {key: value for key in use.keys if (value := self._values.get(key))}
        if not values.keys() >= {*use.keys}:
            return None
        content = use.fill(values)
        return escape_template(content.decode()).encode() if use.kind == "env" else content


def _read_settings(snapshot: Snapshot, template: TaskSpec) -> dict[tuple[str, str], bytes | None]:
    entries = (entry.partition("=") for entry in template.container.env)
    contents: dict[tuple[str, str], bytes | None] = {
        ("env", name): text.encode() for name, _, text in entries
    }
    for reference in get_file_references(template):
        if file := resolve_file_reference(snapshot, reference):
            contents[reference.kind, reference.name] = get_version_data(
                snapshot, file, reference.data_version
            )
    return contents


def find_uses(snapshot: Snapshot, service: Service, version: int = 0) -> ServiceUses:
    """Return the uses of the deployment that gave a service its spec, or the one at the index `version`.

    That is not the latest deployment if the service was rolled back by itself. A spec that was changed
    manually keeps the uses of the one before it.
    """
    name, stack = service.spec.name, snapshot.stacks.get(service.spec.labels.get(STACK_LABEL, ""))
    if stack is None:
        return _get_recorded_uses(StackSpec(), name)
    revisions = snapshot.revisions_of(stack.id)
    if revisions and (version or service.state_version > revisions[-1].version):
        deployments = (
            item for item in reversed(revisions) if item.options.source is not DeploymentSource.DRIFT
        )
        contents = [content for content in map(unpack_content, deployments) if name in content.services]
        current = PastSpec(version=service.state_version, spec=service.spec, extensions=service.extensions)
        for past in (
            past for past in (current, *service.history) if past.version <= (version or past.version)
        ):
            definition = _get_definition(snapshot, past)
            for content in contents:
                if _get_definition(snapshot, content.services[name]) == definition:
                    return _get_recorded_uses(content.spec, name)
    return _get_recorded_uses(stack.spec, name)


def _get_recorded_uses(spec: StackSpec, service: str) -> ServiceUses:
    if not spec.stored_uses:  # from Git without stored values, or by an earlier release
        return ServiceUses(other=(ALL_VARIABLES, ALL_FILES), digests=spec.stored_digests)
    return spec.stored_uses.get(service, ServiceUses())


def _get_definition(snapshot: Snapshot, service: PastSpec | DeployedService) -> object:
    """Leave out what scaling, stopping and restarting change."""
    spec = with_network_names(snapshot, as_started(service.spec))
    template = replace(spec.task_template, force_update=0, placement=None)
    return replace(spec, task_template=template, mode=ServiceMode(), networks=()), service.extensions


def _compare_service(
    snapshot: Snapshot, stored: Environment, service: Service
) -> tuple[ServiceValues, list[Gap]]:
    """Return what the service's spec lacks. A new secret version is already on its way to it."""
    values = ServiceValues(snapshot, stored, find_uses(snapshot, service))
    return values, [*values.iter_gaps(with_latest_versions(snapshot, service.spec, service).task_template)]


class Update(NamedTuple):
    """A service, and the values that it lacks."""

    service: Service
    values: ServiceValues
    gaps: Sequence[Gap]

    @property
    def keys(self) -> set[str]:
        return set[str]().union(*(gap.keys for gap in self.gaps))

    def get_contents(self, kind: str) -> dict[str, bytes]:
        """Return the new environment variables, secrets or configs, by name."""
        return {gap.use.name: gap.content or b"" for gap in self.gaps if gap.use and gap.use.kind == kind}


def list_updates(snapshot: Snapshot, stack: str) -> list[Update]:
    """`snapshot` must be unfiltered."""
    stored = get_environment(snapshot, stack)
    services = list_stack_services(snapshot, stack)
    updates = (Update(service, *_compare_service(snapshot, stored, service)) for service in services)
    return [update for update in updates if update.gaps]


def iter_working_tasks(snapshot: Snapshot, service: Service) -> Iterator[Task]:
    """Yield a task of each kind that runs or is going to. A reserve counts once visitors depend on it."""
    for task, _ in snapshot.sample_tasks(service.id):
        is_needed = task.is_reserve and (is_paused(service) or is_answering(snapshot, task))
        if (task.is_desired or is_needed) and not task.state.is_terminal:
            yield task


def _iter_task_gaps(
    snapshot: Snapshot, stored: Environment, service: Service, own: ServiceValues
) -> Iterator[Gap]:
    for task in {task.template_version: task for task in iter_working_tasks(snapshot, service)}.values():
        values = own
        if not has_equivalent_template(snapshot, task, service):
            values = ServiceValues(snapshot, stored, find_uses(snapshot, service, task.template_version))
        yield from values.iter_gaps(snapshot.template_of(task).spec)


def get_stored_values(snapshot: Snapshot, stack: str) -> StoredValues:
    """Return a project's stored values and their states. `snapshot` must be unfiltered."""
    stored, services = get_environment(snapshot, stack), list_stack_services(snapshot, stack)
    waiting = set[str]() if services else {*stored.values}
    users: dict[str, tuple[str, ...]] = {}
    variables: dict[str, Mapping[str, tuple[str, ...]]] = {}
    for service in services if has_values(snapshot, stack) else ():
        values, gaps = _compare_service(snapshot, stored, service)
        waiting.update(*(gap.keys for gap in (*gaps, *_iter_task_gaps(snapshot, stored, service, values))))
        users |= {key: (*users.get(key, ()), service.spec.name) for key in sorted(values.keys)}
        variables[service.spec.name] = {
            use.name: keys
            for use in values.settings
            if use.kind == "env" and (keys := tuple(sorted(stored.values.keys() & use.keys)))
        }
    unused = stored.values.keys() - users.keys() - waiting
    spec = snapshot.stacks[stack].spec if stack in snapshot.stacks else StackSpec()
    return StoredValues(
        keys=tuple(sorted(stored.values)),
        values=stored.values,
        change_id=stored.change_id,
        waiting=tuple(sorted(waiting)),
        unused=tuple(sorted(unused)),
        new_unused=tuple(key for key in stored.list_differences(spec.stored_digests) if key in unused),
        users=users,
        environments=variables,
        unreviewed=stored.unreviewed,
        is_stack_file=bool(services) and not spec.is_project,
    )


def has_values(snapshot: Snapshot, stack: str) -> bool:
    """Return True if the project has stored values, or was last deployed with some."""
    spec = snapshot.stacks[stack].spec if stack in snapshot.stacks else StackSpec()
    has_applied = any(uses.digests for uses in spec.stored_uses.values())
    return stack in snapshot.environments or bool(spec.stored_digests) or has_applied


def list_rolled_back_keys(snapshot: Snapshot, stored: Environment, keys: set[str]) -> list[str]:
    """Return those of the waiting keys whose stored value was deployed, and then failed or was undone."""
    revisions, digests = snapshot.revisions_of(stored.id), stored.hash_values()
    abandoned, found = {revision.rollback_from for revision in revisions}, set[str]()
    for revision in revisions:
        if revision.number in abandoned or snapshot.deployments[revision.id].state is DeploymentState.FAILED:
            deployed = unpack_content(revision).spec.stored_digests
            found.update(key for key in keys & digests.keys() if deployed.get(key) == digests[key])
    for service in list_stack_services(snapshot, stored.id):
        for reference in list_held_back_files(snapshot, service):
            if file := resolve_file_reference(snapshot, reference):
                found.update(key for key in keys if stored.values.get(key) == file.spec.data)
    return sorted(found)
