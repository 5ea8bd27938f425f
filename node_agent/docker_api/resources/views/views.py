"""Conversion of store objects to Docker Engine API v1.51 JSON. Pure."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec

from manager.allocator.capacity import get_address_usage
from manager.diagnostics.explain_service import describe_update_status
from manager.orchestrator import dry_run
from manager.queries.lifecycle.dependencies import awaits_migration, can_be_blocked, find_blocker
from manager.queries.lifecycle.drift import is_task_unreachable, list_equivalent_versions
from manager.queries.lifecycle.policies import is_paused
from manager.queries.services.builds import describe_build_commit
from manager.queries.services.rollback_decisions import get_hold
from manager.store.snapshot import Snapshot
from manager.web.certificates.selection import HostCertificate, iter_host_certificates
from node_agent.docker_api.http.messages import SHOAL_CLIENTS
from node_agent.docker_api.resources.views.network_views import (
    options_to_json,
    overlay_to_json,
    pools_to_json,
)
from node_agent.docker_api.resources.views.run_views import run_summary_to_json
from node_agent.docker_api.resources.views.swap_fields import SWAP_FIELDS_VERSION, add_swap_fields
from shoal_common.api.errors import Details
from shoal_common.api.external_addresses import select_external_address
from shoal_common.api.ids import Id
from shoal_common.api.images.image_updates import ImageUpdateState
from shoal_common.api.network.addresses import derive_ipv6, is_ip_address, join_host_port
from shoal_common.api.network.endpoint import NetworkAttachment
from shoal_common.api.objects import (
    Cluster,
    Config,
    DeployedService,
    Endpoint,
    Network,
    Node,
    Secret,
    Service,
    Task,
    UpdateStatus,
)
from shoal_common.api.operations.membership import ManagerView
from shoal_common.api.setting_credentials import mask_credentials
from shoal_common.api.specs import (
    SECOND,
    STACK_LABEL,
    EndpointSpec,
    Mode,
    PortConfig,
    ServiceSpec,
    TaskSpec,
    service_mode,
)
from shoal_common.api.states import NodeState, TaskState, UpdateState
from shoal_common.api.update_codes import UpdateCode, get_update_code, get_update_failure
from shoal_common.api.values import wire_name
from shoal_common.text.timestamps import format_rfc3339
from worker.data_plane.plan.object_names import derive_mac
from worker.engines.docker.versions import ApiVersion

Json = dict[str, Any]
_JOB_MODES = frozenset({Mode.REPLICATED_JOB, Mode.GLOBAL_JOB})
_COMPLETED_UPDATE_STATES = frozenset({UpdateState.COMPLETED, UpdateState.ROLLBACK_COMPLETED})


def object_metadata(obj: Any) -> Json:
    """Return the ID, version and timestamps common to all cluster objects."""
    return {
        "ID": obj.id,
        "Version": {"Index": obj.version},
        "CreatedAt": format_rfc3339(obj.created_at),
        "UpdatedAt": format_rfc3339(obj.updated_at),
    }


# -- services ------------------------------------------------------------------------------------------------
def task_spec_to_json(spec: TaskSpec, *, defaults: bool = False) -> Json:
    """Return a task spec as JSON, including the fields that Docker always emits.

    `defaults` also fills unset fields with their effective values.
    """
    result: Json = msgspec.to_builtins(spec)
    # msgspec omits default values, but Docker always emits these fields.
    result.setdefault("ForceUpdate", 0)
    result.setdefault("Runtime", "container")
    container = result.get("ContainerSpec")
    if container is not None:
        _normalize_container_spec(container)
    # `docker service inspect` requests the defaults.
    if defaults:
        if container is not None:
            container.setdefault("StopGracePeriod", 10_000_000_000)
            container.setdefault("DNSConfig", {})
        result.setdefault("Resources", {"Limits": {}, "Reservations": {}})
        result.setdefault("RestartPolicy", {}).setdefault("Delay", 5_000_000_000)
        result.setdefault("Placement", {})
    if "RestartPolicy" in result:
        result["RestartPolicy"] = {"Condition": "any", **result["RestartPolicy"]}
        result["RestartPolicy"].setdefault("MaxAttempts", 0)
    return result


def _normalize_container_spec(container: Json) -> None:
    """Add the ContainerSpec fields that Docker always emits, and remove those that it does not define."""
    container.setdefault("Isolation", "default")
    # `docker stack deploy` always sends privileges, and admission drops them if they are empty.
    if "Privileges" in container or STACK_LABEL in container.get("Labels", ()):
        privileges = container["Privileges"] = _PRIVILEGE_DEFAULTS | container.get("Privileges", {})
        if privileges["SELinuxContext"] is not None:
            privileges["SELinuxContext"] = _SELINUX_DEFAULTS | privileges["SELinuxContext"]
    for ulimit in container.get("Ulimits", ()):
        ulimit.setdefault("Soft", 0)
        ulimit.setdefault("Hard", 0)
    # Builds before 1.0 accepted any string. Docker CLI 29 and later parse each address, and fail to list
    # services if one is invalid.
    if nameservers := container.get("DNSConfig", {}).get("Nameservers"):
        container["DNSConfig"]["Nameservers"] = [text for text in nameservers if is_ip_address(text)]
    for reference in (*container.get("Secrets", ()), *container.get("Configs", ())):
        reference.pop("DataVersion", None)  # Shoal-only field, preserved by admission
        file = reference.get("File")
        if file is not None:
            file.setdefault("UID", "0")
            file.setdefault("GID", "0")
            file.setdefault("Mode", 0)


_PRIVILEGE_DEFAULTS: Json = {"CredentialSpec": None, "SELinuxContext": None, "NoNewPrivileges": False}
_SELINUX_DEFAULTS: Json = {"Disable": False, "User": "", "Role": "", "Type": "", "Level": ""}
_UPDATE_DEFAULTS = {
    "Parallelism": 1,
    "FailureAction": "pause",
    "Monitor": 5_000_000_000,
    "MaxFailureRatio": 0,
    "Order": "stop-first",
}


def service_spec_to_json(spec: ServiceSpec, *, defaults: bool = False) -> Json:
    """Return a service spec as JSON. Clients modify and resubmit it, so it must be valid in an update.

    Admission must undo each default that is always added here. See `manager.controlapi.specs.normalize`.
    """
    result: Json = msgspec.to_builtins(spec)
    result.setdefault("Name", "")
    result.setdefault("Labels", {})
    result["TaskTemplate"] = task_spec_to_json(spec.task_template, defaults=defaults)
    result.setdefault("Mode", {"Replicated": {"Replicas": 1}})
    for config in (result.get("UpdateConfig"), result.get("RollbackConfig")):
        if config is not None and config.get("Monitor") is None:
            config.pop("Monitor", None)
            if defaults:
                config["Monitor"] = _UPDATE_DEFAULTS["Monitor"]
    if "EndpointSpec" in result:
        result["EndpointSpec"] = {"Mode": "vip", **result["EndpointSpec"]}
    # Jobs reject update settings, and clients would post these defaults back.
    if defaults and service_mode(spec) not in _JOB_MODES:
        result.setdefault("UpdateConfig", dict(_UPDATE_DEFAULTS))
        result.setdefault("RollbackConfig", dict(_UPDATE_DEFAULTS))
    return result


def service_to_json(
    service: Service,
    snapshot: Snapshot,
    *,
    version: ApiVersion,
    defaults: bool = False,
    status: bool = False,
    at: int = 0,
    user_agent: str = "",
) -> Json:
    """Return a service as JSON. `at` is the wall-clock time, for time-dependent fields."""
    result = {
        **object_metadata(service),
        "Spec": service_spec_to_json(service.spec, defaults=defaults),
        "Endpoint": _endpoint_to_json(service, snapshot),
    }
    if service.hook_run is not None:
        # An idle hook job has no container, without which `docker service logs` crashes.
        result["Spec"]["TaskTemplate"].setdefault("ContainerSpec", {})
    if service.previous_spec is not None:
        result["PreviousSpec"] = service_spec_to_json(service.previous_spec, defaults=defaults)
    # Up to version 1.2, Shoal's clients would report this default as a change in each plan. Jobs reject it.
    if not defaults and (user_agent in SHOAL_CLIENTS or service_mode(service.spec) in _JOB_MODES):
        for key, spec in (("Spec", service.spec), ("PreviousSpec", service.previous_spec)):
            policy = None if spec is None else spec.task_template.restart_policy
            if policy is not None and not policy.condition:
                del result[key]["TaskTemplate"]["RestartPolicy"]["Condition"]
    if version >= SWAP_FIELDS_VERSION:
        for key, options in (("Spec", service.extensions), ("PreviousSpec", service.previous_extensions)):
            if key in result and options is not None:
                add_swap_fields(result[key]["TaskTemplate"], options.run)
    if update := _describe_update(service, snapshot, at, user_agent):
        result["UpdateStatus"] = update
    # `JobStatus` and `ServiceStatus` were added in API 1.41.
    if service.job_status is not None and version >= (1, 41):
        result["JobStatus"] = {
            "JobIteration": {"Index": service.job_status.job_iteration},
            "LastExecution": format_rfc3339(service.job_status.last_execution),
        }
    if status and version >= (1, 41):
        result["ServiceStatus"] = service_status_to_json(service, snapshot)
    result |= _image_fields(service, snapshot)
    if extension_fields := _service_extension_fields(service, snapshot):
        result["Shoal"] = extension_fields
    return result


def _describe_update(service: Service, snapshot: Snapshot, at: int, user_agent: str) -> Json | None:
    if user_agent not in SHOAL_CLIENTS and (derived := _derive_update_status(service, snapshot)):
        return _update_status_to_json(derived, derived.state, derived.message)
    if service.update_status is None:
        return None
    code = get_update_code(service)
    if code == service.update_status.state and dry_run.find_update_refusal(snapshot, service):
        code = UpdateCode.DISRUPTION_BUDGET
    result = _update_status_to_json(
        service.update_status, code, describe_update_status(snapshot, service, at=at)
    )
    if get_hold(service):
        result["Details"]["Held"] = True
    return result


def _derive_update_status(service: Service, snapshot: Snapshot) -> UpdateStatus | None:
    """Return a status in place of one with which Docker's CLI would wait forever, or not long enough.

    It ends on `paused` and `completed`, and otherwise waits for tasks. Shoal's clients ask for progress.
    """
    if is_paused(service):
        return None
    status = service.update_status
    changed_at = service.history[0].at if service.history else service.created_at
    blocker = find_blocker(snapshot, service) if can_be_blocked(snapshot, service) else None
    if blocker is not None and blocker.needs_update:
        message = f"update paused, {blocker.reason}"
        return UpdateStatus(state=UpdateState.PAUSED, started_at=changed_at, message=message)
    if blocker is not None and (not blocker.name or awaits_migration(snapshot, service)):
        is_stale = status is not None and status.state is UpdateState.COMPLETED
        return UpdateStatus(started_at=changed_at, message=blocker.reason) if is_stale else None
    if service.runs is None or service.runs.schedule is None:
        return None
    # The client waits for a run that its own update has started.
    if any(run.iteration and not run.due and run.started == changed_at for run in service.runs.recent):
        return None
    message = "the job runs on its schedule" if status is None else status.message
    return UpdateStatus(
        state=UpdateState.COMPLETED, started_at=changed_at, completed_at=changed_at, message=message
    )


def _image_fields(service: Service, snapshot: Snapshot) -> Json:
    """These are outside `Shoal`, because clients treat every field there as an option."""
    result: Json = {}
    if service.image_updates is not None:
        result["ImageUpdates"] = _image_updates_to_json(service.image_updates)
    for key, spec in (("ImageCommit", service.spec), ("PreviousImageCommit", service.previous_spec)):
        if spec is not None and (commit := describe_build_commit(snapshot, spec)):
            result[key] = commit
    return result


def _image_updates_to_json(state: ImageUpdateState) -> Json:
    """Return the state of a service's automatic image updates."""
    result = {
        "Asked": state.requested_image,
        "Newer": state.newer,
        "Failed": state.failed,
        "Error": state.check_error,
    }
    result |= {"Skipped": state.skipped, "OutsidePolicy": state.outside_policy}
    result = {field_name: value for field_name, value in result.items() if value}
    if not state.checked_at:
        return result
    return {"LookedAt": format_rfc3339(state.checked_at), **result}


