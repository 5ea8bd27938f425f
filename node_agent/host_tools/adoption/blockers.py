"""Preflight checks that block a migration, each with a suggested fix. Performs no I/O."""

from collections import Counter
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Interface, IPv4Network

from msgspec.structs import replace

from manager.ca.authority import CAKeyPair
from manager.ca.bootstrap import BootstrapConfig
from manager.scheduler.filters import check_node_filters, format_scheduling_error
from manager.scheduler.requirements import build_requirements
from node_agent.host_tools.adoption.hosts import COMMAND_NOT_FOUND, HostStepError
from node_agent.host_tools.adoption.initial_state import ImportedState, build_imported_state
from node_agent.host_tools.adoption.inspect_host import EngineReport, HostReport
from node_agent.host_tools.adoption.inventory import NodeRow
from node_agent.host_tools.adoption.lan_networks import iter_lan_tasks, with_task_addresses
from node_agent.host_tools.adoption.old_swarm import Json, OldSwarm
from node_agent.host_tools.adoption.plan_entries import PlanContext, PlanEntry, PlanRule, get_container_spec
from node_agent.host_tools.doctor.host_checks import parse_version
from shoal_common.api.errors import ShoalError
from shoal_common.api.network.lan import LAN_DRIVER
from shoal_common.version import VERSION

MIN_ENGINE_VERSION = (20, 10)
MIN_LAN_ENGINE_VERSION = (28, 0)
"""An older engine never frees the parent interface of a macvlan network that is in use when it leaves."""
MIN_FREE_BYTES = 256 << 20
"""Free disk space that the engine needs to restart."""
INSTALL_HINT = "install Shoal on the node with packaging/install.sh, but do not start it"


# -- nodes ---------------------------------------------------------------------------------------------------
def check_nodes(context: PlanContext) -> Iterator[PlanEntry]:
    """Check every node, because the swarm can only be migrated as a whole."""
    for node in context.inventory.nodes:
        if node.state != "ready":
            demote = ""
            if node.role != "worker":
                demote = f"`docker node demote {node.reference}`, then "
            remediation = (
                f"start the node, or remove it from the swarm with {demote}`docker node rm --force "
                f"{node.reference}`"
            )
            yield _node_blocker(node, node.state, remediation)
        elif node.os not in ("", "linux"):
            message = f"runs {node.os}, but Shoal requires Linux"
            yield _node_blocker(node, message, "remove the node first: run `docker swarm leave` on it")
        elif parse_version(node.engine)[:2] < MIN_ENGINE_VERSION:
            message = f"runs Docker {node.engine}, but migration requires 20.10 or later"
            yield _node_blocker(node, message, "upgrade Docker on the node first")
        elif ":" in node.address:
            remediation = "leave the swarm, then rejoin with an IPv4 --advertise-addr"
            yield _node_blocker(
                node,
                f"advertises IPv6 address {node.address}, but Shoal requires IPv4 between nodes",
                remediation,
            )
        else:
            yield from _check_host(node, context.host_reports[node.id], cluster_id=context.old.swarm["ID"])


def _node_blocker(node: NodeRow, message: str, remediation: str) -> PlanEntry:
    return PlanEntry(kind="node", names=(node.name,), text=message, remediation=remediation)


def _check_host(node: NodeRow, report: HostReport | ShoalError, *, cluster_id: str) -> Iterator[PlanEntry]:
    """Check one host. `cluster_id` is the target cluster, which the host may already have joined."""
    match report:
        case HostStepError(status=status) if status == COMMAND_NOT_FOUND:
            yield _node_blocker(node, "Shoal is not installed", INSTALL_HINT)
        case ShoalError():
            problem = report.detail if isinstance(report, HostStepError) else report
            remediation = (
                "make sure that `ssh root@ADDRESS shoald --version` works from this host without "
                "prompting, or set another connection command with --remote-shell"
            )
            yield _node_blocker(node, f"inspection failed: {problem}", remediation)
        case HostReport() if report.version != VERSION:
            message = f"has Shoal {report.version}, but this host has {VERSION}"
            yield _node_blocker(node, message, "install the same version on all hosts")
        case HostReport():
            yield from _check_membership(node, report, cluster_id=cluster_id)
            yield from _check_engine(node, report.engine)
            yield from _check_host_requirements(node, report)


