"""Says what each mount means for a replica's data: its copies, its writers and the reason. Pure.

Every rule about data reads `describe_data`. docs/design/storage.md has the table that it implements. Where a
replica's copy is, as opposed to what the spec asks for, is in `manager.data.copies`.
"""

import enum
import posixpath
import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

from msgspec.structs import replace

from manager.data.claims import ONLY_REPLICA, format_claim_id, get_claim, get_owner, is_automatic
from manager.data.replicas import get_project_id, get_replica_mounts, has_replica_volumes
from manager.store.memo import cache_latest
from manager.store.one_offs import find_run_source
from manager.store.snapshot import Snapshot
from manager.store.templates import build_task_template
from shoal_common.api.cluster_spec import STICKY_VOLUMES_LABEL
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task, Template, Volume
from shoal_common.api.services.replicas import RUN_OF
from shoal_common.api.services.templates import TemplateContext, TemplateError, expand_template
from shoal_common.api.specs import ContainerSpec, Mode, Mount, service_mode
from shoal_common.api.states import TaskState
from shoal_common.api.storage.claims import Claim
from shoal_common.api.storage.databases import (
    has_one_replica,
    is_exempt,
    list_server_mounts,
)
from shoal_common.api.storage.scratch_mounts import is_scratch
from shoal_common.api.storage.sticky_paths import is_subpath, sticky_path_error
from shoal_common.api.storage.volume_options import get_host_path, is_local_volume
from shoal_common.api.storage.volume_replicas import SYNC_INTERVAL_LABEL
from shoal_common.api.storage.volumes import STICKY_LABEL
from shoal_common.template.values import Struct

NEVER = 1 << 62
"""Far-future timestamp, in nanoseconds."""
OPT_OUT = f"{STICKY_LABEL}=false"
"""The label with which a service or a volume fails over without its data."""
_PER_TASK = re.compile(r"\.Task\.(?:ID|Name)")


class Storage(enum.Enum):
    VOLUME = enum.auto()
    """A volume of the local driver without options. The nodes may still have defined it as a share."""
    HOST_PATH = enum.auto()
    """Also one that a volume's options bind. Only the node knows whether it is on a share."""
    SYSTEM_PATH = enum.auto()
    REMOTE = enum.auto()
    """A volume with a plugin, or with options such as an NFS server."""


class Copies(enum.Enum):
    """What there is one copy for."""

    CLUSTER = enum.auto()
    """Every task that mounts it runs on the primary node."""
    REPLICA = enum.auto()
    """The replica stays with the copy that it last wrote."""
    NODE = enum.auto()
    """A task uses whatever its node has."""
    TASK = enum.auto()
    SHARED = enum.auto()
    """Every node reaches the same files."""


class Writers(enum.Enum):
    """How many of a replica's tasks may have the mount at once."""

    NONE = enum.auto()
    ONE = enum.auto()
    MANY = enum.auto()


class Reason(enum.Enum):
    """Why a mount has its copies, and the words for users."""

    LABEL = Copies.CLUSTER, f"labeled {STICKY_LABEL}=true"
    STATEFUL = Copies.CLUSTER, "the service is stateful"
    PROJECT = Copies.CLUSTER, "a project's volume"
    CLUSTER_SETTING = Copies.CLUSTER, "the cluster has --sticky-volumes"
    STICKY_PATH = Copies.CLUSTER, "a sticky path"
    RECORD = Copies.CLUSTER, "it was made sticky earlier"
    DATABASE = Copies.REPLICA, "a database"
    ONLY_REPLICA = Copies.REPLICA, "the service's only replica"
    FIRST_REPLICA = Copies.REPLICA, "it was the service's only replica"
    OPTED_OUT = Copies.NODE, f"labeled {STICKY_LABEL}=false"
    PROXY = Copies.NODE, "a proxy obtains its certificates again"
    SCRATCH = Copies.NODE, "temporary files or a cache"
    REPLICAS = Copies.NODE, "the service has several replicas"
    GLOBAL = Copies.NODE, "a global service"
    JOB = Copies.NODE, "a job"
    READER = Copies.NODE, "mounted read-only"
    NODE_NAME = Copies.NODE, "its name depends on the node"
    HOST_PATH = Copies.NODE, "a host path"
    SYSTEM_PATH = Copies.NODE, "a system path"
    TASK_NAME = Copies.TASK, "each task gets a new volume"
    REMOTE = Copies.SHARED, "stored by a volume driver or on a server"

    def __init__(self, copies: Copies, text: str) -> None:
        self.copies = copies
        self.text = text


