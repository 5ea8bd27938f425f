"""`shoal cluster create` and `shoal node add`: turn a host into a node, over SSH.

Both commands inspect the host without changing it, plan a list of actions with `client.provision.plan`, and
then run or print that list.
"""

from __future__ import annotations

import hashlib
import json
import re
import shlex
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from typing import NamedTuple

from cli.commands import swarm
from cli.commands.cluster_restore import BACKUP_FLAG, follow_restore, request_restore
from cli.commands.context import CONTEXT_NAME_PATTERN
from cli.framework.command import ONE, ONE_OR_MORE, Command
from cli.session import Session
from client.connection import ssh
from client.connection.client import Json, fetch_swarm_info
from client.connection.contexts import Context, ContextStore
from client.connection.endpoint import Endpoint
from client.errors import ApiError, CliError, DaemonUnavailable, UsageError
from client.flags.parser import SWITCH, TEXT, Flag, Flags, ParsedArguments
from client.flags.swarm import JOIN_FLAGS, STRING_LABELS, merge_swarm_flags
from client.provision import plan
from client.provision.plan import Blocked, HostFacts, Step
from client.provision.remote_host import ConnectionLost, RemoteHost, connect, parse_destination
from client.provision.wheel import Wheel, build_installer, build_wheel
from client.recovery_file import read_recovery_file
from cluster.text.escape import escape_control_chars

READY_TIMEOUT = 120.0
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
    if recovery is None and (others or "backup" in flags):
        raise UsageError("--backup and additional hosts require --restore")
    if len({(other.host.rpartition("@")[2], other.port) for other in (endpoint, *others)}) <= len(others):
        raise UsageError("a host is listed twice")
    contexts = ContextStore(session.config_dir)
    has_context = any(context.host == endpoint.address for context in contexts)
    context = choose_context(list(contexts), endpoint, flags.text("name"))
    wheel = build_wheel()
    with _open_host(session, endpoint) as (host, facts):
        with _checking(host):
            if facts.is_member:
                plan.check_own_cluster(facts, has_context=has_context)
                _warn_about_settings(session, host, flags)
            else:
                plan.check_new_host(facts, listen_port=_get_listen_port(flags))
        for other in others:
            _check_additional_host(session, other, may_be_member=facts.is_member)
        dialed = host.resolve_address()
        actions = _plan_installation(session, host, facts, wheel)
        actions += _plan_grant(host)
        if context not in contexts:
            # Saved first, because it tells a repeated run that the cluster is this user's.
            actions.append(_Action(f"Save the context {context.name}", lambda: contexts.save(context, {})))
        if not facts.is_member:
            flags = _add_init_addresses(flags, facts, host.server_address, dialed)
        if recovery is not None:
            restore = partial(request_restore, session, host.client, recovery, flags, nodes=len(parsed.args))
            actions.append(_Action(f"Restore the cluster state{_describe_addresses(flags)}", restore))
            if flags.is_enabled("dry-run"):
                _preview_restore(session, facts, restore)
        elif not facts.is_member:
            request = swarm.build_init_request(flags)
            title = f"Initialize the cluster{_describe_addresses(flags)}"
            actions.append(_Action(title, lambda: host.client.post("/swarm/init", request)))
        actions += [
            _Action("Wait until the node is ready", lambda: _wait_ready(host, host.client.get), _CHECK_HOST),
            _Action("Check the node", lambda: _run_doctor(session, host, has_joined=True)),
            _Action(f"Select the context {context.name}", lambda: contexts.use(context.name)),
        ]
        restored = session.with_client(host.client, context.name)
        for number, other in enumerate(others, 2):
            join = partial(_add_restored_node, restored, other, number, len(parsed.args))
            actions.append(_Action(f"Add {other.host} to the cluster", join, is_nested=True))
        if recovery is not None:
            title = "Restore the volumes and images, and start the services"
            actions.append(_Action(title, partial(follow_restore, restored, flags), is_nested=True))
        if _run_actions(session, host, actions, flags):
            _report_new_cluster(session, host, context, dialed, is_restored=recovery is not None)


def _check_additional_host(session: Session, endpoint: Endpoint, *, may_be_member: bool) -> None:
    with _open_host(session, endpoint) as (host, facts), _checking(host):
        if not facts.is_member:
            plan.check_new_host(facts, listen_port=plan.DEFAULT_PORT)
        elif not may_be_member:
            raise Blocked("the host already belongs to a cluster", "Use a new host")


def _preview_restore(session: Session, facts: HostFacts, preview: Callable[[], object]) -> None:
    if facts.swarm is None:
        session.warn("WARNING: the repository is not checked, because Shoal is not running on the host yet")
    else:
        preview()


def _add_restored_node(session: Session, endpoint: Endpoint, number: int, hosts: int) -> None:
    managers = plan.count_restored_managers(
        session.client.get("/shoal/cluster/restore")["SourceManagers"], hosts
    )
    _add_node(session, endpoint, Flags({"manager": number <= managers}))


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