def _check_membership(node: NodeRow, report: HostReport, *, cluster_id: str) -> Iterator[PlanEntry]:
    """Check that the host is not in another Shoal cluster or already running shoald."""
    if report.cluster_id not in ("", cluster_id):
        remediation = "if that cluster is no longer needed, run `shoal swarm leave --force` on the node"
        yield _node_blocker(node, "already a member of another Shoal cluster", remediation)
    elif report.daemon_pid:
        message = f"shoald is already running (PID {report.daemon_pid})"
        yield _node_blocker(
            node, message, "stop it with `systemctl stop shoald`; the migration starts it again"
        )


def _check_engine(node: NodeRow, engine: EngineReport) -> Iterator[PlanEntry]:
    """Check that the host's engine can leave the old swarm."""
    if engine.problem:
        yield _node_blocker(node, f"cannot migrate the engine: {engine.problem}", "")
    elif engine.node_id != node.id:
        message = f"the engine at {engine.address} is not this node's swarm engine"
        yield _node_blocker(
            node, message, 'set "engine" in /etc/shoal/daemon.json to the address of the swarm engine'
        )
    elif engine.free_bytes < MIN_FREE_BYTES:
        message = (
            f"not enough disk space to restart the engine: {engine.free_bytes >> 20} MiB free in "
            f"{engine.data_root}"
        )
        yield _node_blocker(node, message, "free up disk space; check usage with `docker system df`")


def _check_host_requirements(node: NodeRow, report: HostReport) -> Iterator[PlanEntry]:
    """Check for the required kernel features and, on managers, free ports."""
    for feature, problem in report.missing_features.items():
        remediation = (
            "run `apt-get install nftables iproute2 conntrack`, and load missing kernel modules with modprobe"
        )
        yield _node_blocker(node, f"{feature} is unavailable: {problem}", remediation)
    # Only managers listen on these ports.
    if node.role == "worker":
        return
    for port, process in report.port_conflicts.items():
        message = f"required port {port} is in use by {process}"
        yield _node_blocker(node, message, "stop the process, or configure it to use another port")


def check_subnets(context: PlanContext) -> Iterator[PlanEntry]:
    """Check that each overlay has one IPv4 subnet, which does not overlap host routes.

    Swarm isolates overlays in network namespaces, but Shoal routes them on the host. The ingress network is
    skipped because it gets a new subnet.
    """
    for network in context.inventory.networks:
        if network.ingress:
            continue
        if sum(":" not in subnet for subnet in network.subnets) > 1:
            yield PlanEntry(
                kind="network",
                names=(network.name,),
                text="has several IPv4 subnets, and tasks can keep their addresses only in the first",
                remediation="recreate the network with one larger --subnet",
            )
        for subnet in () if network.driver == LAN_DRIVER else network.subnets:
            overlaps = []
            for host, report in context.hosts.items():
                for route, interface in report.routes.items():
                    if _overlaps(subnet, route):
                        overlaps.append(f"{route} via {interface} on {host}")
            if overlaps:
                message = f"subnet {subnet} overlaps host routes: {', '.join(overlaps)}"
                remediation = "recreate the network with a different --subnet, or change the host routes"
                yield PlanEntry(kind="network", names=(network.name,), text=message, remediation=remediation)


def _overlaps(subnet: str, route: str) -> bool:
    # IPv6 subnets are not migrated.
    return ":" not in subnet and IPv4Network(subnet, strict=False).overlaps(IPv4Network(route, strict=False))


# -- objects -------------------------------------------------------------------------------------------------
def check_unsupported_services(context: PlanContext) -> Iterator[PlanEntry]:
    """Find services that use features Shoal lacks, so that their next task would fail to start."""
    other_drivers = {
        network.id: network
        for network in context.inventory.networks
        if network.driver not in ("overlay", LAN_DRIVER)
    }
    for name, spec in context.specs.items():
        volumes = [mount.source for mount in get_container_spec(spec).mounts if mount.type == "cluster"]
        if spec.task_template.runtime == "plugin":
            remediation = (
                "install the plugin on each host with `docker plugin install`, then run `docker service rm "
                f"{name}`"
            )
            yield _service_blocker(name, "Shoal does not support plugin services", remediation)
        elif volumes:
            message = f"mounts CSI cluster volume {volumes[0]}, which Shoal does not support"
            yield _service_blocker(name, message, "move the data to another volume")
        for attachment in spec.task_template.networks:
            network = other_drivers.get(attachment.target)
            if network is None:
                continue
            message = (
                f"network {network.name} uses the {network.driver} driver, but Shoal supports only overlay "
                "and macvlan networks"
            )
            remediation = f"`docker service update --network-rm {network.name} --network-add OVERLAY {name}`"
            yield _service_blocker(name, message, remediation)


