"""The node's state directory, locked for use by one daemon at a time.

DATA_ROOT/format        layout version. In 2, raft/log/write-ahead holds entries not yet in data.mdb
DATA_ROOT/lock          locked by the running daemon; contains its settings for `shoal doctor`
DATA_ROOT/swarm/        removed by `swarm leave`
    node.json           `NodeMetadata`. Marks cluster membership: written last, deleted first
    node.crt            certificate with the node ID, role and cluster ID; replaced on renewal
    node.key            private key; holds both the old and the new key during a renewal
    roots.pem           trusted CAs, current one first; updated by each session
    raft/  raft.key     managers: the Raft log and its encryption key, without which it is lost
    raft.begun          managers: marks that a log existed. If the log is missing, voting is unsafe
    events              managers: event history, encrypted with raft.key
    loads               managers: node and service usage for the last day
    levels              managers: disk and memory usage for the last two weeks
    wireguard           WireGuard private key and last known peers, if the mesh is enabled
    lock                managers with autolock: the encrypted key for node.key and raft.key
DATA_ROOT/aside/        quarantined Raft logs; see quarantine.py
DATA_ROOT/docker-socket marks that Shoal serves Docker's socket path; see docker_socket/controller.py
DATA_ROOT/worker/       the worker journal
"""

import fcntl
import os
import shutil
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from shlex import quote

import msgspec
from cryptography import x509
from msgspec import Struct
from msgspec.structs import replace

from node_agent.host.addresses import is_local_address, split_port
from node_agent.state.damage import CorruptFileError, read_state_file
from node_agent.state.durable import write_file
from node_agent.state.key_files import LOG_KEY, NODE_KEY, KeyFiles, SwarmLocked
from node_agent.state.quarantine import IDENTITY_FILES, new_quarantine_path, quarantine_log
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.errors import Conflict, Internal
from shoal_common.api.ids import Id
from shoal_common.api.network.wireguard import WireGuardSettings
from shoal_common.api.operations.recoveries import QuarantinedLog
from shoal_common.api.states import Role
from shoal_common.api.values import Value
from shoal_common.rpc.identity import Identity, find_matching_key, parse_certificate
from shoal_common.system.fsync import fsync_paths
from shoal_common.system.raft_storage import has_log
from worker.engines.discovery import read_chosen_engine
from worker.engines.host_dns import read_text_or_empty
from worker.interfaces import EngineError

FORMAT_VERSION = "2"
_COMPATIBLE_FORMATS = ("1",)


ADDRESS_HISTORY_FILE = "addresses"
"""Lists the addresses that this host has had. See `StateDirectory.has_owned_address`."""
_MEMBER_MARKERS = (ADDRESS_HISTORY_FILE, "raft.begun")
"""Files whose presence shows that the node has run as a cluster member."""


class NodeMetadata(Struct, frozen=True, kw_only=True):
    """Node IDs and addresses that persist across daemon restarts."""

    node_id: Id
    """Generated at join time. Immutable, because containers, the certificate and the journal refer to it."""
    cluster_id: Id
    listen_addr: str
    """RPC listen address (host:port)."""
    advertise_addr: str
    """RPC address (host:port) advertised to other nodes.

    Changed by `shoald rejoin`. A manager reports the change to the leader.
    """
    data_path_addr: str
    """Address to which other nodes send task traffic."""
    managers: tuple[ManagerAddr, ...] = ()
    """Last known manager addresses.

    If all are stale, a restarted worker needs `shoald rejoin` to find its cluster.
    """
    tunnel: WireGuardSettings | None = None
    """WireGuard settings, if the mesh is enabled. The node's other addresses are then mesh addresses."""
    interfaces: Mapping[str, str] = {}
    """On a worker, the interface that last had each advertised address. See `address_follower`."""


class _WireGuardFile(Value, frozen=True, kw_only=True):
    """The fields needed here from the state file that `worker.data_plane.wireguard.tunnel` writes."""

    settings: WireGuardSettings | None = None


