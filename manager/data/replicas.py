"""Replica identity in Compose projects, stateful services and databases: what outlives a task. Pure.

**Named volumes** of a stateful service and of its sidecars exist once per replica
(`shoal_common.api.services.stateful_mounts`). Use `get_replica_mounts`, not the template, to learn what a
task mounts.

**Anonymous volumes** are declared by `volumes: [/path]` or by the image's VOLUME instruction. Only the node
can inspect the image, so it names these volumes and reports them in the task status. Once that status is
committed, the slot's next task inherits them, and they are sticky like named volumes. The owner's claim
(`manager.data.claims`) outlives the tasks and the service.

**Hostnames** are assigned at task creation. A container from a build before 1.0 uses its short ID as its
hostname, and its data may depend on that name: RabbitMQ names its data directory after it. Such a replica
retains the hostname for the lifetime of its service.
"""

import json
import posixpath
from collections.abc import Mapping, Sequence
from functools import lru_cache

from msgspec.structs import replace

from manager.data.claims import get_anonymous_owner, get_stateful_owner
from manager.data.external_volumes import is_on_shared_storage
from manager.store.indexes import Slot, slot_of
from manager.store.sidecars import find_main_service
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Put
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task, Template
from shoal_common.api.services.replicas import (
    ANONYMOUS_VOLUMES,
    RUN_OF,
    anonymous_volume_name,
    compose_container_name,
    default_hostname,
)
from shoal_common.api.services.sidecars import NETWORK, parse_main_service
from shoal_common.api.services.stateful import replica_hostname
from shoal_common.api.services.stateful_mounts import to_replica_mount
from shoal_common.api.services.templates import (
    TemplateContext,
    TemplateError,
    build_template_data,
    expand_template,
)
from shoal_common.api.specs import STACK_LABEL, Mode, Mount, VolumeOptions, service_mode
from shoal_common.api.states import TaskState
from shoal_common.api.storage.databases import Protection, is_data_directory, is_exempt, recognize_database
from shoal_common.api.storage.volume_options import is_local_volume
from shoal_common.api.storage.volumes import STICKY_LABEL

_SHORT_ID_LENGTH = 12


def get_project_id(snapshot: Snapshot, template: Template) -> str:
    """Return the ID of the template's Compose project.

    Returns "" for stacks and for one-off `project run` containers.
    """
    stack = snapshot.stacks.get(template.service_labels.get(STACK_LABEL, ""))
    if stack is None or not stack.spec.is_project or RUN_OF in template.service_labels:
        return ""
    return stack.id


def has_replica_volumes(snapshot: Snapshot, template: Template) -> bool:
    """Return True for the template of a stateful service, or of a sidecar of one."""
    if template.stateful or not template.companion_of:
        return template.stateful
    if (main := find_main_service(snapshot, template)) is not None:
        return main.extensions.stateful
    # The tasks of a sidecar can outlive its main service, and so does the record of whose the volumes are.
    owners = (get_stateful_owner(snapshot, mount.source) for mount in template.spec.container.mounts)
    return any(owner is not None and owner.service_name == template.service_name for owner in owners)


def keeps_anonymous_volumes(snapshot: Snapshot, template: Template, service_id: Id) -> bool:
    """Return True if the anonymous volumes of the template's tasks belong to the replica.

    This includes tasks from before the service became stateful, so that their replacements inherit the data.
    """
    service = snapshot.services.get(service_id)
    return (
        (service is not None and service.extensions.stateful)
        or has_replica_volumes(snapshot, template)
        or bool(get_project_id(snapshot, template))
        or (service is not None and is_anonymous_database(service, template))
    )


def is_anonymous_database(service: Service, template: Template) -> bool:
    """Return True for a database whose data is in anonymous volumes. It need not be stored yet."""
    return _is_replicated_server(service) and recognize_database(template.spec.container).has_anonymous_data


