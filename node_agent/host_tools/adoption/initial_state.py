"""Converts the old swarm's objects into the new cluster's initial Raft log entries. Performs no I/O.

Each object goes through normal admission, so nothing is imported that the API would reject. Objects keep
their IDs and the old swarm's allocations: subnets, VIPs, ports, and task placements and addresses.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from manager.allocator.addresses import get_gateway
from manager.allocator.plan import FIRST_VNI
from manager.ca.bootstrap import BootstrapConfig, build_bootstrap_changes
from manager.controlapi.control import admit
from manager.controlapi.networks import get_requested_subnets
from manager.store.apply import apply_change_set
from manager.store.snapshot import Snapshot
from node_agent.docker_api.http.timestamps import parse_timestamp
from node_agent.docker_api.resources.requests import convert_json
from node_agent.docker_api.resources.views.swap_fields import apply_swap_fields
from node_agent.host_tools.adoption.old_swarm import Json, OldSwarm
from node_agent.host_tools.adoption.old_tasks import convert_task, is_task_desired, task_slot_key
from shoal_common.api.changes import Change, ChangeSet, Put, encode_entry
from shoal_common.api.cluster_spec import ClusterSpec, DispatcherConfig, RaftSettings
from shoal_common.api.commands import CreateConfig, CreateNetwork, CreateSecret, CreateService, UpdateService
from shoal_common.api.errors import FailedPrecondition, Internal, ShoalError
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.network.lan import LanLinks
from shoal_common.api.objects import Endpoint, JobStatus, Network, Node, NodeStatus, UpdateStatus, VirtualIP
from shoal_common.api.reports import NodeDescription
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    PREDEFINED_NETWORKS,
    SECOND,
    ConfigSpec,
    EndpointSpec,
    Mode,
    NetworkAttachmentConfig,
    NetworkSpec,
    NodeSpec,
    PortConfig,
    SecretSpec,
    ServiceSpec,
    service_mode,
)
from shoal_common.api.states import NodeState, Role, UpdateState

VNI_OPTION = "com.docker.network.driver.overlay.vxlanid_list"
"""Driver option in which dockerd records an overlay's VNIs."""
DOCKER_DEFAULT_HEARTBEAT = 5 * SECOND
JOIN_GRACE_PERIOD = 300 * SECOND
"""Nanoseconds that nodes have to join the new cluster before they are marked down."""

ImportCommand = CreateNetwork | CreateSecret | CreateConfig | CreateService | UpdateService


class Rejection(NamedTuple):
    """An object that failed admission."""

    kind: str
    name: str
    error: ShoalError

    def __str__(self) -> str:
        return f"{self.kind} {self.name}: {self.error}"


class ImportedState(Struct, frozen=True, kw_only=True):
    """The log entries, starting at index 2, and the resulting cluster state."""

    entries: Sequence[bytes]
    snapshot: Snapshot
    rejections: Sequence[Rejection] = ()
    """Objects that could not be imported."""


def build_imported_state(old_swarm: OldSwarm, bootstrap_config: BootstrapConfig) -> ImportedState:
    """Build the new cluster's initial state from the old swarm.

    `bootstrap_config.node_id` must be a manager of the old swarm. Secrets without data are omitted, along
    with the services that use them.
    """
    builder = _LogBuilder(old_swarm)
    builder.add_cluster(bootstrap_config)
    # Add objects in dependency order.
    for network in old_swarm.overlays:
        builder.try_add(builder.add_network, network, "network", network["Name"])
    for secret in old_swarm.secrets:
        if secret["ID"] in old_swarm.secrets_data:  # a secret without data is unusable
            builder.try_add(builder.add_secret, secret, "secret", secret["Spec"]["Name"])
    for config in old_swarm.configs:
        builder.try_add(builder.add_config, config, "config", config["Spec"]["Name"])
    for service in old_swarm.services:
        builder.try_add(builder.add_service, service, "service", service["Spec"]["Name"])
    builder.add_tasks()
    return ImportedState(entries=builder.entries, snapshot=builder.snapshot, rejections=builder.rejections)


