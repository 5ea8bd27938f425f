"""`shoal cluster create` and `shoal node add`: turn a host into a node, over SSH.

Both commands inspect the host without changing it, plan a list of actions with `shoal.client.provision.plan`,
and then run or print that list.
"""

from __future__ import annotations

import hashlib
import json
import re
import shlex
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from typing import NamedTuple

from shoal.cli.commands.cluster import swarm
from shoal.cli.commands.cluster.cluster_restore import BACKUP_FLAG, follow_restore, request_restore
from shoal.cli.commands.context import CONTEXT_NAME_PATTERN, describe_override
from shoal.cli.commands.volumes.volume_backup import SKIP_DAMAGED
from shoal.cli.framework.command import ONE, ONE_OR_MORE, Command, Waits
from shoal.cli.prompts import YES, ask, has_keyboard
from shoal.cli.services.convergence import format_problem
from shoal.cli.services.wrapping import print_wrapped, wrap_message
from shoal.cli.session import Session
from shoal.client.connection import ssh
from shoal.client.connection.client import Client, Json, fetch_swarm_info
from shoal.client.connection.contexts import Context, ContextStore
from shoal.client.connection.endpoint import Endpoint
from shoal.client.errors import ApiError, CliError, DaemonUnavailable, UsageError
from shoal.client.flags.parser import SWITCH, TEXT, Flag, Flags, ParsedArguments
from shoal.client.flags.swarm import JOIN_FLAGS, merge_swarm_flags
from shoal.client.provision import plan
from shoal.client.provision.firewall import NodePorts, find_restricted_ports, plan_rules
from shoal.client.provision.plan import Blocked, HostFacts, Step
from shoal.client.provision.public_address import find_public_address, record_public_address
from shoal.client.provision.remote_host import ConnectionLost, RemoteHost, connect, parse_destination
from shoal.client.provision.wheel import Wheel, build_installer, build_wheel
from shoal.client.recovery_file import read_recovery_file
from shoal.client.waiting import Pace, Waiter, explain_interrupt
from shoal_common.api.cluster_settings import LABELS
from shoal_common.api.ingress.dns_failover import DNS_FAILOVER_LABEL
from shoal_common.api.network.encryption import with_encryption_choice
from shoal_common.api.network.wireguard import (
    WIREGUARD_LABEL,
    WIREGUARD_PORT,
    is_hostname,
    parse_endpoint_host,
)
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.suggestion import Reader, Suggestion, addressing, join_words

READY_TIMEOUT = 120.0
PATH_TIMEOUT = 45.0
"""Seconds within which a new node must reach the others. WireGuard may first have to fall back to a relay."""
_INSTALL_LOG = "The full output is in /var/log/shoal-install.log on the host"
_CHECK_HOST = "Run `shoal doctor` on the host"


class _Action(NamedTuple):
    title: str
    run: Callable[[], object]
    fix: str = ""
    """What to do if it fails, unless the error has its own fix."""
    is_nested: bool = False
    """True if it consists of steps that explain their own failures."""


