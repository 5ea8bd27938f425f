"""Secondary indexes over the store's tables.

The indexes are part of the snapshot and are modified only by the pure `apply` function.

They hold IDs or counts, never objects, so a task status update touches only the task table and the state
indexes. A property test checks them against full table scans after random change sequences.
"""

from collections.abc import Callable
from functools import partial
from ipaddress import ip_interface
from typing import TYPE_CHECKING, Any, get_origin, get_type_hints

from msgspec import Struct
from msgspec.structs import replace

from manager.store.cohorts import Cohorts, CohortsDraft
from manager.store.service_keys import ServiceKey, iter_service_keys
from manager.store.tables import ClaimsDraft, CountsDraft, GroupsDraft, Map, TableDraft
from manager.store.usage import Usage, UsageDraft, counts_as_replica, holds_resources
from shoal_common.api.ids import Id
from shoal_common.api.objects import Config, Network, Secret, Service, Task, Template, Volume
from shoal_common.api.services.sidecars import parse_main_service
from shoal_common.api.specs import STACK_LABEL, PortConfig, ServiceSpec
from shoal_common.api.states import Kind, TaskState
from shoal_common.api.storage.claims import Claim
from shoal_common.api.storage.volumes import VolumeOwner

Slot = tuple[Id, int, Id]
"""(service ID, slot, ""), or (service ID, 0, node ID) for global services."""

PortKey = tuple[str, int]
"""(protocol, published port)"""

TemplateKey = tuple[Id, int]
"""(service ID, template version)"""

Reference = tuple[Kind, Id]


class Indexes(Struct, frozen=True, kw_only=True, gc=False):
    """Indexes that spare the leader's controllers from scanning up to 100,000 tasks many times a second."""

    names: Map[tuple[Kind, str], Id] = Map()
    """(kind, case-folded name) -> ID, for kinds with unique names."""
    by_service: Map[Id, Map[Id, bool]] = Map()
    by_node: Map[Id, Map[Id, bool]] = Map()
    by_slot: Map[Slot, tuple[Id, ...]] = Map()
    """Usually one task, or two during a start-first update, plus the slot's task history."""
    by_state: Map[TaskState, Map[Id, bool]] = Map()
    """Non-terminal tasks by observed state."""
    cohorts: Cohorts = Map()
    desired_counts: Map[Slot, int] = Map()
    shared_slots: Map[Id, Map[Slot, bool]] = Map()
    """Service ID -> slots with several desired tasks, such as a task and its replacement."""
    usage: Map[Id, Usage] = Map()
    """Node ID -> resources used by its tasks."""
    addresses: Map[Id, Map[int, int]] = Map()
    """Network ID -> subnet offset -> number of owners. Only a stateful replica's address has several: its
    slot and the slot's live tasks.
    """
    on_network: Map[Id, Map[Id, int]] = Map()
    """Network ID -> services with a VIP or task on the network, regardless of their current spec.

    A service that leaves a network remains listed until its last task there has terminated.
    """
    ingress_ports: Map[PortKey, tuple[Id, ...]] = Map()
    """Published port -> services that request the port or have it allocated."""
    host_ports: Map[PortKey, tuple[Id, ...]] = Map()
    users: Map[Reference, Map[Id, bool]] = Map()
    """Secret, config or network -> services whose spec references it."""
    dependents: Map[str, tuple[Id, ...]] = Map()
    """Case-folded service name -> services that depend on it. The named service need not exist."""
    template_uses: Map[TemplateKey, int] = Map()
    """Number of tasks that use each template."""
    anonymous_volumes: Map[tuple[str, int], tuple[Id, ...]] = Map()
    """(service name, slot) -> anonymous volumes owned by that replica."""
    name_claims: Map[str, Map[Id, bool]] = Map()
    """Volume name or host path -> claims on its copies."""
    service_claims: Map[str, Map[Id, bool]] = Map()
    """Service name -> claims of its replicas. The service need not exist."""
    stack_services: Map[str, Map[Id, bool]] = Map()
    """Stack name -> services that carry its label."""
    stack_hooks: Map[str, Map[Id, bool]] = Map()
    """Stack name -> services with pre-start hooks, now or in their history."""
    stack_revisions: Map[str, tuple[Id, ...]] = Map()
    mount_users: Map[str, Map[Id, bool]] = Map()
    """Mount source, as written in the spec -> services that mount it."""
    previous_users: Map[Reference, Map[Id, bool]] = Map()
    """Like `users`, for the spec that a rollback would restore."""
    service_keys: Map[tuple[ServiceKey, str], Map[Id, bool]] = Map()