def convert_cluster_spec(swarm: Json) -> ClusterSpec:
    """Convert the old swarm's spec to a ClusterSpec.

    Raft tick counts are reset, because Shoal's ticks have a different length. The heartbeat period is reset
    unless it was customized.
    """
    spec = convert_json(swarm["Spec"], ClusterSpec)
    defaults = RaftSettings()
    raft = replace(spec.raft, election_tick=defaults.election_tick, heartbeat_tick=defaults.heartbeat_tick)
    dispatcher = spec.dispatcher
    if dispatcher.heartbeat_period == DOCKER_DEFAULT_HEARTBEAT:
        dispatcher = DispatcherConfig()
    ca_config = replace(
        spec.ca_config, external_cas=(), signing_ca_cert="", signing_ca_key="", force_rotate=0
    )
    return replace(spec, raft=raft, dispatcher=dispatcher, ca_config=ca_config)


def parse_docker_time(text: object) -> int:
    """Parse a Docker timestamp into nanoseconds. Returns 0 if it is empty."""
    return parse_timestamp(str(text), now=0) if text else 0


class _LogBuilder:
    """Accumulates log entries and the resulting state."""

    def __init__(self, old_swarm: OldSwarm) -> None:
        self.snapshot = Snapshot(version=1)
        self.entries: list[bytes] = []
        self.rejections: list[Rejection] = []
        self._old = old_swarm
        self._predefined: dict[str, str] = {}
        self._ingress: set[str] = set()
        self._next_vni = FIRST_VNI
        for network in old_swarm.networks:
            if network["Name"] in PREDEFINED_NETWORKS:
                self._predefined[network["Id"]] = network["Name"]
            if network.get("Ingress"):
                self._ingress.add(network["Id"])
            for vni in _parse_vnis(network):
                self._next_vni = max(self._next_vni, vni + 1)

    def add(self, changes: Iterable[Change], *, at: int) -> None:
        entry = ChangeSet(at=at, changes=tuple(changes))
        self.snapshot, rejection = apply_change_set(self.snapshot, self.snapshot.version + 1, entry)
        if rejection is not None:
            raise FailedPrecondition(str(rejection))
        self.entries.append(encode_entry(entry))

    def try_add(self, add: Callable[[Json], None], raw: Json, kind: str, name: str) -> None:
        """Add an object, or record its rejection."""
        # An object may span several entries, so roll them all back on failure.
        snapshot, length = self.snapshot, len(self.entries)
        try:
            add(raw)
        except ShoalError as error:
            self._roll_back(snapshot, length)
            self.rejections.append(Rejection(kind, name, error))

    def _roll_back(self, snapshot: Snapshot, length: int) -> None:
        """Discard the entries added since `snapshot`."""
        self.snapshot = snapshot
        del self.entries[length:]

    def admit_and_add(self, command: ImportCommand, *, at: int, overrides: Mapping[str, Any]) -> None:
        """Run a command through admission, apply `overrides` to its object, and append the entry."""
        changes: list[Change] = []
        for change in admit(self.snapshot, command).changes:
            if isinstance(change, Put) and change.object.id == command.id:
                changes.append(Put(object=replace(change.object, **overrides), base=change.base))
            else:
                changes.append(change)
        self.add(changes, at=at)

    def allocate_vni(self) -> int:
        """Allocate a VNI above those of the old swarm, which stay in use until its networks are empty."""
        self._next_vni += 1
        return self._next_vni - 1

    # -- objects ---------------------------------------------------------------------------------------------
    def add_cluster(self, bootstrap_config: BootstrapConfig) -> None:
        """Add the cluster, its ingress network and all nodes."""
        objects = {}
        for change in build_bootstrap_changes(bootstrap_config):
            if isinstance(change, Put):
                objects[change.object.id] = change.object
        ingress, first_manager = objects[bootstrap_config.ingress_id], objects[bootstrap_config.node_id]
        if not isinstance(ingress, Network):
            raise Internal("bootstrap state is missing the ingress network")
        if not isinstance(first_manager, Node):
            raise Internal("bootstrap state is missing the first manager")
        objects[bootstrap_config.ingress_id] = replace(ingress, vni=self.allocate_vni())
        other_nodes = {node["ID"]: node for node in self._old.nodes}
        imported_node = _convert_node(other_nodes.pop(bootstrap_config.node_id))
        description = replace(imported_node.description, subnets=bootstrap_config.subnets)
        objects[bootstrap_config.node_id] = replace(
            first_manager, spec=imported_node.spec, description=description
        )
        self.add(
            (Put(object=item) for item in objects.values()),
            at=parse_docker_time(self._old.swarm.get("CreatedAt")),
        )
        for node in other_nodes.values():
            self.add((Put(object=_convert_node(node)),), at=parse_docker_time(node.get("CreatedAt")))

    def add_network(self, raw: Json) -> None:
        options = dict(raw.get("Options") or {})
        # The overlay gets a new VNI. See `allocate_vni`.
        options.pop(VNI_OPTION, None)
        spec = convert_json({**raw, "Options": options}, NetworkSpec)
        overrides: dict[str, Any] = {"vni": self.allocate_vni()}
        subnet = next(iter(get_requested_subnets(spec)), None)
        if spec.config_from.network and not subnet:
            raise FailedPrecondition(
                f"this manager needs config-only network {spec.config_from.network}, with a subnet"
            )
        if subnet:
            overrides["subnet"] = str(subnet)
            overrides["gateway"] = get_gateway(Network(id=raw["Id"], spec=spec), subnet)
        self.admit_and_add(
            CreateNetwork(id=raw["Id"], spec=spec),
            at=parse_docker_time(raw.get("Created")),
            overrides=overrides,
        )

    def add_secret(self, raw: Json) -> None:
        # Docker's API omits secret data.
        spec = replace(convert_json(raw["Spec"], SecretSpec), data=self._old.secrets_data.get(raw["ID"], b""))
        self.admit_and_add(
            CreateSecret(id=raw["ID"], spec=spec), at=parse_docker_time(raw.get("CreatedAt")), overrides={}
        )

    def add_config(self, raw: Json) -> None:
        spec = convert_json(raw["Spec"], ConfigSpec)
        self.admit_and_add(
            CreateConfig(id=raw["ID"], spec=spec), at=parse_docker_time(raw.get("CreatedAt")), overrides={}
        )

    def add_service(self, raw: Json) -> None:
        """Add a service, preserving any previous spec for rollbacks."""
        service_id, spec = raw["ID"], self._convert_spec(raw["Spec"])
        auth = self._old.registry_auths.get(service_id, "")
        overrides = self._service_overrides(raw, spec)
        extensions = apply_swap_fields(raw["Spec"], Extensions())
        created, updated = parse_docker_time(raw.get("CreatedAt")), parse_docker_time(raw.get("UpdatedAt"))
        previous_spec = raw.get("PreviousSpec")
        if previous_spec:
            snapshot, length = self.snapshot, len(self.entries)
            try:
                creation = CreateService(
                    id=service_id,
                    spec=self._convert_spec(previous_spec),
                    extensions=apply_swap_fields(previous_spec, Extensions()),
                )
                self.admit_and_add(creation, at=created, overrides=overrides)
                update = UpdateService(
                    request_id=f"{service_id}-adopted",
                    id=service_id,
                    version=self.snapshot.services[service_id].spec_version,
                    spec=spec,
                    extensions=extensions,
                    registry_auth=auth,
                )
                self.admit_and_add(update, at=updated, overrides=overrides)
                return
            except ShoalError:
                # The previous spec may reference a deleted secret. Import the service without a rollback
                # target.
                self._roll_back(snapshot, length)
        self.admit_and_add(
            CreateService(id=service_id, spec=spec, extensions=extensions, registry_auth=auth),
            at=created,
            overrides=overrides,
        )

    def _convert_spec(self, raw: Json) -> ServiceSpec:
        """Normalize a spec from Docker's API to the form that a client would submit.

        Docker reports predefined networks by ID, and defaults a job's restart condition to `any`.
        """
        spec = convert_json(raw, ServiceSpec)
        template = spec.task_template
        template = replace(template, networks=self._name_predefined_networks(template.networks))
        policy = template.restart_policy
        is_job = service_mode(spec) in (Mode.REPLICATED_JOB, Mode.GLOBAL_JOB)
        if is_job and policy is not None and policy.condition == "any":
            template = replace(template, restart_policy=replace(policy, condition=""))
        return replace(spec, networks=self._name_predefined_networks(spec.networks), task_template=template)

    def _name_predefined_networks(
        self, networks: Iterable[NetworkAttachmentConfig]
    ) -> tuple[NetworkAttachmentConfig, ...]:
        return tuple(
            replace(network, target=self._predefined.get(network.target, network.target))
            for network in networks
        )

    def _service_overrides(self, raw: Json, spec: ServiceSpec) -> dict[str, Any]:
        """Return the service's state outside its spec: update status, endpoint and job status."""
        overrides: dict[str, Any] = {"update_status": _convert_update_status(raw.get("UpdateStatus") or {})}
        endpoint = raw.get("Endpoint") or {}
        ports = tuple(convert_json(port, PortConfig) for port in endpoint.get("Ports") or ())
        addresses = []
        for address in endpoint.get("VirtualIPs") or ():
            network_id = address["NetworkID"]
            # Shoal does not assign VIPs on ingress or predefined networks.
            if network_id not in self._ingress and network_id not in self._predefined:
                addresses.append(VirtualIP(network_id=network_id, addr=address.get("Addr") or ""))
        if addresses or ports:
            overrides["endpoint"] = Endpoint(
                spec=spec.endpoint_spec or EndpointSpec(), ports=ports, virtual_ips=tuple(addresses)
            )
        job = raw.get("JobStatus")
        if job:
            iteration = int((job.get("JobIteration") or {}).get("Index") or 0)
            overrides["job_status"] = JobStatus(
                job_iteration=iteration, last_execution=parse_docker_time(job.get("LastExecution"))
            )
        return overrides

    def add_tasks(self) -> None:
        desired_slots = {task_slot_key(raw, self.snapshot) for raw in self._old.tasks if is_task_desired(raw)}
        for raw in self._old.tasks:
            is_last = task_slot_key(raw, self.snapshot) not in desired_slots
            task = convert_task(raw, self.snapshot, ingress=self._ingress, is_last_in_slot=is_last)
            if task is not None:
                # Objects take their timestamp from the entry, so `docker service ps` still shows the task's
                # age.
                self.add((Put(object=task),), at=parse_docker_time(raw.get("CreatedAt")))