# -- cluster create ------------------------------------------------------------------------------------------
def _create(session: Session, parsed: ParsedArguments) -> None:
    (endpoint, *others), flags = map(parse_destination, parsed.args), parsed.flags
    recovery = read_recovery_file(flags.text("restore")) if "restore" in flags else None
    if recovery is None and (others or "backup" in flags or SKIP_DAMAGED.name in flags):
        raise UsageError("--backup, --skip-damaged and additional hosts require --restore")
    if len({(other.host.rpartition("@")[2], other.port) for other in (endpoint, *others)}) <= len(others):
        raise UsageError("a host is listed twice")
    contexts = ContextStore(session.config_dir)
    has_context = any(context.host == endpoint.address for context in contexts)
    context = choose_context(list(contexts), endpoint, flags.text("name"))
    wheel = build_wheel()
    with _open_host(session, endpoint) as (host, facts):
        with _checking(host):
            _check_first_host(session, host, facts, flags, has_context=has_context)
            plan.check_repair(facts, wheel.version)
        for other in others:
            _check_additional_host(session, other, may_be_member=facts.is_member)
        dialed, public = host.resolve_address(), find_public_address(host, facts)
        actions = _plan_installation(session, host, facts, wheel)
        actions += _plan_grant(host)
        if context not in contexts:
            # Saved first, because it tells a repeated run that the cluster is this user's.
            actions.append(_Action(f"Save the context {context.name}", lambda: contexts.save(context, {})))
        if not facts.is_member:
            flags = _add_init_addresses(flags, facts, host.server_address, dialed, is_recorded=bool(public))
        if recovery is not None:
            restore = partial(request_restore, session, host.client, recovery, flags, nodes=len(parsed.args))
            actions.append(_Action(f"Restore the cluster state{_describe_addresses(flags)}", restore))
            if flags.is_enabled("dry-run"):
                _preview_restore(session, facts, restore)
        elif not facts.is_member:
            request = swarm.build_init_request(flags)
            title = f"Initialize the cluster{_describe_addresses(flags)}"
            actions.append(_Action(title, lambda: _initialize(session, host, request)))
        get_settings: Callable[[], Json]
        if flags.is_enabled("dry-run") and (not facts.is_member or facts.needs_repair):
            get_settings = partial(_predict_settings, host, facts, flags)
        else:  # a restored cluster takes its settings from the backup
            get_settings = partial(host.client.get, "/swarm")
        actions += _plan_firewall(session, host, facts, flags, get_settings, is_manager=True)
        actions += [
            _Action(
                "Wait until the node is ready",
                lambda: _wait_ready(session, host, host.client.get),
                _CHECK_HOST,
            ),
            *_plan_public_address(host, host.client, public),
            _Action("Check the node", lambda: _run_doctor(session, host, has_joined=True)),
            _Action(f"Select the context {context.name}", lambda: contexts.use(context.name)),
        ]
        restored = session.with_client(host.client, context.name)
        for number, other in enumerate(others, 2):
            join = partial(_add_restored_node, restored, other, flags, number, len(parsed.args))
            actions.append(_Action(f"Add {other.host} to the cluster", join, is_nested=True))
        if recovery is not None:
            title = "Restore the volumes and images, and start the services"
            actions.append(_Action(title, partial(follow_restore, restored, flags), is_nested=True))
        # The advice is about the new cluster.
        with addressing(
            Reader(join_words("--context", context.name) if describe_override(session, context.name) else "")
        ):
            if _run_actions(session, host, actions, flags):
                _report_new_cluster(session, host, context, dialed, is_restored=recovery is not None)


def _check_first_host(
    session: Session, host: RemoteHost, facts: HostFacts, flags: Flags, *, has_context: bool
) -> None:
    if not facts.is_member:
        plan.check_new_host(facts, listen_port=_get_listen_port(flags))
        return
    plan.check_own_cluster(facts, has_context=has_context)
    if not facts.needs_repair:
        _warn_about_settings(session, host, flags)


def _initialize(session: Session, host: RemoteHost, request: Json) -> None:
    host.client.post("/swarm/init", request)
    swarm.report_encryption(session, request, host.client.get("/swarm"))


def _predict_settings(host: RemoteHost, facts: HostFacts, flags: Flags) -> Json:
    """Return the settings of the cluster that a dry run would create, by the daemon's rule."""
    spec = (request := swarm.build_init_request(flags))["Spec"]
    address = _resolve_address(host, facts, flags, "data-path-addr") or _find_node_address(host, facts, flags)
    labels = with_encryption_choice(spec.get("Labels") or {}, lambda: address)
    return {**request, "Spec": {**spec, "Labels": labels}, "Shoal": {"WireGuardPort": WIREGUARD_PORT}}


def _check_additional_host(session: Session, endpoint: Endpoint, *, may_be_member: bool) -> None:
    with _open_host(session, endpoint) as (host, facts), _checking(host):
        if not facts.is_member:
            plan.check_new_host(facts, listen_port=plan.DEFAULT_PORT)
        elif not may_be_member:
            raise Blocked("the host already belongs to a cluster", "Use a new host")


def _preview_restore(session: Session, facts: HostFacts, preview: Callable[[], object]) -> None:
    if facts.swarm is None:
        _warn(session, "WARNING: the repository is not checked, because Shoal is not running on the host yet")
    else:
        preview()


def _add_restored_node(session: Session, endpoint: Endpoint, flags: Flags, number: int, hosts: int) -> None:
    managers = plan.count_restored_managers(
        session.client.get("/shoal/cluster/restore")["SourceManagers"], hosts
    )
    shared = {name: flags.value(name) for name in ("open-firewall", "wireguard-port") if name in flags}
    _add_node(session, endpoint, Flags({**shared, "manager": number <= managers}))