def _add_init_addresses(flags: Flags, facts: HostFacts, server_address: str, dialed: str) -> Flags:
    """Fill in the addresses that the user did not choose."""
    public = plan.find_nat_address(facts, dialed)
    if public and "web-address" not in flags:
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
        session.warn("WARNING: the cluster exists and keeps its settings. See `shoal swarm update --help`")


def _report_new_cluster(
    session: Session, host: RemoteHost, context: Context, dialed: str, *, is_restored: bool
) -> None:
    labels = host.client.get("/swarm")["Spec"].get("Labels") or {}
    address = labels.get(STRING_LABELS["web-address"]) or dialed or host.name
    session.print_line(f'The cluster is ready, and "{context.name}" is the current context.')
    if labels.get(STRING_LABELS["acme-email"]):
        if not is_restored:
            session.print_line(f"For HTTPS, point the DNS records of your hostnames at {address}.")
        if dialed and (blocked := [str(port) for port in (80, 443) if _is_filtered(dialed, port)]):
            session.warn(
                f"WARNING: {dialed} does not respond on TCP port {' and '.join(blocked)}. HTTPS needs ports "
                "80 and 443: open them in the host's and the cloud provider's firewalls"
            )
    elif not is_restored:
        session.print_line("For HTTPS, run `shoal swarm update --acme-email ADDRESS`.")
    for variable in ("SHOAL_HOST", "SHOAL_CONTEXT"):
        if session.env.get(variable):
            session.warn(f"WARNING: {variable} is set and overrides the context")
    _check_login(session, host)


def _plan_grant(host: RemoteHost) -> list[_Action]:
    if host.user == "root" or "docker" in host.groups:
        return []
    title = f"Add {host.user} to the group docker, which may use the API"
    return [_Action(title, lambda: host.run_step("grant", host.user))]


def _check_login(session: Session, host: RemoteHost) -> None:
    try:
        ssh.check_login(host.endpoint)
    except CliError as error:
        session.warn(
            f"WARNING: other commands log in without prompting, which failed: {error.message}\n"
            "Load your key with ssh-add, or install one with ssh-copy-id"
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
    _add_node(session, parse_destination(parsed.args[0]), flags)
    has_added_manager = flags.is_enabled("manager") and not flags.is_enabled("dry-run")
    if has_added_manager and len(session.client.list("/nodes", {"role": ["manager"]})) == 2:
        session.warn("WARNING: with two managers, losing either one loses the quorum. Add a third")


def _add_node(session: Session, endpoint: Endpoint, flags: Flags) -> None:
    as_manager = flags.is_enabled("manager")
    role = "manager" if as_manager else "worker"
    _fetch_join_token(session, role)  # fail before touching the host
    nodes = session.client.list("/nodes")
    wheel = build_wheel()
    with _open_host(session, endpoint) as (host, facts):
        with _checking(host):
            if facts.is_member:
                plan.check_own_node(facts, nodes, as_manager=as_manager)
                joining = []
            else:
                plan.check_new_host(facts, listen_port=_get_listen_port(flags) if as_manager else None)
                joining = [_plan_join(session, host, facts, nodes, flags, role=role)]
        ready_fix = _CHECK_HOST
        if as_manager:
            ready_fix = f"Allow 2377/tcp and 7946/tcp from the other nodes to this host. {_CHECK_HOST}"
        actions = [
            *_plan_installation(session, host, facts, wheel),
            *(_plan_grant(host) if as_manager else ()),
            *joining,
            _Action("Wait until the node is ready", lambda: _wait_ready(host, session.client.get), ready_fix),
            _Action("Check the node", lambda: _run_doctor(session, host, has_joined=True)),
        ]
        if _run_actions(session, host, actions, flags):
            node = session.client.get(f"/nodes/{fetch_swarm_info(host.client)['NodeID']}")
            name = node["Description"]["Hostname"]
            session.print_line(f"Node {name} ({node['ID']}) is ready as a {node['Spec']['Role']}.")
            ssh.refresh_managers(session.endpoint, logins={node["ID"]: endpoint.address})
            if as_manager:
                _check_login(session, host)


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
) -> _Action:
    """Check that the host can reach the managers, and choose its address."""
    statuses = (node.get("ManagerStatus") or {} for node in nodes)
    managers = [status["Addr"] for status in statuses if status.get("Reachability") == "reachable"]
    labels = session.client.get("/swarm")["Spec"].get("Labels") or {}
    uses_wireguard = labels.get("io.shoal.wireguard") == "true"
    required = plan.list_required_ports(managers, uses_wireguard=uses_wireguard)
    probed = host.run_step(
        "probe", *(str(part) for ports in required.values() for port in ports for part in port)
    )
    unreachable = {(address, int(port)) for address, port in map(str.split, probed.get("unreachable", ()))}
    source = next(iter(probed.get("source_address", ())), "")
    networks = session.client.list("/networks", {"driver": ["overlay"]})
    # A conflict explains a failed probe. After a successful one, it matters only for the address in use.
    addresses = facts.addresses if unreachable else [source] if source and not uses_wireguard else []
    if conflict := plan.find_subnet_conflict(addresses, networks):
        raise conflict
    managers = plan.select_managers(required, unreachable, needs_all=role == "manager" and not uses_wireguard)
    if not uses_wireguard:
        flags = _with_advertise_address(flags, plan.choose_advertise_address(facts, source))

    def join() -> None:
        # The installation takes minutes, in which the token may be rotated.
        request = swarm.build_join_request(flags, managers, _fetch_join_token(session, role))
        session.report_warnings(host.client.post("/swarm/join", request))

    return _Action(f"Join the cluster as a {role}{_describe_addresses(flags)}", join)