# -- conversion helpers --------------------------------------------------------------------------------------
def _parse_vnis(network: Json) -> list[int]:
    option = (network.get("Options") or {}).get(VNI_OPTION) or ""
    return [int(vni) for vni in str(option).split(",") if vni.isdecimal()]


def _convert_node(raw: Json) -> Node:
    """Convert a node, keeping its ID. Its tasks stay assigned during the grace period for joining the new
    cluster.
    """
    description = dict(raw.get("Description") or {})
    # TLSInfo describes the old swarm's CA.
    description.pop("TLSInfo", None)
    spec = convert_json(raw["Spec"], NodeSpec)
    status = raw.get("Status") or {}
    address = str(status.get("Addr") or "")
    if status.get("State") == "down":
        new_status = NodeStatus(state=NodeState.DOWN, addr=address, restart_window=0)
    else:
        new_status = NodeStatus(state=NodeState.UNKNOWN, addr=address, restart_window=JOIN_GRACE_PERIOD)
    return Node(
        id=raw["ID"],
        spec=spec,
        # Its engine supports macvlan networks. The node reports its interfaces once it has joined.
        description=replace(
            convert_json(description, NodeDescription), feature_level=FEATURE_LEVEL, lan=LanLinks()
        ),
        status=new_status,
        certified_role=Role(spec.role),
        data_path_addr=address,
    )


def _convert_update_status(raw: Json) -> UpdateStatus | None:
    """Convert a service's update status. Updates in progress are already rejected by the preflight checks."""
    if not raw.get("State"):
        return None
    return UpdateStatus(
        state=UpdateState(raw["State"]),
        started_at=parse_docker_time(raw.get("StartedAt")),
        completed_at=parse_docker_time(raw.get("CompletedAt")),
        message=str(raw.get("Message") or ""),
    )