def choose_context(existing: Sequence[Context], endpoint: Endpoint, name: str) -> Context:
    """Return the context for a new cluster: an existing one for this host, or one named after the host."""
    for context in existing:
        if context.host == endpoint.address and name in ("", context.name):
            return context
    name = name or re.sub(r"[^a-zA-Z0-9_.+-]", "-", endpoint.host.rpartition("@")[2]).lstrip("_.+-")
    if not re.fullmatch(CONTEXT_NAME_PATTERN, name):
        raise CliError(
            f'context name "{name}" is invalid: choose one with --name, using at least two letters, digits '
            "and _.+-"
        )
    if any(context.name == name for context in existing):
        raise CliError(f'context "{name}" already exists for another address. Choose a name with --name')
    return Context(name, endpoint.address, "Shoal cluster")


def _add_init_addresses(
    flags: Flags, facts: HostFacts, server_address: str, dialed: str, *, is_recorded: bool = False
) -> Flags:
    """Fill in the addresses that the user did not choose. `is_recorded` means that the node gets `dialed`."""
    public = plan.find_nat_address(facts, dialed)
    if public and not is_recorded and "web-address" not in flags:
        # Without it, no certificate is requested unless the host can reach its own public address.
        flags = flags.with_value("web-address", public)
    # A WireGuard mesh offers all of a host's own addresses.
    address = (
        public if flags.is_enabled("wireguard") else plan.choose_advertise_address(facts, server_address)
    )
    return _with_advertise_address(flags, address)


def _warn_about_settings(session: Session, host: RemoteHost, flags: Flags) -> None:
    spec = host.client.get("/swarm")["Spec"]
    if merge_swarm_flags(spec, flags) != spec:
        _warn(session, "WARNING: the cluster exists and keeps its settings. See `shoal swarm update --help`")


def _report_new_cluster(
    session: Session, host: RemoteHost, context: Context, dialed: str, *, is_restored: bool
) -> None:
    labels = host.client.get("/swarm")["Spec"].get("Labels") or {}
    address = labels.get(LABELS["web-address"]) or dialed or host.name
    has_https = bool(labels.get(LABELS["acme-email"]))
    if has_https and dialed and (blocked := [str(port) for port in (80, 443) if _is_filtered(dialed, port)]):
        _warn(
            session,
            f"WARNING: {dialed} does not respond on TCP port {' and '.join(blocked)}. HTTPS needs ports "
            "80 and 443: open them in the host's and the cloud provider's firewalls",
        )
    _check_login(session, host)
    _warn_about_nodes(session, host.client)
    session.print_line()
    print_wrapped(session, f'The cluster is ready, and "{context.name}" is the current context.')
    if override := describe_override(session, context.name):
        _warn(session, f"WARNING: {override}. To reach the new cluster, add --context {context.name}")
    up = Reader(join_words("--context", context.name) if override else "").format(Suggestion("up -d"))
    if is_restored:
        return
    steps = [
        f"Point the DNS records of your hostnames at {address}.",
        *(() if has_https else (f"For HTTPS, run `{Suggestion('swarm update --acme-email ADDRESS')}`.",)),
        f"In the directory of your Compose file, run `{up}`.",
    ]
    session.print_line("Next steps:")
    for number, step in enumerate(steps, 1):
        print_wrapped(session, f"  {number}. {step}", indent=3)


def _plan_grant(host: RemoteHost) -> list[_Action]:
    if host.user == "root" or "docker" in host.groups:
        return []
    title = f"Add {host.user} to the group docker, which may use the API"
    return [_Action(title, lambda: host.run_step("grant", host.user))]


def _check_login(session: Session, host: RemoteHost) -> None:
    try:
        ssh.check_login(host.endpoint)
    except CliError as error:
        _warn(
            session,
            f"WARNING: other commands log in without prompting, which failed: {error.message}\n"
            "Load your key with ssh-add, or install one with ssh-copy-id",
        )


def _is_filtered(address: str, port: int) -> bool:
    """Return True if a firewall drops connections. A refusal only means that nothing listens yet."""
    try:
        socket.create_connection((address, port), timeout=3).close()
    except OSError as error:
        return not isinstance(error, ConnectionRefusedError)
    return False


# -- node add ------------------------------------------------------------------------------------------------
def _add(session: Session, parsed: ParsedArguments) -> None:
    flags = parsed.flags
    address = _add_node(session, parse_destination(parsed.args[0]), flags)
    if not address:
        return
    if not (session.client.get("/swarm")["Spec"].get("Labels") or {}).get(DNS_FAILOVER_LABEL):
        print_wrapped(session, f"To send visitors to it too, add {address} to your hostnames' DNS records.")
    if flags.is_enabled("manager") and len(session.client.list("/nodes", {"role": ["manager"]})) == 2:
        _warn(session, "WARNING: with two managers, losing either one loses the quorum. Add a third")