def _is_replicated_server(service: Service) -> bool:
    is_replicated = service_mode(service.spec) is Mode.REPLICATED and service.job_status is None
    return is_replicated and not is_exempt(service.spec) and RUN_OF not in service.spec.labels


def expand_for_task(snapshot: Snapshot, task: Task, text: str) -> str:
    """Expand a Go template exactly as the task's node would. Raises TemplateError."""
    if "{{" not in text:
        return text
    template, node = snapshot.template_of(task), snapshot.nodes.get(task.node_id)
    replica = str(task.slot or task.node_id)
    variables = build_template_data(
        service=(task.service_id, template.service_name),
        labels=template.service_labels,
        node=(task.node_id, snapshot.hostname_of(task.node_id)),
        platform=("linux", "" if node is None else node.description.platform.architecture),
        task=(task.id, f"{template.service_name}.{replica}.{task.id}"),
        slot=replica,
    )
    return expand_template(text, TemplateContext(data=variables), where="task")


def _find_predecessor(snapshot: Snapshot, slot: Slot) -> Task | None:
    """Return the task to inherit from: the slot's running task, or else its newest one with a container."""
    tasks = [task for task in snapshot.tasks_of_slot(*slot) if task.status.container is not None]
    return max(tasks, key=lambda task: (task.state is TaskState.RUNNING, task.created_at), default=None)


# -- anonymous volumes ---------------------------------------------------------------------------------------
def get_anonymous_volumes(snapshot: Snapshot, template: Template, slot: Slot) -> Mapping[str, str]:
    """Return the replica's known anonymous volumes, keyed by mount target."""
    service_id, number, _ = slot
    volumes: dict[str, str] = {}
    if keeps_anonymous_volumes(snapshot, template, service_id):
        if (predecessor := _find_predecessor(snapshot, slot)) is not None:
            volumes |= predecessor.status.anonymous_volumes
        for name in snapshot.indexes.anonymous_volumes.get((template.service_name, number)) or ():
            owner = get_anonymous_owner(snapshot, name)
            assert owner is not None
            volumes[owner.target] = name
    declared = _parse_declared_targets(template.service_labels.get(ANONYMOUS_VOLUMES, ""))
    is_stateful = has_replica_volumes(snapshot, template)
    if not volumes and not declared and not is_stateful:
        return volumes
    for mount in template.spec.container.mounts:
        target = posixpath.normpath(mount.target)
        if mount.type == "volume" and not mount.source and is_local_volume(replace(mount, source=target)):
            if is_stateful:
                volumes.setdefault(target, anonymous_volume_name(template.service_name, str(number), target))
        elif mount.target not in declared or not is_local_volume(mount):
            volumes.pop(target, None)
        elif number > 1:
            volumes.setdefault(target, anonymous_volume_name(template.service_name, str(number), target))
        else:
            volumes.setdefault(target, mount.source)
    return volumes


@lru_cache(maxsize=1024)
def _parse_declared_targets(label: str) -> frozenset[str]:
    """Parse the ANONYMOUS_VOLUMES label. An invalid value is treated as empty."""
    try:
        targets = json.loads(label)
    except ValueError, RecursionError:
        return frozenset()
    return frozenset(map(str, targets)) if isinstance(targets, list) else frozenset()


def resolve_mount_sources(
    snapshot: Snapshot, template: Template, slot: int, volumes: Mapping[str, str]
) -> tuple[Mount, ...]:
    """Return the template's mounts with the replica's volume names. `volumes` are its anonymous volumes."""
    is_stateful = has_replica_volumes(snapshot, template)
    if not volumes and not is_stateful:
        return template.spec.container.mounts
    mounts = []
    for mount in template.spec.container.mounts:
        anonymous = volumes.get(posixpath.normpath(mount.target))
        named = mount if anonymous is None else replace(mount, source=anonymous)
        if anonymous and not mount.source:
            options = mount.volume_options or VolumeOptions()
            labels = {STICKY_LABEL: "true", **options.labels}
            named = replace(named, volume_options=replace(options, labels=labels))
        # The name of an anonymous volume already identifies the replica, so it gets no number.
        mounts.append(to_replica_mount(named, 1 if anonymous else slot) if is_stateful else named)
    return tuple(mounts)