def fold_name(name: str) -> str:
    """Normalize a name for lookup. Names are case-insensitive, as in Docker Swarm."""
    return name.lower()


def slot_of(task: Task) -> Slot:
    """Return the task's slot key, which its replacement tasks share."""
    return (task.service_id, task.slot, "" if task.slot else task.node_id)


def address_offset(address: str) -> int:
    """Return the offset of an address within its subnet. `address` is in CIDR notation."""
    host, _, length = address.partition("/")
    if ":" in host:
        interface = ip_interface(address)
        return int(interface.ip) - int(interface.network.network_address)
    # Hot path for every new task: parse IPv4 manually, because `ipaddress` is much slower.
    a, b, c, d = host.split(".")
    return (int(a) << 24 | int(b) << 16 | int(c) << 8 | int(d)) & ((1 << (32 - int(length or 32))) - 1)


def get_published_ports(spec: ServiceSpec) -> tuple[PortConfig, ...]:
    """Return the spec's published ports. `endpoint_spec` is None if the service was created without any."""
    return () if spec.endpoint_spec is None else spec.endpoint_spec.ports


def get_spec_references(spec: ServiceSpec) -> frozenset[Reference]:
    """Return the networks, secrets and configs that a service spec references by ID."""
    template = spec.task_template
    references = {(Kind.NETWORK, network.target) for network in (*template.networks, *spec.networks)}
    references |= {(Kind.SECRET, secret.secret_id) for secret in template.container.secrets}
    references |= {(Kind.CONFIG, config.config_id) for config in template.container.configs}
    return frozenset(reference for reference in references if reference[1])