def check_lan_tasks(context: PlanContext) -> Iterator[PlanEntry]:
    """Find the containers that can't keep running on their macvlan networks."""
    reports = {key: each for key, each in context.host_reports.items() if isinstance(each, HostReport)}
    old = with_task_addresses(context.old, (report.engine.lan_addresses for report in reports.values()))
    tasks = [each for each in iter_lan_tasks(old) if each[2] and each[0]["NodeID"] in reports]
    holders = Counter((network["Id"], address) for _, network, address in tasks)
    names = {service["ID"]: service["Spec"]["Name"] for service in old.services}
    problems = {}
    for task, network, address in tasks:
        version = reports[task["NodeID"]].engine.version
        subnets = {pool.get("Subnet") for pool in network["IPAM"].get("Config") or ()}
        if parse_version(version) < MIN_LAN_ENGINE_VERSION:
            problem = f"Docker {version} can't hand over a running task"
        elif holders[network["Id"], address] > 1:
            problem = f"several tasks have address {address}"
        elif str(IPv4Interface(address).network) not in subnets:
            problem = f"address {address} is outside the subnet"
        else:
            continue
        problems[names.get(task.get("ServiceID"), "")] = f"on macvlan network {network['Name']}, {problem}"
    for name, problem in sorted(problems.items()):
        remediation = f"`docker service scale {name}=0`, and scale it up again after the migration"
        if name and context.specs[name].mode.replicated is None:
            remediation = "remove the service, and create it again after the migration"
        if name:
            yield _service_blocker(name, problem, remediation)
    lans = {network.name for network in context.inventory.networks if network.driver == LAN_DRIVER}
    for host, report in context.hosts.items():
        if containers := [name for name, own in report.standalone_containers.items() if lans & {*own}]:
            yield PlanEntry(
                kind="container",
                names=tuple(containers),
                text=f"standalone on {host}, but only services can use a macvlan network of the swarm",
                remediation="remove the container, or run it as a service",
            )


def _service_blocker(name: str, message: str, remediation: str) -> PlanEntry:
    return PlanEntry(kind="service", names=(name,), text=message, remediation=remediation)


def check_secret_drivers(context: PlanContext) -> Iterator[PlanEntry]:
    """Find secrets whose values come from a secret driver plugin."""
    names = []
    for secret in context.old.secrets:
        if (secret["Spec"].get("Driver") or {}).get("Name"):
            names.append(secret["Spec"]["Name"])
    if names:
        message = "Shoal does not support secret drivers"
        remediation = "recreate each secret with its value instead of a driver"
        yield PlanEntry(kind="secret", names=tuple(sorted(names)), text=message, remediation=remediation)


def check_admission(context: PlanContext) -> Iterator[PlanEntry]:
    """Find any other objects that Shoal's API would reject, and report the same error."""
    # These are already reported with a more specific fix.
    reported = {
        name
        for rule in (check_unsupported_services, check_secret_drivers)
        for entry in rule(context)
        for name in entry.names
    }
    rejections = _import_state(context.old).rejections
    only_services = all(kind == "service" for kind, _, _ in rejections)
    for kind, name, error in rejections:
        if name in reported:
            continue
        # A service may be failing only because it depends on a rejected object.
        if kind == "service" and error.code == "not_found" and not only_services:
            continue
        remediation = f"fix the {kind}, or remove it with `docker {kind} rm {name}`"
        yield PlanEntry(kind=kind, names=(name,), text=str(error), remediation=remediation)


