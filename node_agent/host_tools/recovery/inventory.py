"""Inventory of what survived a disaster on this host: logs, snapshots, certificate and reachable managers.

Collection is read-only, so it can run alongside the daemon. A running daemon is writing its log, so it is
queried like the other managers instead.
"""

import asyncio
import fcntl
import os
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import count
from pathlib import Path

import msgspec
from msgspec import Struct

from manager.ca.trust import get_issuing_ca, get_trust_bundle
from manager.raft.errors import WrongKey
from manager.raft.open_storage import open_storage
from manager.recovery.recovery import build_manager_report, replay_log, summarize_objects
from manager.store.snapshot import Snapshot
from node_agent.host.addresses import (
    choose_advertise_address,
    is_local_address,
    read_interface_addresses,
    split_port,
)
from node_agent.host_tools.recovery.restore import (
    find_manager_certificate_dir,
    read_archive,
    read_saved_identity,
)
from node_agent.membership.rebuild import rebuild_identity
from node_agent.membership.recover import issue_identity
from node_agent.membership.recovery_preflight import fetch_manager_reports
from node_agent.state.damage import CorruptFileError, read_state_file
from node_agent.state.directory import ADDRESS_HISTORY_FILE, NodeMetadata, find_corrupt_file
from node_agent.state.key_files import LOG_KEY, KeyFiles, SwarmLocked
from node_agent.state.quarantine import list_quarantined_logs
from shoal_common.api.contracts import ManagerReport
from shoal_common.api.errors import Forbidden, InvalidArgument, NodeRemoved, NoLeader, ShoalError
from shoal_common.api.objects import Cluster
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Role
from shoal_common.api.storage.snapshot_settings import DEFAULT_SNAPSHOT_DIR, SNAPSHOT_DIR_LABEL
from shoal_common.rpc.expired_renewal import is_issued_by_roots
from shoal_common.rpc.identity import Identity, parse_certificate
from shoal_common.system.raft_storage import StorageCorrupted, has_log
from worker.engines.host_dns import read_text_or_empty
from worker.tasks.journal import JournalHeader, read_journal_header

_SNAPSHOT_FILE_NAME = re.compile(
    r"shoal-(?P<cluster>\w{12})-\w{12}-(?P<taken>\d{8}T\d{6}Z)\.snap(?:\.age)?", re.ASCII
)

STATE_NOT_LOADED = "has not loaded the cluster state yet"
"""Status text for a manager that has only just started."""


class LocalLog(Struct, frozen=True, kw_only=True):
    """A manager's Raft log on this host."""

    directory: Path
    """The `swarm` directory that contains the log, either current or quarantined."""
    node: NodeMetadata | None
    report: ManagerReport | None = None
    problem: str = ""
    """Error message if the log is unreadable."""
    is_locked: bool = False
    is_damaged: bool = False
    is_loading: bool = False
    """True if the daemon is running but has not loaded the cluster state yet."""
    has_ca_key: bool = True
    """False if certificates are signed by an external CA, whose key is not in the log."""


class SavedSnapshot(Struct, frozen=True, kw_only=True):
    path: Path
    is_encrypted: bool
    has_ca_key: bool = True
    certificate_dir: Path | None = None
    """Local directory with a valid manager certificate, if the snapshot has no CA key."""
    report: ManagerReport | None = None
    """Summary of the snapshot's state, without the term. None if encrypted."""
    has_other_ca: bool = False
    """True if the swarm's CA has since been rotated, so that nodes no longer trust the snapshot's CA."""
    has_node: bool = True
    """True if the snapshot contains this host's node, so that a restore can reuse its ID."""