def _service_extension_fields(service: Service, snapshot: Snapshot) -> Json:
    """Return a service's `Shoal` field: its extension options and their state."""
    result: Json = msgspec.to_builtins(service.extensions)
    if service.pending_reason:
        result["PendingReason"] = service.pending_reason
    if service.rebalance is not None:
        result["Rebalancing"] = msgspec.to_builtins(service.rebalance)
    if service.canaries is not None:
        result["Canaries"] = {
            "DueAt": format_rfc3339(service.canaries.promote_at),
            "Tried": service.canaries.awaiting_promotion,
        }
    if service.update_status is not None and service.update_status.state not in _COMPLETED_UPDATE_STATES:
        result["SpecVersions"] = list_equivalent_versions(snapshot, service)
    if service.runs is not None:
        result["Runs"] = run_summary_to_json(service) | ({"Paused": True} if snapshot.is_inactive else {})
    if service.endpoint is not None and service.endpoint.web is not None:
        result["HostNames"] = host_names = {}
        for route in service.endpoint.web.routes:
            if route.has_target:
                host_names[route.address] = route.port or route.to
    return result


def _endpoint_to_json(service: Service, snapshot: Snapshot) -> Json:
    """Return a service's ports, VIPs and per-hostname certificates.

    Certificates are here because clients treat every field under `Shoal` as an option.
    """
    # Fall back to the spec until ports and addresses are allocated.
    endpoint = service.endpoint or Endpoint(spec=service.spec.endpoint_spec or EndpointSpec())
    result: Json = {"Spec": msgspec.to_builtins(endpoint.spec)}
    if service.spec.endpoint_spec is not None:
        result["Spec"] = {"Mode": "vip", **result["Spec"]}
    # Host-mode ports need no allocation, so they appear only in the spec.
    host_ports = [port for port in endpoint.spec.ports if port.publish_mode == "host"]
    ports = [*endpoint.ports, *host_ports]
    if ports:
        result["Ports"] = msgspec.to_builtins(ports)
    # Skip the empty addresses of dnsrr mode, which clients fail to parse.
    vips = [vip for vip in endpoint.virtual_ips if vip.addr]
    if vips:
        result["VirtualIPs"] = [{"NetworkID": vip.network_id, "Addr": vip.addr} for vip in vips]
    certificates = {
        certificate.host: _certificate_to_json(certificate)
        for certificate in iter_host_certificates(snapshot, service)
    }
    if certificates:
        result["Certificates"] = certificates
    return result