def _add_node(session: Session, endpoint: Endpoint, flags: Flags) -> str:
    """Return the address at which the client reached the new node, or an empty string after a dry run."""
    as_manager = flags.is_enabled("manager")
    role = "manager" if as_manager else "worker"
    _fetch_join_token(session, role)  # fail before touching the host
    nodes = session.client.list("/nodes")
    wheel = build_wheel()
    with _open_host(session, endpoint) as (host, facts):
        with _checking(host):
            if facts.is_member:
                plan.check_own_node(facts, nodes, as_manager=as_manager)
                plan.check_repair(facts, wheel.version)
                joining = []
            else:
                plan.check_new_host(facts, listen_port=_get_listen_port(flags) if as_manager else None)
                join, flags = _plan_join(session, host, facts, nodes, flags, role=role)
                joining = [join]
        is_installing = not facts.is_member or facts.needs_repair
        if is_installing:
            _warn_about_version(session, wheel)
        is_manager = as_manager or any(
            node["ID"] == facts.node_id and "ManagerStatus" in node for node in nodes
        )
        get_settings = partial(session.client.get, "/swarm")
        # The `doctor` of another version may not be able to test the paths.
        check = partial(
            _check_added_node, session, host, tests_paths=is_installing or facts.build_id == wheel.build_id
        )
        ready_fix = _CHECK_HOST
        if _uses_wireguard(get_settings()):
            ready_fix = f"{_format_wireguard_fix(nodes)}. {_CHECK_HOST}"
        elif as_manager:
            ready_fix = f"Allow 2377/tcp and 7946/tcp from the other nodes to this host. {_CHECK_HOST}"
        actions = [
            *_plan_firewall(session, host, facts, flags, get_settings, is_manager=is_manager),
            *_plan_installation(session, host, facts, wheel),
            *(_plan_grant(host) if as_manager else ()),
            *joining,
            _Action(
                "Wait until the node is ready",
                lambda: _wait_ready(session, host, session.client.get),
                ready_fix,
            ),
            *_plan_public_address(host, session.client, find_public_address(host, facts)),
            _Action("Check the node and its UDP paths to the others", check),
        ]
        if not _run_actions(session, host, actions, flags):
            return ""
        node = session.client.get(f"/nodes/{fetch_swarm_info(host.client)['NodeID']}")
        ssh.refresh_managers(session.endpoint, logins={node["ID"]: endpoint.address})
        if as_manager:
            _check_login(session, host)
        _warn_about_nodes(session, session.client, node["ID"])
        name = node["Description"]["Hostname"]
        session.print_line()
        role, cluster = node["Spec"]["Role"], session.cluster_name
        print_wrapped(session, f"Node {name} ({node['ID']}) is ready as a {role} of {cluster}.")
        return host.resolve_address() or host.name


def _warn_about_version(session: Session, wheel: Wheel) -> None:
    for component in session.client.get("/version").get("Components") or ():
        if component["Name"] == "Shoal" and component["Version"] != wheel.version:
            _warn(
                session,
                f"WARNING: the host gets this client's version, {wheel.version}, but the manager runs "
                f"{component['Version']}. To align them, run `{Suggestion('cluster upgrade')}` with the "
                "newer client",
            )


def _check_added_node(session: Session, host: RemoteHost, *, tests_paths: bool) -> None:
    waiter = Waiter(session, timeout=PATH_TIMEOUT, pace=Pace.every(5))
    while True:
        nodes = session.client.list("/nodes") if tests_paths else ()
        findings = _fetch_findings(host, [node["ID"] for node in nodes if node["Status"]["State"] == "ready"])
        failed = {finding["About"] for finding in findings if finding["Level"] == "fail"}
        if failed != {"tunnel"} or waiter.is_expired:
            break
        waiter.pause()
    _report_findings(session, host, findings, has_joined=True)


def _format_wireguard_fix(nodes: Sequence[Json]) -> str:
    meshes = ((node.get("Shoal") or {}).get("WireGuard") or {} for node in nodes)
    ports = {endpoint.rpartition(":")[2] for mesh in meshes for endpoint in mesh.get("Endpoints", ())}
    allowed = " and ".join(f"{port}/udp" for port in sorted(ports or {str(WIREGUARD_PORT)}))
    return f"Allow {allowed} between the nodes, in their host and cloud firewalls"