class RecoveryInventory(Struct, frozen=True, kw_only=True):
    data_dir: Path
    """The state directory."""
    spare_path: Path
    """Unused path in the state directory, to which the suggested commands move old data."""
    node: NodeMetadata | None
    """This node's metadata, or None if it is not in a swarm.

    If None, `managers` comes from the most recently quarantined log.
    """
    worker_node_id: str = ""
    """ID of the node whose containers run here.

    Also stored in the worker journal, so it survives the loss of the `swarm` directory.
    """
    name: str = "this host"
    new_address: str = ""
    """This host's current address, if it no longer has the advertised one."""
    is_manager: bool = False
    is_removed: bool = False
    """True if a manager responded that this node is not in the swarm."""
    can_rejoin: bool = False
    """True if a recovery dropped this node, and it can rejoin with its containers."""
    is_running: bool = False
    """True if a daemon is using the state directory."""
    damage: CorruptFileError | None = None
    """A corrupt file that prevents the daemon from starting."""
    can_rebuild: bool = False
    """True if the daemon can rebuild that file from its Raft log."""
    is_certificate_expired: bool = False
    log: LocalLog | None = None
    quarantined_logs: tuple[LocalLog, ...] = ()
    snapshots: tuple[SavedSnapshot, ...] = ()
    """Newest first."""
    managers: Mapping[str, str] = {}
    """The other managers' addresses by name."""
    responses: Mapping[str, ManagerReport | ShoalError] = {}
    """Each manager's report or error, by name."""


# -- Raft logs -----------------------------------------------------------------------------------------------
def read_node_metadata(directory: Path) -> NodeMetadata | None:
    """Read the node metadata from a `swarm` directory, or return None if it is unreadable."""
    try:
        return msgspec.json.decode((directory / "node.json").read_bytes(), type=NodeMetadata)
    except OSError, msgspec.MsgspecError, UnicodeDecodeError:
        return None


def read_log(directory: Path, unlock: Callable[[], str] | None = None) -> tuple[LocalLog, Snapshot | None]:
    """Replay the log in a `swarm` directory that no daemon is using. Returns (log info, final state).

    Read errors are reported in `problem` instead of being raised. A locked log is only opened if `unlock` is
    given, which must return the unlock key.
    """
    node = read_node_metadata(directory)
    keys = KeyFiles(directory)
    try:
        if keys.is_locked and unlock is not None:
            keys.unlock(unlock())
        key = keys.read_log_key()
        storage = open_storage(
            directory / "raft", key=key, cluster=node.cluster_id if node else "", read_only=True
        )
        try:
            snapshot = replay_log(storage)
            has_ca_key = snapshot.cluster is None or bool(get_issuing_ca(snapshot.cluster).key)
            return LocalLog(
                directory=directory,
                node=node,
                report=build_manager_report(storage.load(), snapshot, node.node_id if node else ""),
                has_ca_key=has_ca_key,
            ), snapshot
        finally:
            storage.close()
    except SwarmLocked:
        return LocalLog(directory=directory, node=node, problem="locked", is_locked=True), None
    except StorageCorrupted as corruption:
        return LocalLog(
            directory=directory, node=node, problem=f"damaged: {corruption.why}", is_damaged=True
        ), None
    except WrongKey:
        problem = f"damaged: cannot be decrypted with {directory / LOG_KEY}"
        return LocalLog(directory=directory, node=node, problem=problem, is_damaged=True), None
    except (ShoalError, OSError, ValueError) as error:
        return LocalLog(directory=directory, node=node, problem=str(error)), None