def _certificate_to_json(certificate: HostCertificate) -> Json:
    """Return a certificate's expiry and source secret. Certificates without a secret renew automatically."""
    result = {"EndsAt": format_rfc3339(certificate.validity.not_after)}
    if certificate.secret:
        result["Secret"] = certificate.secret
    return result


def port_to_json(port: PortConfig) -> Json:
    result: Json = msgspec.to_builtins(port)
    return result


def code_fields(code: str, details: Details) -> Json:
    """Return the fields `Code` and `Details`. Details that are None are omitted."""
    return {
        "Code": code,
        "Details": {wire_name(key): value for key, value in details.items() if value is not None},
    }


def _update_status_to_json(status: UpdateStatus, code: str, message: str) -> Json:
    result: Json = {
        "State": status.state.value,
        "StartedAt": format_rfc3339(status.started_at),
        "Message": message,
    }
    result |= code_fields(code, {"task_id": get_update_failure(status).task_id or None})
    if status.state in _COMPLETED_UPDATE_STATES and status.completed_at:
        result["CompletedAt"] = format_rfc3339(status.completed_at)
    return result


def service_status_to_json(service: Service, snapshot: Snapshot) -> Json:
    """Return a service's task counts.

    As in Docker, a task that is about to stop still counts as running. A reserve never does.
    """
    is_job = service_mode(service.spec) in _JOB_MODES

    def is_counted(task: Task) -> bool:
        is_earlier_run = is_job and task.job_iteration != service.job_iteration
        return not (task.is_reserve or task.was_reserve or is_earlier_run)

    cohorts = [(task, size) for task, size in snapshot.sample_tasks(service.id) if is_counted(task)]
    running = snapshot.select_tasks(
        service.id, lambda task: task.state is TaskState.RUNNING and is_counted(task)
    )
    return {
        "RunningTasks": sum(not is_task_unreachable(snapshot, task) for task in running),
        "DesiredTasks": _count_desired_tasks(service, cohorts),
        "CompletedTasks": sum(size for task, size in cohorts if is_job and task.state is TaskState.COMPLETE),
    }