def _fetch_join_token(session: Session, role: str) -> str:
    try:
        token = (session.client.get("/swarm").get("JoinTokens") or {}).get(role.capitalize())
    except (ApiError, DaemonUnavailable) as error:
        raise CliError(
            f"cannot get a join token: {error.cause}\nSelect a manager with `shoal context use NAME`, or "
            "create a cluster with `shoal cluster create HOST`"
        ) from error
    if not token:
        raise CliError("cannot get a join token: only administrators can add nodes")
    return str(token)


def _plan_join(
    session: Session, host: RemoteHost, facts: HostFacts, nodes: Sequence[Json], flags: Flags, *, role: str
) -> tuple[_Action, Flags]:
    """Check that the host can reach the managers. Also return the flags with the host's address."""
    uses_wireguard = _uses_wireguard(session.client.get("/swarm"))
    managers = plan.list_manager_addresses(nodes, uses_wireguard=uses_wireguard)
    required = plan.list_required_ports(managers, uses_wireguard=uses_wireguard)
    probed = host.run_step(
        "probe", *(str(part) for ports in required.values() for port in ports for part in port)
    )
    unreachable = {(address, int(port)) for address, port in map(str.split, probed.get("unreachable", ()))}
    source = next(iter(probed.get("source_address", ())), "")
    is_cut_off = len(unreachable) == len(required) if uses_wireguard else bool(unreachable)
    networks = session.client.list("/networks", {"driver": ["overlay"]})
    # A conflict explains a failed probe. After a successful one, it matters only for the address in use.
    addresses = facts.addresses if is_cut_off else [source] if source and not uses_wireguard else []
    subnets = plan.list_overlay_subnets(networks)
    plan.check_subnets(addresses, subnets)
    # Every node has a route for the ingress network.
    plan.check_subnets(
        facts.addresses, plan.list_overlay_subnets([item for item in networks if item.get("Ingress")])
    )
    plan.check_subnets([host.client_address], subnets, owner="your SSH client's")
    managers = plan.select_managers(
        required,
        unreachable,
        needs_all=role == "manager" and not uses_wireguard,
        uses_wireguard=uses_wireguard,
    )
    # A mesh would otherwise assume that a host on the managers' private network is behind NAT.
    private = [*filter(plan.is_private_endpoint, managers)]
    if not uses_wireguard or private == managers or (private and find_public_address(host, facts)):
        flags = _with_advertise_address(flags, plan.choose_advertise_address(facts, source))
    for warning in plan.iter_subnet_warnings(facts, subnets):
        _warn(session, f"WARNING: {host.name}: {warning}")

    def join() -> None:
        # The installation takes minutes, in which the token may be rotated.
        request = swarm.build_join_request(flags, managers, _fetch_join_token(session, role))
        try:
            session.report_warnings(host.client.post("/swarm/join", request))
        except ApiError as error:
            if uses_wireguard and error.has_code("join_timeout"):
                raise Blocked(error.cause, _format_wireguard_fix(nodes)) from error
            raise

    return _Action(f"Join the cluster as a {role}{_describe_addresses(flags)}", join), flags


# -- steps of both commands ----------------------------------------------------------------------------------
def _warn(session: Session, text: str) -> None:
    session.warnings.append(text)
    session.warn(wrap_message(session, text))


@contextmanager
def _open_host(session: Session, endpoint: Endpoint) -> Iterator[tuple[RemoteHost, HostFacts]]:
    """Connect to the host and inspect it."""
    name = endpoint.host.rpartition("@")[2]
    login = shlex.join(("ssh", *(("-p", str(endpoint.port)) if endpoint.port else ()), endpoint.host))
    print_wrapped(session, f"Connecting to {endpoint.host}")
    with ExitStack() as stack:
        with _explain_failure(name, "Connect", f"Make sure that `{login}` logs in", is_connected=False):
            host = stack.enter_context(connect(endpoint))
        sudoers = shlex.quote(f"{host.user} ALL=(ALL) NOPASSWD: ALL")
        fix = (
            f"Log in as root, or let {host.user} use sudo without a password. As root on the host: "
            f"echo {sudoers} > /etc/sudoers.d/shoal"
        )
        with _explain_failure(name, "Become root with sudo", fix):
            host.check_root()
        with _checking(host):
            facts = plan.parse_facts(host.run_step("inspect"))
            if facts.is_booting:
                print_wrapped(session, "Waiting for cloud-init to finish")
                host.run_step("await_boot")
                facts = plan.parse_facts(host.run_step("inspect"))
            if facts.has_socket and not facts.is_broken:
                with suppress(DaemonUnavailable):
                    facts = facts._replace(swarm=fetch_swarm_info(host.client))
                # The daemon may restart before the next request, and a POST is not retried.
                host.client.close()
        print_wrapped(session, f"Found {facts.system or facts.kernel}, {facts.engine or 'no engine'}")
        yield host, facts


