"""Inventory of the old swarm, as rows modeled on `docker ... ls` output."""

from collections import Counter
from collections.abc import Iterator, Mapping

import msgspec

from node_agent.docker_api.resources.requests import convert_json
from node_agent.host_tools.adoption.hosts import hosts_from_nodes
from node_agent.host_tools.adoption.old_swarm import Json, OldSwarm
from shoal_common.api.network.endpoint import is_encrypted
from shoal_common.api.specs import PREDEFINED_NETWORKS, SECOND, Labels, ServiceSpec, service_mode
from shoal_common.api.values import Value

STACK_LABEL = "com.docker.stack.namespace"
DAY = 24 * 3600 * SECOND


class NodeRow(Value, frozen=True, kw_only=True):
    """A node, as listed by `docker node ls`."""

    id: str
    name: str
    """Hostname, or `hostname/address` if the hostname is not unique."""
    address: str
    role: str
    availability: str
    state: str
    engine: str
    """Engine version."""
    os: str = "linux"
    labels: Labels = {}

    @property
    def reference(self) -> str:
        """Name or ID that identifies the node on the command line."""
        return self.id if "/" in self.name else self.name


class ServiceRow(Value, frozen=True, kw_only=True):
    """A service, as listed by `docker service ls`, plus its task placement."""

    id: str
    name: str
    mode: str
    image: str
    running: int
    desired: int = msgspec.field(name="Wanted")
    completed: int = 0
    nodes: Mapping[str, int] = {}
    """Number of running tasks per node."""
    ports: tuple[str, ...] = ()
    """In `docker service ls` format."""
    networks: tuple[str, ...] = ()
    stack: str = ""


class NetworkRow(Value, frozen=True, kw_only=True):
    """A swarm network. Predefined host-local networks are excluded, even if services use them."""

    id: str
    name: str
    driver: str
    subnets: tuple[str, ...] = ()
    attachable: bool = False
    internal: bool = False
    encrypted: bool = False
    ingress: bool = False
    stack: str = ""


class Inventory(Value, frozen=True, kw_only=True):
    """All objects and settings of the old swarm."""

    nodes: tuple[NodeRow, ...] = ()
    services: tuple[ServiceRow, ...] = ()
    networks: tuple[NetworkRow, ...] = ()
    secrets: tuple[str, ...] = ()
    configs: tuple[str, ...] = ()
    settings: Mapping[str, str] = {}

    @property
    def stacks(self) -> Mapping[str, int]:
        """Number of services per stack."""
        return Counter(service.stack for service in self.services if service.stack)


def build_inventory(old_swarm: OldSwarm) -> Inventory:
    """Convert the API responses to rows sorted by name."""
    names = node_names(old_swarm)
    return Inventory(
        nodes=tuple(sorted(_node_rows(old_swarm, names), key=lambda row: row.name)),
        services=tuple(sorted(_service_rows(old_swarm, names), key=lambda row: row.name)),
        networks=tuple(sorted(_network_rows(old_swarm), key=lambda row: row.name)),
        secrets=tuple(sorted(secret["Spec"]["Name"] for secret in old_swarm.secrets)),
        configs=tuple(sorted(config["Spec"]["Name"] for config in old_swarm.configs)),
        settings=dict(_format_settings(old_swarm.swarm)),
    )


def node_names(old_swarm: OldSwarm) -> Mapping[str, str]:
    """Return unique display names keyed by node ID."""
    hosts = hosts_from_nodes(old_swarm.nodes, local_id="")
    name_counts = Counter(host.name for host in hosts)
    names = {}
    for host in hosts:
        is_unique = name_counts[host.name] == 1
        if is_unique:
            names[host.node_id] = host.name
        else:
            names[host.node_id] = f"{host.name}/{host.address}"
    return names