def _count_desired_tasks(service: Service, cohorts: Sequence[tuple[Task, int]]) -> int:
    """Return the desired task count. For a job, this is the maximum concurrency."""
    mode = service.spec.mode
    if mode.replicated_job is not None:
        return mode.replicated_job.max_concurrent or mode.replicated_job.total_completions or 1
    # A scheduled service has only the tasks of its current run.
    if mode.replicated is not None and service.runs is None:
        if mode.replicated.replicas is None:
            return 1
        return mode.replicated.replicas
    if mode.global_ is not None and service.runs is None:
        return sum(size for task, size in cohorts if task.desired_state is TaskState.RUNNING)
    return sum(
        size
        for task, size in cohorts
        if TaskState.RUNNING <= task.desired_state <= TaskState.COMPLETE and not task.state.is_terminal
    )


# -- nodes ---------------------------------------------------------------------------------------------------
def node_to_json(
    node: Node,
    managers: Mapping[str, ManagerView],
    *,
    tls_info: Json | None = None,
    wireguard: Json | None = None,
) -> Json:
    """Return a node as JSON.

    `managers` is the live Raft membership view, which is not in the store. `wireguard` is the node's mesh
    status, from `node_topology`.
    """
    description: Json = msgspec.to_builtins(node.description)
    # Remove the Shoal-only fields.
    for field_name in (
        "Subnets",
        "FeatureLevel",
        "Trouble",
        "EngineAway",
        "Tunnel",
        "VolumeStacks",
        "NamedVolumes",
        "Lan",
    ):
        description.pop(field_name, None)
    for field_name in ("BootID", "RebootRequired", "RebootUnsupported", "RebootFailure", "Installation"):
        description.pop(field_name, None)
    description.pop("QuarantinedLogs", None)
    description.setdefault("Hostname", "")
    for section in ("Platform", "Resources", "Engine"):
        description.setdefault(section, {})
    description.setdefault("TLSInfo", tls_info or {})
    spec: Json = msgspec.to_builtins(node.spec)
    if not node.spec.name:
        spec.pop("Name", None)
    result = {
        **object_metadata(node),
        "Spec": spec,
        "Description": description,
        "Status": _node_status_to_json(node),
    }
    extension_fields: Json = {}
    # A manager that is missing from the live view counts as unreachable.
    if node.member is not None:
        view = managers.get(node.id) or ManagerView(addr=node.member.addr, reachable=False)
        result["ManagerStatus"] = _manager_status_to_json(node, view)
        if view.behind is not None:
            extension_fields["EntriesBehind"] = view.behind
    if wireguard is not None:
        extension_fields["WireGuard"] = wireguard
    if extension_fields:
        result["Shoal"] = extension_fields
    return result