_DECLINING = frozenset({Reason.OPTED_OUT, Reason.PROXY, Reason.SCRATCH})


class DataMount(NamedTuple):
    mount: Mount
    """As the replica's tasks get it, so an anonymous or stateful volume has its name."""
    source: str
    """The mount's source for this slot, under which its node reports a share."""
    name: str
    """The volume or host path for this slot, or the recorded directory that contains that path.

    It keeps its template if that depends on the node or the task.
    """
    storage: Storage
    reason: Reason
    writers: Writers
    volume: Volume | None
    """The record that follows the primary copy."""
    is_database: bool
    """True if a recognized server keeps its data here."""

    @property
    def copies(self) -> Copies:
        return self.reason.copies

    @property
    def stays(self) -> bool:
        """True if the replica waits for its data, unless that turns out to be on a share."""
        return self.reason.copies in (Copies.CLUSTER, Copies.REPLICA)

    @property
    def declines(self) -> bool:
        """True if the replica fails over without this data, and doesn't look for another replica's."""
        return self.reason in _DECLINING

    @property
    def is_claimed(self) -> bool:
        """True if a task that starts with this mount makes a claim."""
        is_lasting = self.storage is not Storage.SYSTEM_PATH and self.reason is not Reason.TASK_NAME
        return is_lasting and self.writers is not Writers.NONE


def describe_data(snapshot: Snapshot, template: Template, service_id: Id, slot: int) -> Sequence[DataMount]:
    """Describe the volumes and host paths of a slot's tasks. Slot 0 stands for a global service's."""
    known, key = _get_descriptions(snapshot), (service_id, slot, id(template))
    if (entry := known.get(key)) is None:
        if not (mounts := get_replica_mounts(snapshot, template, (service_id, slot, ""))):
            return ()
        replica = _Replica(snapshot, template, service_id, slot)
        described = [replica.describe(mount) for mount in mounts if mount.type in ("volume", "bind")]
        entry = known[key] = template, described
    return entry[1]


@cache_latest
def _get_descriptions(_: Snapshot) -> dict[tuple[Id, int, int], tuple[Template, Sequence[DataMount]]]:
    """A pass asks about each slot several times. An entry keeps its template, and so its key, alive."""
    return {}


def describe_task_data(snapshot: Snapshot, task: Task) -> Sequence[DataMount]:
    return describe_data(snapshot, snapshot.template_of(task), task.service_id, task.slot)


def describe_service_data(snapshot: Snapshot, service: Service, slot: int = 1) -> Sequence[DataMount]:
    """Describe the data of the slot's next task. This version of the service need not be stored."""
    template = snapshot.templates.get((service.id, service.template_version))
    if template is None or snapshot.services.get(service.id) is not service:
        snapshot = with_service(snapshot, service)
        template = build_task_template(service.spec, service.extensions)
    is_global = service_mode(service.spec) in (Mode.GLOBAL, Mode.GLOBAL_JOB)
    return describe_data(snapshot, template, service.id, 0 if is_global else slot)


def with_service(snapshot: Snapshot, service: Service) -> Snapshot:
    """Return the snapshot as the rules about data will see it once this version of the service is stored."""
    if service.id not in snapshot.services:
        service = replace(service, created_at=NEVER)
    return replace(snapshot, services=snapshot.services.set(service.id, service))