def is_state_dir_locked(root: Path) -> bool:
    """Return True if a daemon holds the state directory lock."""
    try:
        lock = os.open(root / "lock", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        # Use a shared lock, so that concurrent commands do not mistake each other for the daemon.
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(lock)
    return False


# -- this host -----------------------------------------------------------------------------------------------
def collect_inventory(
    root: Path, *, now: int, unlock: Callable[[], str] | None = None, snapshots: Path | None = None
) -> RecoveryInventory:
    """Inspect this host and query its known managers, which can take several seconds.

    `now` is wall-clock time in nanoseconds.
    """
    swarm_dir, is_running = root / "swarm", is_state_dir_locked(root)
    node = read_node_metadata(swarm_dir)
    worker = node or read_journal_header(root / "worker")
    log, state = (
        (None, None) if is_running or not has_log(swarm_dir / "raft") else read_log(swarm_dir, unlock)
    )
    identity = _try_read_identity(swarm_dir, unlock) if node is not None else None
    is_expired = identity is not None and parse_certificate(identity.certificate).not_after < now / SECOND
    is_manager = node is not None and _read_role(swarm_dir) is Role.MANAGER
    # Replace an expired certificate using the CA key in the log.
    if node is not None and is_expired and state is not None and state.cluster is not None:
        identity = issue_identity(state.cluster, node.node_id, now=now) or identity
    if is_running and node is not None and is_manager:
        locked = LocalLog(directory=swarm_dir, node=node, problem="locked", is_locked=True)
        log = _query_local_daemon(swarm_dir, node, identity) if identity is not None else locked
        if log.report is None and not log.is_locked and not has_log(swarm_dir / "raft"):
            log = None  # the log was lost, and the daemon is waiting for a leader
    quarantined = [read_log(directory, unlock) for directory in list_quarantined_logs(root)]
    last_metadata, latest = node, log
    if node is None and quarantined:  # the node left its swarm, which may still be running
        latest, quarantined_state = quarantined[-1]
        last_metadata = latest.node
        issued = None
        if (
            last_metadata is not None
            and quarantined_state is not None
            and quarantined_state.cluster is not None
        ):
            issued = issue_identity(quarantined_state.cluster, last_metadata.node_id, now=now)
        identity = issued or _try_read_identity(latest.directory, unlock)
    if node is not None:
        managers = peer_manager_addresses(last_metadata, latest)
    else:
        managers = former_cluster_managers(last_metadata, latest)
    if state is not None and state.cluster is not None:
        labels = state.cluster.spec.labels
    else:
        labels = {}
    snapshot_dir = snapshots or Path(labels.get(SNAPSHOT_DIR_LABEL) or DEFAULT_SNAPSHOT_DIR)
    keys = KeyFiles(swarm_dir)
    if keys.is_locked and unlock is not None:
        keys.unlock(unlock())
    damage = find_corrupt_file(root, keys)
    initial_responses = asyncio.run(fetch_manager_reports(managers, identity)) if identity is not None else {}
    return RecoveryInventory(
        data_dir=root,
        spare_path=next(path for number in count(1) if not (path := root / f"moved-away-{number}").exists()),
        node=node,
        worker_node_id=worker.node_id if worker is not None else "",
        name=local_node_name(node, log),
        new_address=_detect_new_address(swarm_dir, node) if node is not None else "",
        is_manager=is_manager or log is not None,
        is_removed=any(isinstance(response, NodeRemoved) for response in initial_responses.values()),
        can_rejoin=any(
            isinstance(response, NodeRemoved) and response.recovery for response in initial_responses.values()
        ),
        is_running=is_running,
        damage=damage,
        # The log cannot be opened while the daemon is running.
        can_rebuild=damage is not None
        and (is_manager if is_running else rebuild_identity(swarm_dir, keys, now=now) is not None),
        is_certificate_expired=is_expired,
        log=log,
        quarantined_logs=tuple(item for item, _ in quarantined),
        snapshots=list_snapshots(
            snapshot_dir,
            node,
            worker,
            certificate=_read_certificate(swarm_dir),
            find_certificate_dir=partial(find_manager_certificate_dir, root, now=now),
        ),
        managers=managers,
        responses=asyncio.run(
            _retry_as_managers(
                managers,
                initial_responses,
                _states_by_ca(last_metadata, [state, *(item for _, item in reversed(quarantined))]),
                last_metadata,
                now=now,
            )
        ),
    )


# -- queries with manager certificates -----------------------------------------------------------------------
def _states_by_ca(node: NodeMetadata | None, states: Sequence[Snapshot | None]) -> Sequence[Snapshot]:
    """Return one state of this node's cluster per distinct CA.

    Each state's CA key lets this host issue a certificate for any manager.
    """
    if node is None:
        return ()
    by_certificate: dict[str, Snapshot] = {}
    for state in states:
        if state is not None and state.cluster is not None and state.cluster.id == node.cluster_id:
            by_certificate.setdefault(get_issuing_ca(state.cluster).certificate, state)
    return tuple(by_certificate.values())


async def _retry_as_managers(
    managers: Mapping[str, str],
    initial_responses: Mapping[str, ManagerReport | ShoalError],
    authorities: Sequence[Snapshot],
    node: NodeMetadata | None,
    *,
    now: int,
) -> Mapping[str, ManagerReport | ShoalError]:
    """Retry the managers that rejected this node, using a certificate issued for each manager's own ID.

    Managers only report their state to other managers, and this host may be a worker or a removed node.
    Requires the CA key.
    """
    responses = dict(initial_responses)
    for authority in authorities:
        assert authority.cluster is not None
        ids = _manager_ids_by_address(authority, node)
        for name, response in tuple(responses.items()):
            address = managers[name]
            if not isinstance(response, Forbidden | NodeRemoved) or address not in ids:
                continue
            identity = issue_identity(authority.cluster, ids[address], now=now)
            if identity is None:
                continue
            # Query sequentially: rejections are rare, and each needs a different certificate.
            retry_response = (await fetch_manager_reports({name: address}, identity))[name]
            if isinstance(retry_response, ManagerReport):
                responses[name] = retry_response
    return responses


def _manager_ids_by_address(state: Snapshot, node: NodeMetadata | None) -> Mapping[str, str]:
    """Return manager node IDs by address. The most recent information takes precedence."""
    ids: dict[str, str] = {}
    for recovery in () if state.cluster is None else state.cluster.recoveries:
        # Start with the managers that a recovery dropped, so that newer data overrides them.
        ids |= {address: node_id for node_id, address in recovery.excluded_managers.items()}
    for member in state.nodes.values():
        if member.member is not None:
            ids[member.member.addr] = member.id
    for manager in () if node is None else node.managers:
        if manager.node_id:
            ids[manager.addr] = manager.node_id
    return ids


# -- local node and daemon -----------------------------------------------------------------------------------
def _try_read_identity(swarm_dir: Path, unlock: Callable[[], str] | None) -> Identity | None:
    try:
        return read_saved_identity(swarm_dir, unlock)
    except ShoalError, ValueError:
        return None


def _detect_new_address(swarm_dir: Path, node: NodeMetadata) -> str:
    advertised = split_port(node.advertise_addr)[0]
    past_addresses = read_text_or_empty(swarm_dir / ADDRESS_HISTORY_FILE).split()
    if (
        is_local_address(advertised) or advertised not in past_addresses
    ):  # behind NAT, the address was never local
        return ""
    try:
        return choose_advertise_address(read_interface_addresses())
    except InvalidArgument:
        return "ADDRESS"


def _read_role(swarm_dir: Path) -> Role | None:
    """Read the role from the node certificate, which is readable even while the keys are locked."""
    try:
        return parse_certificate(_read_certificate(swarm_dir)).role
    except ShoalError:
        return None


def _read_certificate(swarm_dir: Path) -> str:
    try:
        read_state_file(swarm_dir / "node.crt", parse_certificate)
    except CorruptFileError:
        return ""
    return read_text_or_empty(swarm_dir / "node.crt")


def _query_local_daemon(swarm_dir: Path, node: NodeMetadata, identity: Identity) -> LocalLog:
    """Fetch the log summary from the running daemon."""
    host, port = split_port(node.advertise_addr)
    # The advertised address may no longer be local, or may belong to a NAT gateway.
    address = node.advertise_addr if is_local_address(host) else f"127.0.0.1:{port}"
    [response] = asyncio.run(fetch_manager_reports({"": address}, identity)).values()
    if isinstance(response, ManagerReport):
        return LocalLog(directory=swarm_dir, node=node, report=response)
    if isinstance(response, NoLeader):
        return LocalLog(
            directory=swarm_dir, node=node, problem=f"the local daemon {STATE_NOT_LOADED}", is_loading=True
        )
    reason = str(response).removeprefix(f"manager {address} cannot be reached: ")
    return LocalLog(
        directory=swarm_dir,
        node=node,
        problem=f"the local daemon is not responding to manager requests ({reason})",
    )


# -- manager names and addresses -----------------------------------------------------------------------------
def local_node_name(node: NodeMetadata | None, log: LocalLog | None) -> str:
    """Return this node's name according to its log, or "this host"."""
    if log is not None and log.report is not None:
        if log.report.name:
            return log.report.name
        for name, address in log.report.managers.items():
            if node is not None and address == node.advertise_addr:
                return name
    return "this host"


def peer_manager_addresses(node: NodeMetadata | None, log: LocalLog | None) -> Mapping[str, str]:
    """Return the other managers' addresses by name. The address stands in for an unknown name."""
    if node is None:
        return {}
    report = None if log is None else log.report
    if report is None or not report.managers:  # the log is unreadable or empty
        return {manager.addr: manager.addr for manager in node.managers if manager.node_id != node.node_id}
    others = dict(sorted(report.managers.items()))
    others.pop(local_node_name(node, log), None)
    if report.name:  # this host may now have another manager's old address
        return others
    return {name: address for name, address in others.items() if address != node.advertise_addr}


def former_cluster_managers(node: NodeMetadata | None, log: LocalLog | None) -> Mapping[str, str]:
    """Return the managers of a swarm that this node has left.

    Adds the addresses in the node metadata, which may be newer than the log. Also adds the managers that
    forced recoveries dropped, because one of them may still be running.
    """
    managers = dict(peer_manager_addresses(node, log))
    addresses = []
    if node is not None:
        addresses += [manager.addr for manager in node.managers if manager.node_id != node.node_id]
    if log is not None and log.report:
        for recovery in log.report.recoveries:
            addresses += recovery.excluded_managers.values()
    known_addresses = frozenset(managers.values())
    return managers | {address: address for address in addresses if address not in known_addresses}


# -- snapshots -----------------------------------------------------------------------------------------------
def list_snapshots(
    directory: Path,
    node: NodeMetadata | None,
    local_node_record: NodeMetadata | JournalHeader | None,
    *,
    certificate: str,
    find_certificate_dir: Callable[[Cluster], Path | None],
) -> tuple[SavedSnapshot, ...]:
    """List the manager snapshots in `directory`, newest first.

    If the node belongs to a cluster, only that cluster's snapshots are listed. The newest one is read,
    because it is the restore candidate. If it is corrupt, it is omitted and the next one is read.
    `certificate` is this node's PEM certificate. `find_certificate_dir` supplies
    `SavedSnapshot.certificate_dir`.
    """
    try:
        names = os.listdir(directory)
    except OSError:
        return ()
    by_time = []
    for name in names:
        match = _SNAPSHOT_FILE_NAME.fullmatch(name)
        if match and (node is None or match["cluster"] == node.cluster_id[:12]):
            by_time.append((match["taken"], name))
    paths = [directory / name for _, name in sorted(by_time, reverse=True)]
    for number, path in enumerate(paths, 1):
        newest = _inspect_snapshot(path, local_node_record, certificate, find_certificate_dir)
        if newest is not None:
            older = [SavedSnapshot(path=path, is_encrypted=path.suffix == ".age") for path in paths[number:]]
            # Snapshots can be large, and the older ones only need to be counted.
            return (newest, *older)
    return ()


def _inspect_snapshot(
    path: Path,
    local_node_record: NodeMetadata | JournalHeader | None,
    certificate: str,
    find_certificate_dir: Callable[[Cluster], Path | None],
) -> SavedSnapshot | None:
    """Read the snapshot details needed for a restore, or return None if it is corrupt.

    For an encrypted snapshot, only the file name is used.
    """
    if path.suffix == ".age":
        has_node = local_node_record is not None and f"-{local_node_record.cluster_id[:12]}-" in path.name
        return SavedSnapshot(path=path, is_encrypted=True, has_node=has_node)
    try:
        manifest, _, state = read_archive(path)
    except ShoalError:
        return None
    cluster = state.cluster
    return SavedSnapshot(
        path=path,
        is_encrypted=False,
        has_ca_key=manifest.has_ca_key,
        certificate_dir=find_certificate_dir(cluster)
        if cluster is not None and not manifest.has_ca_key
        else None,
        report=ManagerReport(
            last_entry=(0, manifest.raft_index),
            objects=summarize_objects(state),
            recoveries=() if cluster is None else cluster.recoveries,
        ),
        has_other_ca=cluster is not None
        and bool(certificate)
        and not is_issued_by_roots(certificate, get_trust_bundle(cluster)),
        has_node=local_node_record is not None and local_node_record.node_id in state.nodes,
    )