def _node_status_to_json(node: Node) -> Json:
    """Return a node's state, with a message describing any problem."""
    status, message = node.status, node.status.message
    state = status.state.value
    if node.is_silent:
        state, message = "disconnected", message or "no recent heartbeat; its tasks are kept for now"
    elif status.restart_window and status.state is NodeState.READY:
        state = "disconnected"
        message = message or f"daemon is restarting (grace period: {status.restart_window // SECOND} s)"
    result: Json = {"State": state, "Addr": status.addr}
    if message := message or "; ".join(node.description.problems):
        result["Message"] = message
    return result


def _manager_status_to_json(node: Node, view: ManagerView) -> Json:
    is_reachable = view.reachable and not node.is_silent and node.status.state is not NodeState.DOWN
    result: Json = {"Leader": True} if view.leader else {}
    result["Reachability"] = "reachable" if is_reachable else "unreachable"
    result["Addr"] = view.addr
    if node.description.wireguard is not None and (host := select_external_address(node)):
        # Clients print this address for joining hosts, which are not in the WireGuard mesh yet.
        result["Addr"] = join_host_port(host, int(view.addr.rpartition(":")[2]))
    return result


# -- secrets, configs, networks ------------------------------------------------------------------------------
def secret_to_json(secret: Secret) -> Json:
    """Return a secret as JSON, without its data."""
    spec: Json = msgspec.to_builtins(secret.spec)
    spec.pop("Data", None)
    spec.setdefault("Labels", {})
    return {**object_metadata(secret), "Spec": spec, **_data_version_field(secret)}