# -- steps of both commands ----------------------------------------------------------------------------------
@contextmanager
def _open_host(session: Session, endpoint: Endpoint) -> Iterator[tuple[RemoteHost, HostFacts]]:
    """Connect to the host and inspect it."""
    name = endpoint.host.rpartition("@")[2]
    login = shlex.join(("ssh", *(("-p", str(endpoint.port)) if endpoint.port else ()), endpoint.host))
    session.report_progress(f"Connecting to {endpoint.host}")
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
            if facts.has_socket:
                with suppress(DaemonUnavailable):
                    facts = facts._replace(swarm=fetch_swarm_info(host.client))
                # The daemon may restart before the next request, and a POST is not retried.
                host.client.close()
        session.report_progress(f"Found {facts.system or facts.kernel}, {facts.engine or 'no engine'}")
        yield host, facts


def _plan_installation(session: Session, host: RemoteHost, facts: HostFacts, wheel: Wheel) -> list[_Action]:
    if facts.is_member:
        session.report_progress("The host is already a node of this cluster, and keeps its version of Shoal")
        return []
    for warning in plan.iter_warnings(facts):
        session.warn(f"WARNING: {host.name}: {warning}")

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
            "Install Shoal and its Python packages",
            lambda: host.run_step("install", wheel.filename, wheel.build_id),
            f"Make sure that the host has Python 3.11 to 3.14 and reaches a package index. {_INSTALL_LOG}",
        ),
        Step.START: _Action(
            "Start shoald", lambda: host.run_step("start"), "See `journalctl -u shoald` on the host"
        ),
    }
    return [
        *(actions[step] for step in plan.plan_installation(facts, wheel.build_id)),
        _Action("Check the daemon and the engine", lambda: _run_doctor(session, host, has_joined=False)),
    ]


def _run_doctor(session: Session, host: RemoteHost, *, has_joined: bool) -> None:
    """Report the findings of `shoald doctor`, and raise Blocked for its failures."""
    output = "".join(host.run_step("doctor").get("findings", ()))
    if not output:
        raise Blocked("`shoald doctor` failed", _CHECK_HOST)
    failures = []
    for finding in json.loads(output):
        subject, text, fix = finding["About"], finding["Text"], finding.get("Cure", "")
        # Without a kernel feature, a node falls back to the userspace proxy. The daemon sets the sysctls when
        # it joins.
        if finding["Level"] == "fail" and subject != "kernel" and (has_joined or subject != "sysctl"):
            failures.append((f"{subject}: {text}", fix))
        elif finding["Level"] != "ok" and has_joined:
            session.warn_once(f"WARNING: {host.name}: {subject}: {text}. Fix: {fix}")
    if failures:
        texts, fixes = zip(*failures, strict=True)
        raise Blocked("\n".join(texts), f"On the host: {'; '.join(dict.fromkeys(fixes))}")


def _wait_ready(host: RemoteHost, get: Callable[[str], Json]) -> None:
    """Wait until the managers, queried with `get`, consider the host ready in its role."""
    deadline = time.monotonic() + READY_TIMEOUT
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
        if time.monotonic() > deadline:
            cause = fetch_swarm_info(host.client).get("Error")
            raise CliError(f"{problem} after {READY_TIMEOUT:.0f} s{f': {cause}' if cause else ''}")
        time.sleep(0.5)


def _run_actions(session: Session, host: RemoteHost, actions: Sequence[_Action], flags: Flags) -> bool:
    """Run the actions in order. With --dry-run, only list them and return False."""
    is_dry_run = flags.is_enabled("dry-run")
    for number, action in enumerate(actions, 1):
        session.report_progress(f"[{number}/{len(actions)}] {action.title}")
        if not is_dry_run:
            with nullcontext() if action.is_nested else _explain_failure(host.name, action.title, action.fix):
                action.run()
    if is_dry_run:
        session.print_line("Dry run: no changes were made.")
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
        Flag("name", TEXT, "Name of the context to save (default: the host)"),
        Flag("restore", TEXT, "Recovery file of a cluster to restore onto the hosts", complete="file"),
        BACKUP_FLAG,
    ),
)
add = Command(
    "add",
    _add,
    help="Install Shoal on a host over SSH and join it to the cluster",
    arguments="[USER@]HOST",
    arity=ONE,
    flags=(*JOIN_FLAGS, _DRY_RUN, Flag("manager", SWITCH, "Join as a manager instead of a worker")),
)