class _Replica:
    """Derives the reasons for one slot's mounts."""

    def __init__(self, snapshot: Snapshot, template: Template, service_id: Id, slot: int) -> None:
        self._snapshot, self._template, self._service_id, self._slot = snapshot, template, service_id, slot
        self._service = snapshot.services.get(service_id)
        self._databases = [mount.target for mount in list_server_mounts(template.spec.container)]

    def describe(self, mount: Mount) -> DataMount:
        is_database = mount.target in self._databases
        source = self._expand(mount.source)
        name = self._expand(get_host_path(mount)) or source
        volume = None
        if is_local_volume(mount) or not source:
            storage, volume = Storage.VOLUME, self._snapshot.volumes.get(name)
        elif not name.startswith("/"):
            storage = Storage.REMOTE if mount.type == "volume" else Storage.HOST_PATH
        elif sticky_path_error(name):
            storage = Storage.SYSTEM_PATH
        else:
            storage, volume = Storage.HOST_PATH, find_path_record(self._snapshot, name)
        reason = self._find_reason(mount, name, storage, volume, is_database=is_database)
        writers = Writers.MANY
        if mount.read_only:
            writers = Writers.NONE
        elif (
            reason.copies is Copies.CLUSTER
            or (is_database and self._is_server and not self._is_exempt)
            or (reason.copies is Copies.REPLICA and volume is not None and volume.replica is not None)
        ):
            writers = Writers.ONE
        name = name if volume is None else volume.id
        return DataMount(mount, source, name, storage, reason, writers, volume, is_database)

    def _expand(self, text: str) -> str:
        return resolve_source(text, self._template, self._service_id, self._slot) or text

    def _find_reason(
        self, mount: Mount, name: str, storage: Storage, volume: Volume | None, *, is_database: bool
    ) -> Reason:
        if storage is Storage.SYSTEM_PATH:
            return Reason.SYSTEM_PATH
        if not name or ("{{" in name and _PER_TASK.search(name)):
            return Reason.TASK_NAME
        if storage is Storage.REMOTE:
            return Reason.REMOTE
        if not self._slot or self._is_copy_of_global:
            return Reason.GLOBAL
        if get_sticky_label(mount) == "false":
            return Reason.OPTED_OUT
        if "{{" not in name and (reason := self._find_request(mount, name, storage, volume)) is not None:
            return reason
        return self._find_default(mount, name, storage, is_database=is_database)

    def _find_request(
        self, mount: Mount, name: str, storage: Storage, volume: Volume | None
    ) -> Reason | None:
        """Return how a user has asked for one copy in the cluster."""
        snapshot, template = self._snapshot, self._template
        if storage is Storage.HOST_PATH:
            paths = get_sticky_paths(snapshot, template, self._service_id)
            return Reason.STICKY_PATH if any(is_subpath(name, path) for path in paths) else None
        if get_sticky_label(mount) and not is_borrowed(snapshot, template.service_labels, mount):
            if has_replica_volumes(snapshot, template):
                return Reason.STATEFUL
            return Reason.PROJECT if get_project_id(snapshot, template) else Reason.LABEL
        if volume is not None and not is_automatic(volume):
            return Reason.RECORD
        if not is_sticky_by_default(snapshot):
            return None
        # The setting gathers no replicas that already have copies of their own.
        claim = None if volume is None else get_replica_claim(snapshot, self._service_id, self._slot, name)
        has_own_copy = (
            claim is not None and volume is not None and claim.node_id not in ("", volume.primary_node)
        )
        return None if has_own_copy else Reason.CLUSTER_SETTING

    def _find_default(self, mount: Mount, name: str, storage: Storage, *, is_database: bool) -> Reason:
        service, container = self._service, self._template.spec.container
        if self._is_exempt:
            return Reason.OPTED_OUT
        if storage is Storage.HOST_PATH and not is_database:
            return Reason.HOST_PATH
        if not is_database and _is_proxy(
            container if service is None else service.spec.task_template.container
        ):
            return Reason.PROXY
        if not is_database and is_scratch(mount, container) and not self._is_preserved(mount, name):
            return Reason.SCRATCH
        if service is None or not self._is_server:
            return Reason.JOB
        if mount.read_only:
            return Reason.READER
        if is_database:
            return Reason.DATABASE
        if "{{" in name:
            return Reason.NODE_NAME
        if self._databases:
            return Reason.DATABASE
        if has_one_replica(service.spec):
            return Reason.ONLY_REPLICA
        claim = get_replica_claim(self._snapshot, self._service_id, self._slot, name)
        return Reason.FIRST_REPLICA if claim is not None and claim.is_only else Reason.REPLICAS

    def _is_preserved(self, mount: Mount, name: str) -> bool:
        """Return True if a user dumps or replicates the volume. Both need a primary copy."""
        options, volume = self._service and self._service.extensions, self._snapshot.volumes.get(name)
        return bool(
            SYNC_INTERVAL_LABEL in mount.labels
            or (options and options.backup_cmd)
            or (volume and volume.replica)
        )

    @property
    def _is_copy_of_global(self) -> bool:
        """A global service has a copy on each node, whatever its labels say. So do its one-off commands."""
        source = find_run_source(self._snapshot, self._template.service_name, self._template.service_labels)
        return source is not None and service_mode(source.spec) in (Mode.GLOBAL, Mode.GLOBAL_JOB)

    @property
    def _is_exempt(self) -> bool:
        return self._service is not None and is_exempt(self._service.spec)

    @property
    def _is_server(self) -> bool:
        return bool(self._slot) and self._service is not None and has_replicas(self._service)