class IndexDraft:
    """Mutable indexes, used while a change set is applied. Updates take an object's old and new values."""

    _names: TableDraft[tuple[Kind, str], Id]
    _by_service: GroupsDraft[Id, Id, bool]
    _by_node: GroupsDraft[Id, Id, bool]
    _by_slot: ClaimsDraft[Slot]
    _by_state: GroupsDraft[TaskState, Id, bool]
    _cohorts: CohortsDraft
    _desired_counts: TableDraft[Slot, int]
    _shared_slots: GroupsDraft[Id, Slot, bool]
    _usage: UsageDraft
    _addresses: CountsDraft[Id, int]
    _on_network: CountsDraft[Id, Id]
    _ingress_ports: ClaimsDraft[PortKey]
    _host_ports: ClaimsDraft[PortKey]
    _users: GroupsDraft[Reference, Id, bool]
    _dependents: ClaimsDraft[str]
    _template_uses: TableDraft[TemplateKey, int]
    _anonymous_volumes: ClaimsDraft[tuple[str, int]]
    _name_claims: GroupsDraft[str, Id, bool]
    _service_claims: GroupsDraft[str, Id, bool]
    _stack_services: GroupsDraft[str, Id, bool]
    _stack_hooks: GroupsDraft[str, Id, bool]
    _stack_revisions: ClaimsDraft[str]
    _mount_users: GroupsDraft[str, Id, bool]
    _previous_users: GroupsDraft[Reference, Id, bool]
    _service_keys: GroupsDraft[tuple[ServiceKey, str], Id, bool]

    def __init__(self, base: Indexes) -> None:
        self._base = base
        self._opened: dict[str, Any] = {}

    if not TYPE_CHECKING:

        def __getattr__(self, attribute: str) -> Any:
            """Open an index on first use. Most entries touch only two or three."""
            name = attribute[1:]
            draft = self._opened[name] = _DRAFT_TYPES[attribute](getattr(self._base, name))
            setattr(self, attribute, draft)
            return draft

    # -- queries for `apply` ---------------------------------------------------------------------------------
    def lookup_name(self, kind: Kind, name: str) -> Id | None:
        """Return the ID of the object with this name, including objects created in this change set."""
        return self._names.get((kind, fold_name(name)))

    def port_owners(self, mode: str, key: PortKey) -> tuple[Id, ...]:
        """Return the services that claim a published port, sorted by ID."""
        claims = self._ingress_ports if mode == "ingress" else self._host_ports
        return claims.get(key)

    def has_users(self, reference: Reference) -> bool:
        """Return True if a service references the secret, config or network, which blocks its removal."""
        return self._users.has(reference)

    def revisions_of(self, stack: str) -> tuple[Id, ...]:
        return self._stack_revisions.get(stack)

    def claims_on(self, name: str) -> list[Id]:
        return sorted(self._name_claims.members(name))

    def template_uses(self, key: TemplateKey) -> int:
        """Return the template's task reference count. Unreferenced templates are pruned."""
        return self._template_uses.get(key) or 0

    # -- tasks -----------------------------------------------------------------------------------------------
    def add_task(self, task: Task, template: Template) -> None:
        """Index a new task. `template` is required because a task stores only its template version."""
        self._by_service.set(task.service_id, task.id, True)
        self._by_slot.add(slot_of(task), task.id)
        self._cohorts.add(task)
        self._count_desired(task, 1)
        if task.node_id:
            self._by_node.set(task.node_id, task.id, True)
        if not task.state.is_terminal:
            self._by_state.set(task.state, task.id, True)
            self._reserve_addresses(task)
        self._usage.add(task, template)
        key = (task.service_id, task.template_version)
        self._template_uses.set(key, self.template_uses(key) + 1)

    def remove_task(self, task: Task, template: Template) -> None:
        """Remove a task, terminal or not, from all indexes."""
        self._by_service.discard(task.service_id, task.id)
        self._by_slot.remove(slot_of(task), task.id)
        self._cohorts.remove(task)
        self._count_desired(task, -1)
        if task.node_id:
            self._by_node.discard(task.node_id, task.id)
        if not task.state.is_terminal:
            self._by_state.discard(task.state, task.id)
            self._release_addresses(task)
        self._usage.subtract(task, template)
        key = (task.service_id, task.template_version)
        remaining = self.template_uses(key) - 1
        if remaining:
            self._template_uses.set(key, remaining)
        else:
            self._template_uses.discard(key)

    def update_task(self, old: Task, new: Task, template: Template) -> None:
        """Reindex a task whose state, node or addresses changed.

        Its service, slot number and template must be unchanged.
        """
        self._cohorts.remove(old)
        self._cohorts.add(new)
        # Most updates change only the state, so touch each index only if its own input changed.
        if old.node_id != new.node_id:
            self._update_task_node(old, new)
        if old.desired_state is not new.desired_state or (not old.slot and old.node_id != new.node_id):
            self._count_desired(old, -1)
            self._count_desired(new, 1)
        if old.status.state is not new.status.state:
            if not old.state.is_terminal:
                self._by_state.discard(old.state, old.id)
            if not new.state.is_terminal:
                self._by_state.set(new.state, new.id, True)
        # Addresses are released when the observed state is terminal, not the desired state.
        if (old.attachments or new.attachments) and (
            old.attachments != new.attachments or old.state.is_terminal is not new.state.is_terminal
        ):
            self._release_addresses(old)
            self._reserve_addresses(new)
        if (
            old.node_id != new.node_id
            or old.resources != new.resources
            or holds_resources(old) is not holds_resources(new)
            or counts_as_replica(old) is not counts_as_replica(new)
        ):
            self._usage.subtract(old, template)
            self._usage.add(new, template)

    def _count_desired(self, task: Task, step: int) -> None:
        if not task.is_desired:
            return
        slot = slot_of(task)
        before = self._desired_counts.get(slot) or 0
        if count := before + step:
            self._desired_counts.set(slot, count)
        else:
            self._desired_counts.discard(slot)
        if count > 1:
            self._shared_slots.set(task.service_id, slot, True)
        elif before > 1:
            self._shared_slots.discard(task.service_id, slot)

    def _update_task_node(self, old: Task, new: Task) -> None:
        """Reindex a task after node assignment.

        The slot key of a global task includes its node, so that key changes as well.
        """
        if old.node_id:
            self._by_node.discard(old.node_id, old.id)
        if new.node_id:
            self._by_node.set(new.node_id, new.id, True)
        if slot_of(old) != slot_of(new):
            self._by_slot.remove(slot_of(old), old.id)
            self._by_slot.add(slot_of(new), new.id)

    def _reserve_addresses(self, task: Task) -> None:
        """Mark the task's addresses as in use.

        A terminal task retains its attachments for inspection, but holds no addresses.
        """
        if not task.state.is_terminal:
            for attachment in task.attachments:
                self._on_network.increment(attachment.network_id, task.service_id)
                if attachment.address:
                    self._addresses.increment(attachment.network_id, address_offset(attachment.address))

    def _release_addresses(self, task: Task) -> None:
        """Release the task's addresses for reuse."""
        if not task.state.is_terminal:
            for attachment in task.attachments:
                self._on_network.decrement(attachment.network_id, task.service_id)
                if attachment.address:
                    self._addresses.decrement(attachment.network_id, address_offset(attachment.address))

    # -- other objects ---------------------------------------------------------------------------------------
    def update_object(self, kind: Kind, old: Any, new: Any) -> None:
        """Reindex any object other than a task. `old` is None on creation, and `new` is None on removal."""
        match kind:
            case Kind.SERVICE:
                self._update_service(old, new)
            case Kind.NETWORK:
                self._update_network(old, new)
            case Kind.SECRET | Kind.CONFIG:
                self._update_name(kind, old, new)
            case Kind.VOLUME:
                _update_claims(
                    self._anonymous_volumes, (new or old).id, _volume_owner_keys(old), _volume_owner_keys(new)
                )
            case Kind.CLAIM:
                self._update_claim(old, new)
            case Kind.REVISION if old is None:
                self._stack_revisions.add(new.stack, new.id)
            case Kind.REVISION if new is None:
                self._stack_revisions.remove(old.stack, old.id)
            case _:
                pass  # other kinds are not indexed

    def _update_claim(self, old: Claim | None, new: Claim | None) -> None:
        if old is not None:
            self._name_claims.discard(old.name, old.id)
            self._service_claims.discard(old.service_name, old.id)
        if new is not None:
            self._name_claims.set(new.name, new.id, True)
            self._service_claims.set(new.service_name, new.id, True)
        if (claim := new or old) is not None and claim.is_owner:
            _update_claims(self._anonymous_volumes, claim.name, _owner_keys(old), _owner_keys(new))

    def _update_name(
        self,
        kind: Kind,
        before: Service | Network | Secret | Config | None,
        after: Service | Network | Secret | Config | None,
    ) -> None:
        old, new = _reserved_name(before), _reserved_name(after)
        if old == new:
            return
        if old is not None:
            self._names.discard((kind, fold_name(old)))
        if new is not None and after is not None:
            self._names.set((kind, fold_name(new)), after.id)

    def _update_service(self, old: Service | None, new: Service | None) -> None:
        """Update the name, reference, port and address indexes for a changed service."""
        service = new if new is not None else old
        if service is None:
            return
        self._update_name(Kind.SERVICE, old, new)
        if (old and old.endpoint) or (new and new.endpoint):
            self._update_virtual_ips(service.id, old, new)
        for attribute, update, get_keys in _SERVICE_INDEXES:
            before = _NO_KEYS if old is None else get_keys(old)
            after = _NO_KEYS if new is None else get_keys(new)
            if before != after:
                update(getattr(self, attribute), service.id, before, after)

    def _update_virtual_ips(self, service_id: Id, old: Service | None, new: Service | None) -> None:
        removed_networks, added_networks = _diff_sets(_vip_networks(old), _vip_networks(new))
        for network_id in removed_networks:
            self._on_network.decrement(network_id, service_id)
        for network_id in added_networks:
            self._on_network.increment(network_id, service_id)
        self._update_addresses(*_diff_sets(_vip_offsets(old), _vip_offsets(new)))
        self._update_addresses(*_diff_sets(_replica_offsets(old), _replica_offsets(new)))

    def _update_addresses(self, removed: frozenset[tuple[Id, int]], added: frozenset[tuple[Id, int]]) -> None:
        for network_id, offset in removed:
            self._addresses.decrement(network_id, offset)
        for network_id, offset in added:
            self._addresses.increment(network_id, offset)

    def _update_network(self, old: Network | None, new: Network | None) -> None:
        """Reindex the network's name and the addresses of its gateway and standalone containers.

        Task addresses are indexed separately.
        """
        network = new if new is not None else old
        if network is None:
            return
        self._update_name(Kind.NETWORK, old, new)
        before, after = _gateway_offset(old), _gateway_offset(new)
        if before != after:
            if before is not None:
                self._addresses.decrement(network.id, before)
            if after is not None:
                self._addresses.increment(network.id, after)
        removed, added = _diff_sets(_attachment_offsets(old), _attachment_offsets(new))
        for offset in removed:
            self._addresses.decrement(network.id, offset)
        for offset in added:
            self._addresses.increment(network.id, offset)

    def finish(self) -> Indexes:
        """Return the updated indexes, reusing the maps that were not modified."""
        return replace(self._base, **{name: draft.finish() for name, draft in self._opened.items()})