def config_to_json(config: Config) -> Json:
    """Return a config as JSON, including its data."""
    spec: Json = msgspec.to_builtins(config.spec)
    spec.setdefault("Labels", {})
    spec.setdefault("Data", "")
    return {**object_metadata(config), "Spec": spec, **_data_version_field(config)}


def _data_version_field(secret_or_config: Secret | Config) -> Json:
    if secret_or_config.versions.number <= 1:
        return {}
    return {"Shoal": {"DataVersion": secret_or_config.versions.number}}


def network_to_json(
    network: Network,
    snapshot: Snapshot,
    *,
    version: ApiVersion,
    containers: Mapping[str, Json] | None = None,
    verbose: bool = False,
) -> Json:
    """Return an overlay network in the format of `GET /networks`."""
    result = overlay_to_json(network, version, containers or None)
    if extension_fields := _network_extension_fields(network, snapshot):
        result["Shoal"] = extension_fields
    if verbose:
        result["Services"] = _network_services_to_json(network, snapshot)
    return result


def task_network_to_json(network: Network) -> Json:
    """Return a network in the format of a task's `NetworksAttachments`."""
    driver: Json = {"Name": network.spec.driver}
    if network.spec.options:
        driver["Options"] = dict(network.spec.options)
    requested: Json = {"Driver": {"Name": "default"}}
    for pool in () if network.spec.ipam is None else network.spec.ipam.config:
        fields = {"Subnet": pool.subnet, "Range": pool.ip_range, "Gateway": pool.gateway}
        requested.setdefault("Configs", []).append({name: value for name, value in fields.items() if value})
    return {
        **object_metadata(network),
        "Spec": {
            "Name": network.spec.name,
            "Labels": dict(network.spec.labels),
            "DriverConfiguration": driver,
            "IPAMOptions": requested,
            "Attachable": network.spec.attachable,
            "Internal": network.spec.internal,
            "Ingress": network.spec.ingress,
            "Scope": "swarm",
        },
        "DriverState": {"Name": network.spec.driver, "Options": options_to_json(network)},
        "IPAMOptions": {
            "Driver": {"Name": "default"},
            "Configs": pools_to_json(network, range_field="Range"),
        },
    }


def _network_extension_fields(network: Network, snapshot: Snapshot) -> Json:
    """Return a network's `Shoal` field: pending reason, address settings and usage, and containers."""
    result: Json = {}
    # `IPAM.Config` shows the allocation, which doesn't tell a requested subnet from an automatic one.
    if network.spec.ipam is not None and network.spec.ipam.config:
        result["RequestedIPAM"] = msgspec.to_builtins(network.spec.ipam.config)
    if network.pending_reason:
        result["PendingReason"] = network.pending_reason
    if addresses := get_address_usage(snapshot, network):
        in_use, usable = addresses
        result["Addresses"] = {"InUse": in_use, "Usable": usable}
    if network.attachments:
        result["Containers"] = [attachment.name or attachment.id for attachment in network.attachments]
    return result