def is_borrowed(snapshot: Snapshot, labels: Mapping[str, str], mount: Mount) -> bool:
    """Return True if a one-off container mounts the volume of a service that hasn't made it sticky."""
    users = snapshot.indexes.mount_users.get(mount.source, ()) if RUN_OF in labels else ()
    specs = [spec for user in users if RUN_OF not in (spec := snapshot.services[user].spec).labels]
    mounts = [
        own for spec in specs for own in spec.task_template.container.mounts if own.source == mount.source
    ]
    return bool(mounts) and not any(get_sticky_label(own) == "true" for own in mounts)


def has_replicas(service: Service) -> bool:
    """Return False for a global service, a job and a one-off container, whose slots don't outlast a task."""
    is_replicated = service_mode(service.spec) is Mode.REPLICATED and service.job_status is None
    return is_replicated and RUN_OF not in service.spec.labels


def get_default_inputs(service: Service) -> tuple[bool, bool]:
    """Return what the rules read from a service rather than from a task's template, for comparison."""
    return is_exempt(service.spec), bool(service.spec.task_template.container.mounts) and has_one_replica(
        service.spec
    )


def get_replica_claim(snapshot: Snapshot, service_id: Id, slot: int, name: str) -> Claim | None:
    """Return the replica's stored claim on a volume or host path."""
    service = snapshot.services.get(service_id)
    is_claimed = name in snapshot.indexes.name_claims or name in snapshot.volumes
    if service is None or not is_claimed or not has_replicas(service):
        return None
    only = get_claim(snapshot, name, format_claim_id(service.spec.name, ONLY_REPLICA, name))
    if only is not None and only.slot == slot:
        return only
    own = get_claim(snapshot, name, format_claim_id(service.spec.name, slot, name))
    # A service that was removed or scaled to zero starts again with slot 1.
    is_heir = slot == 1 and (own is None or has_one_replica(service.spec))
    if only is not None and is_heir and not is_occupied(snapshot, service_id, only.slot):
        return only
    if own is not None:
        return own
    owner = get_owner(snapshot, name)
    return owner if owner and (owner.service_name, owner.slot) == (service.spec.name, slot) else None


def is_occupied(snapshot: Snapshot, service_id: Id, slot: int) -> bool:
    return any(task.desired_state < TaskState.REMOVE for task in snapshot.tasks_of_slot(service_id, slot))