def _plan_public_address(host: RemoteHost, manager: Client, address: str) -> list[_Action]:
    def record() -> None:
        record_public_address(manager, fetch_swarm_info(host.client)["NodeID"], address)

    return [_Action(f"Record the node's public address {address}", record)] if address else []


def _warn_about_nodes(session: Session, manager: Client, node_id: str = "") -> None:
    """Print the problems that `status` reports for one node, or for all, unless `doctor` has."""
    printed = " ".join(session.warnings)
    with suppress(ApiError, DaemonUnavailable):  # the setup has succeeded
        for problem in manager.get("/shoal/status").get("Troubles") or ():
            if problem.get("Code") == "two_managers":  # `node add` has its own warning
                continue
            is_repeated = problem["Reason"] and problem["Reason"] in printed
            if problem["Kind"] == "node" and not is_repeated and (not node_id or node_id in problem["IDs"]):
                _warn(session, escape_control_chars(f"WARNING: {format_problem(problem)}"))


def _plan_firewall(
    session: Session,
    host: RemoteHost,
    facts: HostFacts,
    flags: Flags,
    get_settings: Callable[[], Json],
    *,
    is_manager: bool,
) -> list[_Action]:
    if not facts.firewall or not flags.value("open-firewall", default=True):
        return []

    def open_ports() -> None:
        settings = get_settings()
        ports = NodePorts(
            listen=_get_listen_port(flags) if is_manager else None,
            data_path=settings.get("DataPathPort") or 4789,
            wireguard=(flags.number("wireguard-port") or swarm.get_wireguard_port(settings))
            if _uses_wireguard(settings)
            else None,
            address=_find_node_address(host, facts, flags),
            data_address=_resolve_address(host, facts, flags, "data-path-addr"),
        )
        for port, rule in find_restricted_ports(facts, ports).items():
            print_wrapped(session, f"Leaving port {port} of {host.name} to your rule: {rule}")
        commands = plan_rules(facts, ports)
        if not commands:
            return
        print_wrapped(session, f"{facts.firewall} is active on {host.name}, and the node needs these rules:")
        for command in commands:
            session.report_progress(f"  {shlex.join(command)}")
        if flags.is_enabled("dry-run"):
            return
        can_ask = session.assume_yes or has_keyboard(session)
        if flags.is_enabled("open-firewall") or (can_ask and ask(session, "Add them?")):
            for command in commands:
                host.run_step(*command)
        else:
            _warn(session, "WARNING: the rules were not added. To add them, pass --open-firewall or --yes")

    if flags.is_enabled("dry-run"):
        open_ports()
    return [_Action(f"Check the rules of {facts.firewall}", open_ports)]


def _plan_installation(session: Session, host: RemoteHost, facts: HostFacts, wheel: Wheel) -> list[_Action]:
    if facts.needs_repair:
        print_wrapped(
            session, "Shoal no longer loads on this node, so it is reinstalled. The node keeps its state"
        )
    elif facts.is_member:
        print_wrapped(session, "The host is already a node of this cluster, and keeps its version of Shoal")
        return []
    for warning in () if facts.is_member else plan.iter_warnings(facts):
        _warn(session, f"WARNING: {host.name}: {warning}")

    def upload() -> None:
        installer = build_installer(wheel)
        host.upload(installer)
        host.run_step("unpack", hashlib.sha256(installer).hexdigest())

    missing = ", ".join(plan.list_missing(facts))
    actions = {
        Step.UPLOAD: _Action(
            f"Upload Shoal {wheel.version} (build {wheel.build_id}) and verify its checksum",
            upload,
            "Check the free space in /var/cache on the host",
        ),
        Step.PACKAGES: _Action(
            f"Install missing packages{f', including {missing}' if missing else ''}",
            lambda: host.run_step("packages"),
            f"Make sure that `apt-get update` works on the host. {_INSTALL_LOG}",
        ),
        Step.INSTALL: _Action(
            "Install Shoal, with Python 3.15 and gcc if needed",
            lambda: host.run_step(
                "reinstall" if facts.is_broken else "install", wheel.filename, wheel.build_id
            ),
            f"Make sure that the host reaches a package index and uv's downloads. {_INSTALL_LOG}",
        ),
        Step.START: _Action(
            "Start shoald", lambda: host.run_step("start"), "See `journalctl -u shoald` on the host"
        ),
    }
    steps = [actions[step] for step in plan.plan_installation(facts, wheel.build_id)]
    if facts.is_member:
        return [
            *steps,
            _Action("Wait until the node has rejoined", lambda: _wait_active(session, host), _CHECK_HOST),
        ]
    return [
        *steps,
        _Action("Check the daemon and the engine", lambda: _run_doctor(session, host, has_joined=False)),
    ]