_DRAFT_TYPES = {name: get_origin(hint) or hint for name, hint in get_type_hints(IndexDraft).items()}


# -- index keys ----------------------------------------------------------------------------------------------
def _diff_sets[K](old: frozenset[K], new: frozenset[K]) -> tuple[frozenset[K], frozenset[K]]:
    """Return the (removed, added) elements."""
    return old - new, new - old


def _update_claims[K](claims: ClaimsDraft[K], owner: Id, old: frozenset[K], new: frozenset[K]) -> None:
    """Replace an owner's old claims with its new ones."""
    if old == new:
        return
    removed, added = _diff_sets(old, new)
    for key in removed:
        claims.remove(key, owner)
    for key in added:
        claims.add(key, owner)


def _update_groups[K](
    groups: GroupsDraft[K, Id, bool], member: Id, old: frozenset[K], new: frozenset[K]
) -> None:
    """Move a member between groups. Applies only the delta, because any write allocates a new map."""
    if old == new:
        return
    removed, added = _diff_sets(old, new)
    for key in removed:
        groups.discard(key, member)
    for key in added:
        groups.set(key, member, True)


def _volume_owner_keys(volume: Volume | None) -> frozenset[tuple[str, int]]:
    return _owner_keys(None if volume is None else volume.legacy_owner)