def get_raft_dir(root: Path) -> Path:
    return root / "swarm" / "raft"


def read_format(root: Path) -> str:
    """Return a state directory's format version, or "" if it is new. Raises CorruptFileError."""
    path = root / "format"
    version = read_text_or_empty(path).strip()
    if version and not (version.isascii() and version.isdecimal()):
        remedy = (
            "Unless a newer version of Shoal has run on this host, delete the file with `rm "
            f"{quote(str(path))}`"
        )
        raise CorruptFileError(path, "the file content is invalid", remedy)
    return version


def read_metadata(swarm_dir: Path) -> NodeMetadata | None:
    """Return the node metadata, or None if the node is not in a cluster. Raises CorruptFileError."""
    # A member that lost node.json must not look like a new host, or `swarm init` would delete its log.
    if not any((swarm_dir / name).exists() for name in ("node.json", *_MEMBER_MARKERS)):
        return None
    if not (swarm_dir / "node.json").exists() and not (swarm_dir / "node.crt").exists():
        return None
    node = read_state_file(swarm_dir / "node.json", partial(msgspec.json.decode, type=NodeMetadata))
    return restore_wireguard_settings(swarm_dir, node)


def restore_wireguard_settings(swarm_dir: Path, node: NodeMetadata) -> NodeMetadata:
    """Restore the WireGuard settings if node.json lacks them, as it does after running a build before 1.0.

    The node still has a mesh address, so it could not reach any other node without them.
    """
    if node.tunnel is not None:
        return node
    try:
        settings = read_state_file(
            swarm_dir / "wireguard", partial(msgspec.json.decode, type=_WireGuardFile)
        ).settings
    except CorruptFileError:
        return node
    if settings is None or settings.address != split_port(node.advertise_addr)[0]:
        return node
    return replace(node, tunnel=settings)


def read_identity(swarm_dir: Path, keys: KeyFiles) -> Identity:
    """Read the node's key, certificate and trusted CAs. Raises SwarmLocked or CorruptFileError."""

    def parse_certificates(content: bytes) -> str:
        x509.load_pem_x509_certificates(content)
        return content.decode()

    read_state_file(swarm_dir / "node.crt", parse_certificate)
    certificate = read_state_file(swarm_dir / "node.crt", parse_certificates)
    roots = read_state_file(swarm_dir / "roots.pem", parse_certificates)
    keys.validate_lock_file()
    key = read_state_file(
        swarm_dir / NODE_KEY, lambda _: find_matching_key(certificate, keys.read(NODE_KEY).decode())
    )
    return Identity(key=key, certificate=certificate, roots=roots)


def find_corrupt_file(root: Path, keys: KeyFiles) -> CorruptFileError | None:
    """Return the first corrupt file that would prevent the daemon from starting. Read-only; takes no lock."""
    try:
        read_format(root)
        read_chosen_engine(root / "engine.address")
        if read_metadata(root / "swarm") is not None:
            read_identity(root / "swarm", keys)
    except CorruptFileError as error:
        return error
    except EngineError:
        path = root / "engine.address"
        return CorruptFileError(
            path, "the file content is invalid", f"Delete the file with `rm {quote(str(path))}`"
        )
    except SwarmLocked:
        pass  # Everything that can be checked without the unlock key is intact.
    return None