def _wait_active(session: Session, host: RemoteHost) -> None:
    waiter = Waiter(session, timeout=READY_TIMEOUT)
    while (state := fetch_swarm_info(host.client).get("LocalNodeState")) != "active":
        if state == "locked":
            raise Blocked("the manager is locked", "Run `shoal swarm unlock` on the host")
        if waiter.is_expired:
            raise CliError(f"the node is {state} after {READY_TIMEOUT:.0f} s")
        waiter.pause()


def _run_doctor(session: Session, host: RemoteHost, *, has_joined: bool) -> None:
    findings = _fetch_findings(host)
    _report_findings(session, host, findings, has_joined=has_joined)
    if has_joined and any(finding.get("IsTuning") for finding in findings):
        print_wrapped(session, "      For optional tuning, run `shoal doctor` on the host", indent=0)


def _fetch_findings(host: RemoteHost, peers: Sequence[str] = ()) -> list[Json]:
    output = "".join(host.run_step("doctor", *(f"--peer={peer}" for peer in peers)).get("findings", ()))
    if not output:
        raise Blocked("`shoald doctor` failed", _CHECK_HOST)
    return list(json.loads(output))


def _report_findings(
    session: Session, host: RemoteHost, findings: Sequence[Json], *, has_joined: bool
) -> None:
    """Print the warnings of `shoald doctor` that need action, and raise Blocked for its failures."""
    failures = []
    for finding in findings:
        subject, text, fix = finding["About"], finding["Text"], finding.get("Cure", "").removeprefix("Fix: ")
        is_optional = finding.get("IsTuning") and subject != "web ports"
        # Without a kernel feature, a node falls back to the userspace proxy. The daemon sets the sysctls when
        # it joins.
        if finding["Level"] == "fail" and subject != "kernel" and (has_joined or subject != "sysctl"):
            failures.append((f"{subject}: {text}", fix))
        # The bridge of a task that is just starting looks like a leftover.
        elif finding["Level"] != "ok" and has_joined and subject != "left over" and not is_optional:
            _warn(session, escape_control_chars(f"WARNING: {host.name}: {subject}: {text}. Fix: {fix}"))
    if failures:
        texts, fixes = zip(*failures, strict=True)
        raise Blocked("\n".join(texts), f"On the host: {'; '.join(dict.fromkeys(fixes))}")


def _wait_ready(session: Session, host: RemoteHost, get: Callable[[str], Json]) -> None:
    """Wait until the managers, queried with `get`, consider the host ready in its role."""
    waiter = Waiter(session, timeout=READY_TIMEOUT)
    node_id = fetch_swarm_info(host.client).get("NodeID")
    while True:
        try:
            node = get(f"/nodes/{node_id}")
            state = node["Status"]["State"]
            if state == "ready" and node["Spec"]["Role"] == "manager":
                state = (node.get("ManagerStatus") or {}).get("Reachability", "not yet a Raft member")
            if state in ("ready", "reachable"):
                return
            problem = f"the node is {state}"
        except ApiError as error:  # during an election, for example
            problem = error.cause
        if waiter.is_expired:
            cause = fetch_swarm_info(host.client).get("Error")
            raise CliError(f"{problem} after {READY_TIMEOUT:.0f} s{f': {cause}' if cause else ''}")
        waiter.pause()


def _run_actions(session: Session, host: RemoteHost, actions: Sequence[_Action], flags: Flags) -> bool:
    """Run the actions in order. With --dry-run, only list them and return False."""
    is_dry_run = flags.is_enabled("dry-run")
    for number, action in enumerate(actions, 1):
        print_wrapped(session, f"[{number}/{len(actions)}] {action.title}", indent=6)
        if not is_dry_run:
            ongoing = f"The setup of {host.name} is incomplete. Run the same command again to continue it."
            if action.is_nested:
                action.run()
                continue
            with explain_interrupt(ongoing), _explain_failure(host.name, action.title, action.fix):
                action.run()
    if is_dry_run:
        print_wrapped(session, "Dry run: no changes were made.")
    return not is_dry_run