def is_expendable(mount: Mount, container: ContainerSpec) -> bool:
    """Return True if serving matters more than the mount's files."""
    return _is_proxy(container) or is_scratch(mount, container)


def _is_proxy(container: ContainerSpec) -> bool:
    """Their volumes hold certificates that they can obtain again, and every site would wait with them."""
    name = get_image_name(container)
    return name in ("traefik", "caddy") or name.startswith("caddy-")


def list_mount_targets(container: ContainerSpec) -> list[str]:
    return [posixpath.normpath(mount.target) for mount in container.mounts]


def get_image_name(container: ContainerSpec) -> str:
    return container.short_image.partition(":")[0]


def get_sticky_label(mount: Mount) -> str:
    return mount.labels.get(STICKY_LABEL, "")


def is_sticky_by_default(snapshot: Snapshot) -> bool:
    """Return True if unlabeled volumes are sticky."""
    return snapshot.settings.get(STICKY_VOLUMES_LABEL) == "true"


# -- names ---------------------------------------------------------------------------------------------------
def resolve_source(source: str, template: Template, service_id: Id, slot: int) -> str:
    """Expand a volume name or a host path for a slot. Returns "" if it also depends on the node or task."""
    if "{{" not in source:
        return source
    labels = frozendict(template.service_labels)
    return _expand_source(source, service_id, template.service_name, labels, slot)


@lru_cache(maxsize=8192)
def _expand_source(source: str, service_id: Id, name: str, labels: frozendict[str, str], slot: int) -> str:
    service = Struct({"ID": service_id, "Name": name, "Labels": dict(labels)})
    context = TemplateContext(data={"Service": service, "Task": Struct({"Slot": str(slot)})})
    try:
        return expand_template(source, context, where="mount")
    except TemplateError:
        return ""


def resolve_host_path(mount: Mount, template: Template, service_id: Id, slot: int) -> str:
    return resolve_source(get_host_path(mount), template, service_id, slot)


def resolve_volume_name(mount: Mount, template: Template, service_id: Id, slot: int) -> str:
    """Expand the mount's volume name for a slot. Returns "" if the name also depends on the node or task."""
    return resolve_source(mount.source, template, service_id, slot)


def find_path_record(snapshot: Snapshot, path: str) -> Volume | None:
    """Return the record of a host path, or that of a directory which contains it."""
    own = snapshot.volumes.get(path)
    while len(path) > 1:
        if (volume := snapshot.volumes.get(path)) is not None and volume.primary_node:
            return volume
        path = posixpath.dirname(path)
    return own


def get_sticky_paths(snapshot: Snapshot, template: Template, service_id: Id) -> Sequence[str]:
    """Return the host paths that pin the service's tasks.

    Changing the option does not replace tasks, so the current value also applies to existing tasks that mount
    the path. A path that was removed together with its mount still pins the old template, from which a paused
    update or a canary phase creates tasks.
    """
    service = snapshot.services.get(service_id)
    if service is None:
        return template.sticky_paths
    current = service.extensions.sticky_paths
    if template.sticky_paths == current:
        return current
    used = (path for path in current if path in template.sticky_paths or _mounts_path(template, path))
    mounts = service.spec.task_template.container.mounts
    unmounted = (
        path
        for path in template.sticky_paths
        if path in snapshot.volumes
        and path not in current
        and not any(is_subpath(mount.source, path) for mount in mounts)
        and any(is_subpath(mount.source, path) for mount in template.spec.container.mounts)
    )
    return (*used, *unmounted)


def _mounts_path(template: Template, path: str) -> bool:
    """Return True if the template mounts the host path or a part of it, or can write to it from a parent."""
    return any(
        is_subpath(mount.source, path) or (is_subpath(path, mount.source) and not mount.read_only)
        for mount in template.spec.container.mounts
        if mount.type == "bind"
    )