def remote_containers_to_json(network: Network, node_id: Id) -> dict[str, Json]:
    """Return the standalone containers attached to the network on other nodes.

    They are keyed by attachment ID, because remote container IDs are not known locally.
    """
    remote = [attachment for attachment in network.attachments if attachment.node_id != node_id]
    return {attachment.id: _attachment_to_json(attachment, network) for attachment in remote}


def _attachment_to_json(attachment: NetworkAttachment, network: Network) -> Json:
    return {
        "Name": attachment.name,
        "EndpointID": attachment.id,
        "MacAddress": derive_mac(attachment.address),
        "IPv4Address": f"{attachment.address}/{network.subnet.partition('/')[2]}",
        "IPv6Address": ipv6_cidr_for(network, attachment.address),
    }


def ipv6_cidr_for(network: Network, address: str) -> str:
    """Return the IPv6 address paired with an IPv4 address, in CIDR notation. Empty if IPv6 is disabled."""
    ipv6_address = derive_ipv6(network.ipv6_subnet, address)
    return f"{ipv6_address}/{network.ipv6_subnet.partition('/')[2]}" if ipv6_address else ""


def _network_services_to_json(network: Network, snapshot: Snapshot) -> Json:
    """Return the services on a network with their addresses, for `docker network inspect --verbose`."""
    result: Json = {}
    for service in snapshot.services.values():
        vips = {}
        if service.endpoint is not None:
            vips = {vip.network_id: vip.addr for vip in service.endpoint.virtual_ips}
        tasks = list(_iter_network_tasks(network, service, snapshot))
        if network.id in vips or tasks:
            result[service.spec.name] = {
                "VIP": vips.get(network.id, "").partition("/")[0],
                "Ports": [],
                # Docker's IPVS firewall mark, which Shoal does not use.
                "LocalLBIndex": 0,
                "Tasks": tasks,
            }
    return result


def _iter_network_tasks(network: Network, service: Service, snapshot: Snapshot) -> Iterator[Json]:
    """Yield the live tasks of a service on a network."""
    for task in snapshot.tasks_of(service.id).values():
        if task.state.is_terminal:
            continue
        node = snapshot.nodes.get(task.node_id)
        for attachment in task.attachments:
            if attachment.network_id == network.id:
                yield {
                    # Global service tasks use the node ID instead of a slot.
                    "Name": f"{service.spec.name}.{task.slot or task.node_id}.{task.id}",
                    "EndpointID": task.id,
                    "EndpointIP": attachment.address.partition("/")[0],
                    "Info": {} if node is None else {"Host IP": node.status.addr},
                }


# -- cluster -------------------------------------------------------------------------------------------------
def cluster_to_json(cluster: Cluster, *, tls_info: Json) -> Json:
    """Return `ClusterInfo` as in `/info`, without keys or credentials. `/swarm` adds the join tokens."""
    spec: Json = msgspec.to_builtins(mask_credentials(cluster))
    ca_config = spec["CAConfig"]
    ca_config.pop("SigningCAKey", None)
    ca_config.setdefault("NodeCertExpiry", cluster.spec.ca_config.node_cert_expiry)
    spec.setdefault("TaskDefaults", {})
    return {
        **object_metadata(cluster),
        "Spec": spec,
        "TLSInfo": tls_info,
        "RootRotationInProgress": cluster.root_rotation_in_progress,
        "DefaultAddrPool": list(cluster.default_addr_pool),
        "SubnetSize": cluster.subnet_size,
        "DataPathPort": cluster.data_path_port,
    }


def normalize_for_diff(
    service: DeployedService, networks: Mapping[str, Network], *, defaults: bool = False
) -> Json:
    """Normalize a service for diffing: networks by name, and the environment as a mapping."""
    spec = service_spec_to_json(service.spec, defaults=defaults)
    for attachment in spec["TaskTemplate"].get("Networks", ()):
        network = networks.get(attachment["Target"])
        if network is not None:
            attachment["Target"] = network.spec.name
    if container := spec["TaskTemplate"].get("ContainerSpec"):
        variables = [variable.partition("=") for variable in container.get("Env", ())]
        container["Env"] = {name: value for name, _, value in variables}
    return {**spec, "Shoal": msgspec.to_builtins(service.extensions)}