def get_replica_mounts(snapshot: Snapshot, template: Template, slot: Slot) -> Sequence[Mount]:
    """Return the mounts of a slot's tasks: the template's mounts, then the image's known volumes."""
    volumes = get_anonymous_volumes(snapshot, template, slot)
    mounts = resolve_mount_sources(snapshot, template, slot[1], volumes)
    if not volumes:
        return mounts
    mounted = {posixpath.normpath(mount.target) for mount in mounts}
    database, moves = (
        recognize_database(template.spec.container),
        _has_shared_database(snapshot, template, slot),
    )
    sticky, loose = (VolumeOptions(labels={STICKY_LABEL: value}) for value in ("true", "false"))
    image_mounts = [
        Mount(
            type="volume",
            source=name,
            target=target,
            volume_options=loose if moves and database.is_auxiliary(target) else sticky,
        )
        for target, name in sorted(volumes.items())
        if target not in mounted
    ]
    return (*mounts, *image_mounts)


def _has_shared_database(snapshot: Snapshot, template: Template, slot: Slot) -> bool:
    """Return True if the replica's data is on shared storage, so that logs and scripts must not pin it."""
    directories = recognize_database(template.spec.container).list_directories(Protection.ONE_WRITER)
    if not directories or has_replica_volumes(snapshot, template):
        return False
    tasks = snapshot.tasks_of_slot(*slot)
    return all(
        any(is_on_shared_storage(snapshot, task, task.node_id, item.mount) for task in tasks)
        for item in directories
    )


def find_data_path(snapshot: Snapshot, task: Task, volumes: Mapping[str, str]) -> str:
    """Return where a database needs a volume if its image declares none, or "".

    `volumes` are the anonymous volumes that the task inherits. Even a cache keeps one that it already has.
    """
    service, template = snapshot.services.get(task.service_id), snapshot.template_of(task)
    database = recognize_database(template.spec.container)
    if service is None or not database.evidence or database.directories:
        return ""
    is_needed = is_anonymous_database(service, template) or database.data_path in volumes
    return database.data_path if is_needed else ""


def keeps_data_in_container(snapshot: Snapshot, task: Task) -> bool:
    """Return True for a database that should have a volume, and runs without any."""
    service, template = snapshot.services.get(task.service_id), snapshot.template_of(task)
    if service is None or not is_anonymous_database(service, template) or task.status.container is None:
        return False
    database = recognize_database(template.spec.container)
    mounted = (mount.target for mount in template.spec.container.mounts if not mount.read_only)
    targets = (*mounted, *task.status.anonymous_volumes, *task.status.anonymous_targets)
    return all(map(database.is_auxiliary, targets))


def list_guarded_targets(snapshot: Snapshot, task: Task, volumes: Mapping[str, str]) -> tuple[str, ...]:
    """Return the targets of the inherited `volumes` that may hold a database, which must not start empty."""
    service = snapshot.services.get(task.service_id)
    if not volumes or service is None or is_exempt(service.spec):
        return ()
    database = recognize_database(snapshot.template_of(task).spec.container, service.spec.name)
    return tuple(
        target
        for target in sorted(volumes)
        if database.gets(Protection.HOLD_CHANGED_VOLUME) or is_data_directory(target)
        if not database.is_auxiliary(target)
    )


# -- hostnames -----------------------------------------------------------------------------------------------
def format_replica_name(snapshot: Snapshot, slot: Slot) -> str:
    """Return the replica's identifier for use in names: its slot number, or its node for a global service."""
    _, number, node_id = slot
    return str(number) if number else snapshot.hostname_of(node_id) or node_id