def check_scheduling(context: PlanContext) -> Iterator[PlanEntry]:
    """Find running services whose next task no node would accept.

    Free capacity is not checked, because a replacement gets that of its predecessor.
    """
    snapshot = _import_state(context.old).snapshot
    running = {task.get("ServiceID") for task in context.old.tasks if task["Status"]["State"] == "running"}
    # As in `is_update_active`, a service that already waits for a node on Swarm is no blocker.
    running -= {task.get("ServiceID") for task in context.old.tasks if task["Status"]["State"] == "pending"}
    for service in sorted(snapshot.services.values(), key=lambda service: service.spec.name):
        requirements = build_requirements(snapshot.templates[service.id, service.template_version])
        failed = [
            check_node_filters(requirements.node_requirements, node) for node in snapshot.nodes.values()
        ]
        if service.id in running and all(failed):
            reason = format_scheduling_error(Counter(filter(None, failed)))
            yield _service_blocker(
                service.spec.name,
                f"its running tasks could not be replaced: {reason}",
                "give a node the plugins, labels and platform that the service requires, or update it",
            )


def _import_state(old_swarm: OldSwarm) -> ImportedState:
    """Build the initial state with placeholder secrets and keys."""
    bootstrap_config = BootstrapConfig(
        cluster_id=old_swarm.swarm["ID"],
        node_id=old_swarm.info["Swarm"]["NodeID"],
        ingress_id=next(
            (network["Id"] for network in old_swarm.networks if network.get("Ingress")), "ingress"
        ),
        root=CAKeyPair(certificate=old_swarm.swarm["TLSInfo"]["TrustRoot"], key=""),
        worker_secret="",
        manager_secret="",
        addr="",
        data_path_addr="",
    )
    with_data = replace(
        old_swarm, secrets_data={secret["ID"]: b"?" for secret in old_swarm.secrets}, tasks=()
    )
    return build_imported_state(with_data, bootstrap_config)


def check_ingress_encryption(context: PlanContext) -> Iterator[PlanEntry]:
    """Reject an encrypted ingress network, because published ports would silently lose encryption."""
    networks = [
        network.name for network in context.inventory.networks if network.ingress and network.encrypted
    ]
    if networks:
        message = "Shoal does not support encrypted ingress networks"
        remediation = "unpublish all service ports, then recreate the network without --opt encrypted"
        yield PlanEntry(kind="network", names=tuple(networks), text=message, remediation=remediation)


def check_active_updates(context: PlanContext) -> Iterator[PlanEntry]:
    """Find updates in progress, which would replace tasks and invalidate the initial state."""
    tasks: dict[str, list[Json]] = {}
    for task in context.old.tasks:
        tasks.setdefault(str(task.get("ServiceID")), []).append(task)
    services = []
    for service in context.old.services:
        if is_update_active(service, tasks.get(service["ID"], ())):
            services.append(service["Spec"]["Name"])
    if services:
        name = services[0] if len(services) == 1 else "SERVICE"
        remediation = (
            f"wait for the update to finish, and check progress with `docker service ps {name}`. To skip "
            f"the delay between tasks, run `docker service update --update-delay 0s {name}`"
        )
        yield PlanEntry(
            kind="service",
            names=tuple(sorted(services)),
            text="update in progress",
            remediation=remediation,
        )


def is_update_active(service: Json, tasks: Sequence[Json]) -> bool:
    """Return True if an update is in progress and will replace more tasks.

    An update that is stuck on unschedulable tasks, possibly indefinitely, does not count.
    """
    state = (service.get("UpdateStatus") or {}).get("State", "")
    if state == "updating":
        policy = service["Spec"].get("UpdateConfig")
    elif state == "rollback_started":
        policy = service["Spec"].get("RollbackConfig")
    else:
        return False
    states = [task["Status"]["State"] for task in tasks if task["DesiredState"] in ("ready", "running")]
    parallelism = int((policy or {"Parallelism": 1}).get("Parallelism") or 0)  # 0 means unlimited
    # Stuck: no task is starting or stopping, and a full batch is pending.
    is_waiting = {"pending", "running"}.issuperset(states) and states.count("pending") >= max(parallelism, 1)
    return not is_waiting


RULES: Sequence[PlanRule] = (
    check_nodes,
    check_subnets,
    check_unsupported_services,
    check_lan_tasks,
    check_secret_drivers,
    check_admission,
    check_scheduling,
    check_ingress_encryption,
    check_active_updates,
)