def _owner_keys(owner: Claim | VolumeOwner | None) -> frozenset[tuple[str, int]]:
    return frozenset({(owner.service_name, owner.slot)} if owner is not None and owner.target else ())


def _service_references(service: Service | None) -> frozenset[Reference]:
    return frozenset() if service is None else get_spec_references(service.spec)


def _previous_references(service: Service | None) -> frozenset[Reference]:
    spec = None if service is None else service.previous_spec
    return frozenset() if spec is None else get_spec_references(spec)


def _service_keys(service: Service | None) -> frozenset[tuple[ServiceKey, str]]:
    return frozenset(() if service is None else iter_service_keys(service))


def _stack_names(service: Service | None) -> frozenset[str]:
    stack = None if service is None else service.spec.labels.get(STACK_LABEL)
    return frozenset({stack}) if stack else frozenset()


def _hook_stack_names(service: Service | None) -> frozenset[str]:
    return _stack_names(service) if service is not None and has_had_hooks(service) else frozenset()


def has_had_hooks(service: Service) -> bool:
    return bool(service.extensions.pre_start) or any(past.extensions.pre_start for past in service.history)


def _mount_sources(service: Service | None) -> frozenset[str]:
    mounts = () if service is None else service.spec.task_template.container.mounts
    return frozenset(mount.source for mount in mounts if mount.source)