class StateDirectory:
    """An open, locked state directory.

    Raises Conflict if another daemon holds the lock, or Internal if a newer version wrote the directory.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self.keys = KeyFiles(self.swarm_dir)
        root.mkdir(parents=True, exist_ok=True, mode=0o700)
        # The directory may already exist with a different mode.
        root.chmod(0o700)
        self._lock_fd = os.open(root / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise Conflict(
                f"state directory {root} is in use by another shoald process. Stop that process, or use a "
                "different --data-root",
                code="data_root_in_use",
                path=str(root),
            ) from error
        format_file = root / "format"
        try:
            version = read_format(root)
        except CorruptFileError:
            self.close()
            raise
        if version not in ("", FORMAT_VERSION, *_COMPATIBLE_FORMATS):
            raise Internal(
                f"state directory {root} has unsupported format {version} (this shoald uses format "
                f"{FORMAT_VERSION}). Run the version of shoald that wrote it",
                code="unsupported_state_format",
                path=str(root),
                format=version,
            )
        # Bump the format so that builds before 1.0, which would miss the newest log entries, refuse to start.
        if version != FORMAT_VERSION:
            write_file(format_file, FORMAT_VERSION.encode())
        self._migrate_legacy_quarantine()

    def publish_settings(self, settings: bytes) -> None:
        """Write the daemon's settings to the lock file for the host tools.

        Errors are ignored, because the disk may be full.
        """
        with suppress(OSError):
            os.ftruncate(self._lock_fd, 0)
            os.pwrite(self._lock_fd, settings, 0)

    def close(self) -> None:
        os.close(self._lock_fd)

    @property
    def swarm_dir(self) -> Path:
        return self.root / "swarm"

    @property
    def raft_dir(self) -> Path:
        return get_raft_dir(self.root)

    @property
    def events_file(self) -> Path:
        return self.swarm_dir / "events"

    @property
    def loads_file(self) -> Path:
        return self.swarm_dir / "loads"

    @property
    def levels_file(self) -> Path:
        return self.swarm_dir / "levels"

    @property
    def wireguard_file(self) -> Path:
        return self.swarm_dir / "wireguard"

    # -- identity --------------------------------------------------------------------------------------------
    def load_metadata(self) -> NodeMetadata | None:
        """Return the node metadata, or None if not in a cluster. Works while locked.

        Raises CorruptFileError.
        """
        return read_metadata(self.swarm_dir)

    def load(self) -> tuple[NodeMetadata, Identity] | None:
        """Return the node metadata and identity, or None if not in a cluster.

        Raises SwarmLocked or CorruptFileError.
        """
        node = self.load_metadata()
        return None if node is None else (node, read_identity(self.swarm_dir, self.keys))

    def read_role(self) -> Role:
        """Read the role from the certificate. Works while locked."""
        return parse_certificate((self.swarm_dir / "node.crt").read_text()).role

    def save_metadata(self, node: NodeMetadata) -> None:
        self.swarm_dir.mkdir(mode=0o700, exist_ok=True)
        write_file(self.swarm_dir / "node.json", msgspec.json.format(msgspec.json.encode(node), indent=1))

    def save_identity(self, identity: Identity) -> None:
        """Save the key, certificate and trusted CAs.

        Both keys are stored until the new certificate is written, so a crash always leaves a matching pair.
        """
        self.swarm_dir.mkdir(mode=0o700, exist_ok=True)
        with self.keys.mutex:
            self.keys.check_unlocked()
            previous = ""
            if (self.swarm_dir / NODE_KEY).exists():
                previous = self.keys.read(NODE_KEY).decode()
            if identity.key not in previous:
                self.keys.write(NODE_KEY, (identity.key + previous).encode())
            write_file(self.swarm_dir / "roots.pem", identity.roots.encode())
            write_file(self.swarm_dir / "node.crt", identity.certificate.encode())
            if previous != identity.key:
                self.keys.write(NODE_KEY, identity.key.encode())

    def replace_identity(self, node: NodeMetadata, identity: Identity) -> None:
        """Overwrite corrupt identity files, discarding the old key that `save_identity` would keep."""
        self.save_metadata(node)
        self.keys.write(NODE_KEY, identity.key.encode())
        self.save_identity(identity)

    def has_owned_address(self, address: str) -> bool:
        """Return True if the address is local now or was at an earlier call. Records it if local.

        This distinguishes a lost address from a NAT address, which is never local.
        """
        file = self.swarm_dir / ADDRESS_HISTORY_FILE
        addresses = [
            entry for entry in read_text_or_empty(file).split() if entry.isascii() and entry.isprintable()
        ]
        if address not in addresses and is_local_address(address):
            addresses.append(address)
            with suppress(OSError):  # the disk may be full; retried on the next start
                write_file(file, "\n".join(addresses).encode())
        return address in addresses

    # -- Raft log --------------------------------------------------------------------------------------------
    @property
    def _log_marker(self) -> Path:
        return self.swarm_dir / "raft.begun"

    @property
    def has_lost_log(self) -> bool:
        """True if a log existed but is now missing.

        The manager may have voted, or acknowledged entries that no other member has.
        """
        return self._log_marker.exists() and not has_log(self.raft_dir)

    def mark_log_created(self) -> None:
        """Persist the marker that a log exists. Must be called before the first vote is sent."""
        if not self._log_marker.exists():
            write_file(self._log_marker, b"")

    def reset_log(self) -> None:
        """Remove the Raft directory and its marker. Only safe once no member relies on the log."""
        shutil.rmtree(self.raft_dir, ignore_errors=True)
        self._log_marker.unlink(missing_ok=True)

    # -- cleanup and quarantine ------------------------------------------------------------------------------
    def remove_raft_state(self) -> None:
        """Remove the Raft log, its key and the autolock file, but keep the node's identity."""
        self.reset_log()
        (self.swarm_dir / LOG_KEY).unlink(missing_ok=True)
        self.events_file.unlink(missing_ok=True)
        self.keys.remove_lock()

    def quarantine_raft_log(
        self, *, now: int, still_member: bool = False, summary: QuarantinedLog | None = None
    ) -> Path | None:
        """Quarantine the Raft log, which may be the only copy of acknowledged writes.

        Returns the new location, or None if there was no log. `now` is the wall-clock time in nanoseconds.
        `still_member` means that the cluster still relies on this log, so it must be reported to the leader
        as lost.
        """
        path = quarantine_log(self.swarm_dir, summary, now=now) if self.raft_dir.exists() else None
        if not still_member:
            self.reset_log()
        self.events_file.unlink(missing_ok=True)
        # The quarantine directory has its own copy of the key.
        (self.swarm_dir / LOG_KEY).unlink(missing_ok=True)
        return path

    def _migrate_legacy_quarantine(self) -> None:
        """Move a log that a build before 1.0 quarantined inside `swarm`, which is deleted on leave."""
        legacy_dir = self.swarm_dir / "aside"
        if not (legacy_dir / "raft").exists():
            return
        for name in IDENTITY_FILES:
            if (self.swarm_dir / name).exists() and not (legacy_dir / name).exists():
                shutil.copy2(self.swarm_dir / name, legacy_dir / name)
        legacy_dir.rename(new_quarantine_path(self.root, now=legacy_dir.stat().st_mtime_ns))

    def restore_from_quarantine(self, path: Path, *, now: int) -> Path | None:
        """Replace the `swarm` directory with a quarantined one.

        The current directory, if any, is quarantined in turn, and its new location is returned.
        """
        previous = None
        if self.swarm_dir.exists():
            previous = new_quarantine_path(self.root, now=now)
            self.swarm_dir.rename(previous)
        path.rename(self.swarm_dir)
        fsync_paths(self.root)
        # The restored directory has different keys.
        self.keys.clear_local_key()
        return previous

    def remove_swarm_state(self) -> None:
        """Remove all cluster state.

        node.json is deleted before the keys, so that a crash never leaves a partial identity.
        """
        for name in (*_MEMBER_MARKERS, "node.json"):
            (self.swarm_dir / name).unlink(missing_ok=True)
        shutil.rmtree(self.swarm_dir, ignore_errors=True)
        self.keys.clear_local_key()