# -- rows ----------------------------------------------------------------------------------------------------
def _node_rows(old_swarm: OldSwarm, names: Mapping[str, str]) -> Iterator[NodeRow]:
    addresses = {host.node_id: host.address for host in hosts_from_nodes(old_swarm.nodes, local_id="")}
    for node in old_swarm.nodes:
        spec, description = node["Spec"], node["Description"]
        yield NodeRow(
            id=node["ID"],
            name=names[node["ID"]],
            address=addresses[node["ID"]],
            role="leader" if (node.get("ManagerStatus") or {}).get("Leader") else spec["Role"],
            availability=spec["Availability"],
            state=node["Status"]["State"],
            engine=(description.get("Engine") or {}).get("EngineVersion", ""),
            os=(description.get("Platform") or {}).get("OS", ""),
            labels=spec.get("Labels") or {},
        )


def _service_rows(old_swarm: OldSwarm, names: Mapping[str, str]) -> Iterator[ServiceRow]:
    networks = {network["Id"]: network["Name"] for network in old_swarm.networks}
    task_counts: dict[str, Counter[str]] = {}
    for task in old_swarm.tasks:
        # Tasks on a removed node can still be reported as running.
        if task["Status"]["State"] == "running" and task.get("NodeID") in names:
            task_counts.setdefault(task["ServiceID"], Counter())[names[task["NodeID"]]] += 1
    for service in old_swarm.services:
        # ServiceStatus requires API 1.41 or later.
        spec, status = service["Spec"], service.get("ServiceStatus") or {}
        template = spec["TaskTemplate"]
        # Older clients set Networks on the service spec instead of the task template.
        attachments = [*(template.get("Networks") or ()), *(spec.get("Networks") or ())]
        targets = {attachment["Target"] for attachment in attachments}
        yield ServiceRow(
            id=service["ID"],
            name=spec["Name"],
            mode=str(service_mode(parse_service_spec(service))),
            image=(template.get("ContainerSpec") or {}).get("Image", ""),
            running=status.get("RunningTasks", 0),
            desired=status.get("DesiredTasks", 0),
            completed=status.get("CompletedTasks", 0),
            nodes=dict(sorted(task_counts.get(service["ID"], {}).items())),
            ports=tuple(map(_format_port, (service.get("Endpoint") or {}).get("Ports") or ())),
            networks=tuple(sorted({networks.get(target, target) for target in targets})),
            stack=(spec.get("Labels") or {}).get(STACK_LABEL, ""),
        )


def _format_port(port: Json) -> str:
    prefix = "host" if port.get("PublishMode") == "host" else "*"
    return f"{prefix}:{port.get('PublishedPort', 0)}->{port['TargetPort']}/{port['Protocol']}"


def _network_rows(old_swarm: OldSwarm) -> Iterator[NetworkRow]:
    for network in old_swarm.networks:
        if network["Name"] in PREDEFINED_NETWORKS:
            continue
        ranges = (network.get("IPAM") or {}).get("Config") or ()
        yield NetworkRow(
            id=network["Id"],
            name=network["Name"],
            driver=network["Driver"],
            subnets=tuple(entry["Subnet"] for entry in ranges if entry.get("Subnet")),
            attachable=bool(network.get("Attachable")),
            internal=bool(network.get("Internal")),
            encrypted=is_encrypted(network.get("Options") or {}),
            ingress=bool(network.get("Ingress")),
            stack=(network.get("Labels") or {}).get(STACK_LABEL, ""),
        )


def _format_settings(swarm: Json) -> Iterator[tuple[str, str]]:
    """Yield (name, value) for the `docker swarm init` and `update` settings."""
    spec = swarm["Spec"]
    history = (spec.get("Orchestration") or {}).get("TaskHistoryRetentionLimit", 5)
    heartbeat = (spec.get("Dispatcher") or {}).get("HeartbeatPeriod", 0)
    expiry = (spec.get("CAConfig") or {}).get("NodeCertExpiry", 0)
    is_locked = (spec.get("EncryptionConfig") or {}).get("AutoLockManagers")
    yield "task history", str(history)
    yield "heartbeat", f"{heartbeat / SECOND:g} s"
    yield "certificates", f"{expiry / DAY:g} days"
    yield "autolock", "on" if is_locked else "off"
    yield "data path port", str(swarm.get("DataPathPort") or 4789)
    pools = swarm.get("DefaultAddrPool")
    if pools:
        yield "address pool", ", ".join(pools)


def parse_service_spec(service: Json) -> ServiceSpec:
    return convert_json(service["Spec"], ServiceSpec)