def _dependency_names(service: Service | None) -> frozenset[str]:
    """Return the case-folded names of the services that this service depends on. They may not exist yet."""
    if service is None:
        return frozenset()
    # Index by name rather than ID, so that a service created later under that name also matches.
    extensions = service.extensions
    names = {fold_name(dependency.service) for dependency in extensions.depends_on}
    if extensions.companion_of:
        names.add(fold_name(parse_main_service(extensions.companion_of).name))
    return frozenset(names)


def get_port_claims(service: Service | None, mode: str) -> frozenset[PortKey]:
    """Return the service's requested and allocated published ports in the given publish mode."""
    if service is None:
        return frozenset()
    allocated = () if service.endpoint is None else service.endpoint.all_ports
    claims = set()
    # Until the allocator runs, a new port is only in the spec and a removed port is still in the endpoint.
    for port in (*get_published_ports(service.spec), *allocated):
        if port.published_port and (port.publish_mode or "ingress") == mode:
            claims.add((port.protocol or "tcp", port.published_port))
    return frozenset(claims)


def _vip_offsets(service: Service | None) -> frozenset[tuple[Id, int]]:
    """Return the service's VIPs as (network ID, subnet offset) pairs."""
    if service is None or service.endpoint is None:
        return frozenset()
    return frozenset(
        (vip.network_id, address_offset(address))
        for vip in service.endpoint.virtual_ips
        for address in (vip.addr, *vip.role_addrs.values())
        if address
    )


def _replica_offsets(service: Service | None) -> frozenset[tuple[Id, int]]:
    """Return the addresses of a stateful service's slots as (network ID, subnet offset) pairs."""
    if service is None or service.endpoint is None:
        return frozenset()
    return frozenset(
        (network_id, address_offset(address))
        for network_id, by_slot in service.endpoint.replica_addresses.items()
        for address in by_slot.values()
    )


def _vip_networks(service: Service | None) -> frozenset[Id]:
    """Return the networks on which the service has a VIP."""
    if service is None or service.endpoint is None:
        return frozenset()
    return frozenset(vip.network_id for vip in service.endpoint.virtual_ips)


def _gateway_offset(network: Network | None) -> int | None:
    """Return the subnet offset of the gateway, which must not be allocated to a task."""
    if network is None or not network.gateway:
        return None
    if "/" in network.gateway:
        return address_offset(network.gateway)
    prefix_length = network.subnet.partition("/")[2] or 32
    return address_offset(f"{network.gateway}/{prefix_length}")


def _attachment_offsets(network: Network | None) -> frozenset[int]:
    """Return the subnet offsets of the network's attachments."""
    if network is None:
        return frozenset()
    length = network.subnet.partition("/")[2]
    return frozenset(address_offset(f"{attachment.address}/{length}") for attachment in network.attachments)


def _reserved_name(item: Service | Network | Secret | Config | None) -> str | None:
    """Return the object's unique name. A network that is being removed has already released its name."""
    if item is None or (isinstance(item, Network) and item.pending_delete):
        return None
    return item.spec.name


_NO_KEYS = frozenset[Any]()
_SERVICE_INDEXES: tuple[tuple[str, Callable[..., None], Callable[[Service], frozenset[Any]]], ...] = (
    ("_users", _update_groups, _service_references),
    ("_dependents", _update_claims, _dependency_names),
    ("_ingress_ports", _update_claims, partial(get_port_claims, mode="ingress")),
    ("_host_ports", _update_claims, partial(get_port_claims, mode="host")),
    ("_stack_services", _update_groups, _stack_names),
    ("_stack_hooks", _update_groups, _hook_stack_names),
    ("_mount_users", _update_groups, _mount_sources),
    ("_previous_users", _update_groups, _previous_references),
    ("_service_keys", _update_groups, _service_keys),
)
"""Each draft, the function that updates it, and the function that returns a service's keys in it."""