def get_compose_name(snapshot: Snapshot, task: Task) -> str:
    """Return the name that Compose would give the task's container, or "" outside a project."""
    template = snapshot.template_of(task)
    if project := get_project_id(snapshot, template):
        replica = format_replica_name(snapshot, slot_of(task))
        return compose_container_name(project, template.service_name, replica)
    if RUN_OF in template.service_labels and (stack := template.service_labels.get(STACK_LABEL)):
        return f"{stack}-{template.service_name.removeprefix(f'{stack}_')}"
    return ""


def choose_replica_hostname(snapshot: Snapshot, service: Service, slot: Slot) -> str:
    """Return the default hostname for a new task in the slot, or "" if none applies."""
    template = snapshot.templates.get((service.id, service.template_version))
    if template is None:
        return ""
    if template.stateful:
        return get_stateful_hostname(service, template, slot[1])
    project, adopted = get_project_id(snapshot, template), service.adopted_hostnames.get(_slot_key(slot))
    if not (project or adopted) or not _uses_default_hostname(template):
        return ""
    return (
        adopted
        or _get_generated_hostname(snapshot, slot)
        or default_hostname(project, template.service_name, format_replica_name(snapshot, slot))
    )


def get_stateful_hostname(service: Service | None, template: Template, slot: int) -> str:
    """Return `db-N`, unless the replica keeps the hostname that it had before the service became stateful."""
    adopted = None if service is None else service.adopted_hostnames.get(str(slot))
    return adopted or replica_hostname(template.service_name, template.service_labels, slot)


def get_task_hostname(snapshot: Snapshot, task: Task) -> str:
    """Return the task's hostname, or "" if the engine generates it."""
    try:
        return (
            expand_for_task(snapshot, task, snapshot.template_of(task).spec.container.hostname)
            or task.hostname
        )
    except TemplateError:
        return ""  # the node rejects the task


def adopt_hostnames(snapshot: Snapshot) -> Sequence[Put]:
    """Return changes that persist engine-generated replica hostnames, so that they survive `project stop`."""
    if not snapshot.stacks:
        return ()
    changes = []
    projects = (stack.id for stack in snapshot.stacks.values() if stack.spec.is_project)
    for service in (service for name in projects for service in snapshot.services_of_stack(name).values()):
        slots = {slot_of(task) for task in snapshot.tasks_of(service.id).values() if not task.hostname}
        if not slots:
            continue
        template = snapshot.templates.get((service.id, service.template_version))
        if template is None or not get_project_id(snapshot, template):
            continue
        if template.stateful or not _uses_default_hostname(template):
            continue
        hostnames = {
            _slot_key(slot): name
            for slot in sorted(slots)
            if (name := _get_generated_hostname(snapshot, slot))
        }
        if not hostnames.keys() <= service.adopted_hostnames.keys():
            adopted = replace(service, adopted_hostnames={**hostnames, **service.adopted_hostnames})
            changes.append(Put(object=adopted, base=service.version))
    return changes


def _slot_key(slot: Slot) -> str:
    return slot[2] or str(slot[1])


def _get_generated_hostname(snapshot: Snapshot, slot: Slot) -> str:
    """Return the engine-generated hostname of the slot's last container, or "" if it had none."""
    task = _find_predecessor(snapshot, slot)
    if task is None or task.hostname or not _uses_default_hostname(snapshot.template_of(task)):
        return ""
    assert task.status.container is not None
    return task.status.container.container_id[:_SHORT_ID_LENGTH]


def _uses_default_hostname(template: Template) -> bool:
    """Return False if the service sets a hostname or shares that of the host or another container."""
    if template.spec.container.hostname or (template.run is not None and template.run.uts):
        return False
    if template.companion_of and NETWORK in parse_main_service(template.companion_of).namespaces:
        return False
    return all(network.target != "host" for network in template.spec.networks)