def _checking(host: RemoteHost) -> AbstractContextManager[None]:
    return _explain_failure(host.name, "Check the host", is_unchanged=True)


@contextmanager
def _explain_failure(
    host: str, step: str, fix: str = "", *, is_connected: bool = True, is_unchanged: bool = False
) -> Iterator[None]:
    """Add the host, the step and the fix to an error."""
    try:
        yield
    except (CliError, OSError) as error:
        if isinstance(error, Blocked):
            fix = error.fix
        elif isinstance(error, ConnectionLost) and is_connected:
            fix = "Restore the SSH connection"
        cause = error.cause if isinstance(error, CliError) else str(error)
        lines = [
            f'{host}: step "{step}" failed: {cause}',
            *([fix] if fix else []),
            "The host was not changed." if is_unchanged else "Then run the same command again to continue.",
        ]
        raise CliError(escape_control_chars("\n".join(lines), keep="\n\t")) from error


def _uses_wireguard(settings: Json) -> bool:
    return (settings["Spec"].get("Labels") or {}).get(WIREGUARD_LABEL) == "true"


def _find_node_address(host: RemoteHost, facts: HostFacts, flags: Flags) -> str:
    return (
        _resolve_address(host, facts, flags, "advertise-addr")
        or _resolve_address(host, facts, flags, "listen-addr")
        or (facts.swarm or {}).get("NodeAddr")
        or plan.choose_advertise_address(facts, host.server_address)
    )


def _resolve_address(host: RemoteHost, facts: HostFacts, flags: Flags, flag: str) -> str:
    """Return the IP address that a flag names on the host, or an empty string if it names no single one."""
    text = flags.text(flag)
    name = parse_endpoint_host(text) if text.count(":") == 1 or "]:" in text else text.strip("[]")
    if name in ("", "0.0.0.0", "::"):
        return ""
    if not is_hostname(name):
        return name
    assigned = [address for address, interface in facts.interfaces.items() if interface == name]
    return next(iter(assigned or host.run_step("resolve", name).get("address", [])), "")


def _with_advertise_address(flags: Flags, address: str) -> Flags:
    # The daemon advertises the address that it listens on, if that is a specific one.
    is_chosen = "advertise-addr" in flags or not flags.text("listen-addr", "0.0.0.0:").startswith("0.0.0.0:")
    return flags if is_chosen or not address else flags.with_value("advertise-addr", address)


def _describe_addresses(flags: Flags) -> str:
    names = {"advertise-addr": "advertise address", "web-address": "public address"}
    parts = [f"{name} {flags.text(flag)}" for flag, name in names.items() if flags.text(flag)]
    return f" ({', '.join(parts)})" if parts else ""


def _get_listen_port(flags: Flags) -> int:
    return int(flags.text("listen-addr", f":{plan.DEFAULT_PORT}").rpartition(":")[2])


# -- command definitions -------------------------------------------------------------------------------------
_DRY_RUN = Flag("dry-run", SWITCH, "Check the host and list the steps without changing anything")
_OPEN_FIREWALL = Flag("open-firewall", SWITCH, "Add the required rules to ufw or firewalld without asking")
_INIT_FLAGS = (
    "acme-email",
    "acme-root",
    "acme-server",
    "data-path-port",
    "default-addr-pool",
    "default-addr-pool-mask-length",
    "web-address",
    "wireguard",
    "wireguard-subnet",
)
"""The flags of `swarm init` that HTTPS needs or that are hard to change later."""

create = Command(
    "create",
    _create,
    help="Install Shoal on a host over SSH and create a cluster there",
    arguments="[USER@]HOST [HOST...]",
    arity=ONE_OR_MORE,
    flags=(
        *JOIN_FLAGS,
        *(flag for flag in swarm.init.flags if flag.name in _INIT_FLAGS),
        _DRY_RUN,
        _OPEN_FIREWALL,
        YES,
        Flag("name", TEXT, "Name of the context to save (default: the host)"),
        Flag("restore", TEXT, "Recovery file of a cluster to restore onto the hosts", complete="file"),
        BACKUP_FLAG,
        SKIP_DAMAGED,
    ),
    waits=Waits.SERVICES,
    scope="host",
)
add = Command(
    "add",
    _add,
    help="Install Shoal on a host over SSH and join it to the cluster",
    arguments="[USER@]HOST",
    arity=ONE,
    flags=(
        *JOIN_FLAGS,
        _DRY_RUN,
        _OPEN_FIREWALL,
        YES,
        Flag("manager", SWITCH, "Join as a manager instead of a worker"),
    ),
    waits=Waits.OTHER,
)
