"""Volumes for nodes without dockerd, compatible with the options of Docker's `local` driver.

Anonymous volumes live in their container's directory and are removed with it. Named volumes outlive their
containers. If a volume's options specify a filesystem, it stays mounted while any container uses it.
"""

import os
import re
import shutil
import socket
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from threading import Lock

import msgspec

from shoal_common.api.storage.volume_options import strip_prune_guard
from shoal_common.kernel.mountinfo import find_containing_mount, read_process_mounts
from worker.engines.containerd import subpaths
from worker.engines.containerd.bundle.volumes import VolumeMountSpec
from worker.engines.volume_sizes import measure_directory_size
from worker.interfaces import EngineError

_LOCAL_DRIVER_OPTIONS = frozenset({"type", "o", "device"})
_NETWORK_FILESYSTEMS = ("nfs", "nfs4", "cifs")
"""Filesystems whose options may contain a hostname, which must be resolved for the kernel."""
_ADDRESS_OPTIONS = ("addr=", "ip=")
"""Mount options that carry the server address."""


class VolumeMount(msgspec.Struct, frozen=True, kw_only=True):
    """A filesystem or host directory that backs a volume."""

    type: str
    device: str
    """Mount source, such as a block device or network share."""
    options: tuple[str, ...] = ()

    @property
    def is_plain_bind(self) -> bool:
        """True if the container can bind-mount the directory directly, with no mount on the host."""
        options = set(self.options)
        # Any other option, such as `ro`, requires a separate mount.
        return not options.isdisjoint({"bind", "rbind"}) and options <= {"bind", "rbind", "rw"}

    def build_mount_command(self) -> tuple[str, ...]:
        """Return the mount command without its target, with server names resolved.

        Raises EngineError if the DNS lookup fails.
        """
        options, device = list(self.options), self.device
        if self.type in _NETWORK_FILESYSTEMS:
            options = [_resolve_addr_option(option) for option in options]
        if self.type == "cifs" and not any(option.startswith(_ADDRESS_OPTIONS) for option in options):
            device = _resolve_cifs_device(device)
        flags = ("-o", ",".join(options)) if options else ()
        # -i: like Docker, skip the filesystem's mount helper, which may not be installed.
        return ("mount", "-i", "-t", self.type, *flags, device)


def parse_volume_options(options: Mapping[str, str]) -> VolumeMount | None:
    """Parse `local` driver options into a mount, or return None for a plain directory.

    Raises EngineError for options that Docker also rejects.
    """
    options = strip_prune_guard(options)
    if not options:
        return None
    if "size" in options:
        raise EngineError(
            "quota size requested but no quota support. Remove the size option from the volume, or use a "
            "tmpfs volume with o=size="
        )
    unknown = sorted(options.keys() - _LOCAL_DRIVER_OPTIONS)
    if unknown:
        raise EngineError(f'invalid option: "{unknown[0]}". Valid options: type, o, device')
    mount_options = tuple(option for option in options.get("o", "").split(",") if option)
    fs_type, device = options.get("type", ""), options.get("device", "")
    # Bind mounts need no filesystem type.
    if not fs_type and {"bind", "rbind"}.intersection(mount_options):
        fs_type = "none"
    if not fs_type:
        raise EngineError('missing required option: "type"')
    if not device:
        raise EngineError('missing required option: "device"')
    return VolumeMount(type=fs_type, device=device, options=mount_options)


def _resolve_cifs_device(device: str) -> str:
    """Replace the hostname in `//SERVER/SHARE` with its IP address."""
    host, slash, share = device.removeprefix("//").partition("/")
    if not device.startswith("//") or not host:
        return device
    return f"//{_resolve_host(host)}{slash}{share}"


def _resolve_addr_option(option: str) -> str:
    """Replace the hostname in an `addr=` option with its IP address."""
    name, _, host = option.partition("=")
    if name != "addr":
        return option
    return f"addr={_resolve_host(host)}"


def _resolve_host(host: str) -> str:
    """Resolve a hostname, preferring IPv4 as Docker does."""
    try:
        addresses = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        return str(min(addresses, key=lambda address: address[0] != socket.AF_INET)[4][0])
    except (OSError, UnicodeError) as error:
        raise EngineError(f"error resolving passed in network volume address {host!r}: {error}") from error


_NAME_PATTERN = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]+")
"""Docker's pattern for volume names."""
DATA_DIR, OPTIONS_FILE, LABELS_FILE = "_data", "options.json", "labels.json"
"""Entries in a named volume's directory."""
ANONYMOUS_VOLUMES_DIR = "volumes"
"""Subdirectory of a container's directory that holds its anonymous volumes."""
_MOUNT_REFS_DIR = "mounted"
"""Subdirectory of a container's directory with an empty marker file for each volume mounted for it."""


# -- volume driver -------------------------------------------------------------------------------------------
class LocalVolumeDriver:
    """Creates and mounts volumes for containers."""

    def __init__(self, directory: Path, *, containers_dir: Path) -> None:
        """`containers_dir` has a subdirectory for each existing container."""
        self._directory = directory
        self._containers_dir = containers_dir
        self._locks: dict[str, Lock] = {}
        """One lock per volume name, so that an unresponsive server blocks only users of that volume."""

    def prepare(self, requested: Sequence[VolumeMountSpec], *, container_dir: Path) -> Mapping[str, Path]:
        """Ensure that the volumes exist, and return their host paths keyed by mount target.

        Blocks while a file server is unresponsive. Raises EngineError.
        """
        return {
            volume.target: self._prepare_volume(volume, container_dir, str(number))
            for number, volume in enumerate(requested)
        }

    def unmount_unused(self) -> None:
        """Unmount volumes that are no longer used. Call this after removing a container's directory."""
        subpaths.release_unused_subpaths(self._directory, self._containers_dir)
        # Only volumes with options are ever mounted.
        for options_file in self._directory.glob(f"*/{OPTIONS_FILE}"):
            name, data_dir = options_file.parent.name, options_file.with_name(DATA_DIR)
            lock = self._get_lock(name)
            if not lock.acquire(blocking=False):  # the volume is about to be used
                continue
            try:
                is_used = any(self._containers_dir.glob(f"*/{_MOUNT_REFS_DIR}/{name}"))
                if not is_used and is_mounted(data_dir):
                    # Unmount lazily, because an unresponsive server would block.
                    subprocess.run(("umount", "-l", str(data_dir)), capture_output=True, check=False)
            finally:
                lock.release()

    def _get_lock(self, name: str) -> Lock:
        return self._locks.setdefault(name, Lock())

    def _prepare_volume(self, requested: VolumeMountSpec, container_dir: Path, number: str) -> Path:
        """Create or mount one volume and return its host path."""
        if requested.driver != "local":
            raise EngineError(
                f"cannot mount volume {requested.name or requested.target}: driver {requested.driver!r} "
                "requires a node with Docker. Use the local driver",
                code="requires_docker",
                feature="volume driver",
            )
        if requested.name:
            validate_volume_name(requested.name)
            with self._get_lock(requested.name):
                directory = self._prepare_named_volume(requested, container_dir)
            if requested.subpath:
                subpath = subpaths.Subpath(
                    str(self._directory / requested.name), str(directory), requested.subpath
                )
                return subpaths.add_subpath(container_dir, number, subpath)
        elif requested.driver_options or requested.subpath:
            feature = "driver options" if requested.driver_options else "subpaths"
            raise EngineError(
                f"cannot mount volume at {requested.target}: anonymous volumes do not support {feature} on "
                "containerd. Specify a volume name"
            )
        else:
            directory = container_dir / ANONYMOUS_VOLUMES_DIR / number
            directory.mkdir(parents=True, exist_ok=True, mode=0o755)
        return directory

    def _prepare_named_volume(self, requested: VolumeMountSpec, container_dir: Path) -> Path:
        """Create or mount a named volume and return its host path."""
        volume_dir = self._directory / requested.name
        data_dir = volume_dir / DATA_DIR
        is_new = not data_dir.exists()
        if is_new:
            create_volume_dir(volume_dir, parse_volume_options(requested.driver_options), requested.labels)
        mount = _read_mount_options(volume_dir / OPTIONS_FILE)
        if mount is None:
            return data_dir
        try:
            return self._prepare_mount(mount, volume_dir, container_dir / _MOUNT_REFS_DIR / requested.name)
        except EngineError:
            if is_new:  # let a retry use corrected options
                data_dir.rmdir()
            raise

    def _prepare_mount(self, mount: VolumeMount, volume_dir: Path, ref_file: Path) -> Path:
        """Return the host path of a volume with driver options, mounting it if needed."""
        if not mount.is_plain_bind:
            _mount(mount, volume_dir / DATA_DIR, ref_file)
            return volume_dir / DATA_DIR
        # The container's bind mount would fail later with a less helpful error.
        if not os.path.isdir(mount.device):
            raise EngineError(
                f"failed to mount local volume {volume_dir.name}: {mount.device}: no such file or directory"
            )
        return Path(mount.device)


def create_volume_dir(volume_dir: Path, mount: VolumeMount | None, labels: Mapping[str, str]) -> None:
    """Create a named volume's directory.

    The data directory is created last, after the options are synced, so that a crash cannot turn a network
    volume into a plain local one.
    """
    volume_dir.mkdir(parents=True, exist_ok=True, mode=0o755)
    for name, value in ((OPTIONS_FILE, mount), (LABELS_FILE, labels or None)):
        # An interrupted attempt may have written other options.
        (volume_dir / name).unlink(missing_ok=True)
        if value is not None:
            with (volume_dir / name).open("wb") as file:
                file.write(msgspec.json.encode(value))
                file.flush()
                os.fsync(file.fileno())
    (volume_dir / DATA_DIR).mkdir(mode=0o755)


def _mount(mount: VolumeMount, data_dir: Path, ref_file: Path) -> None:
    """Mount a volume's filesystem unless it is already mounted.

    The reference file is created first, to prevent a concurrent unmount.
    """
    ref_file.parent.mkdir(parents=True, exist_ok=True, mode=0o711)
    ref_file.touch()
    if is_mounted(data_dir):
        return
    process = subprocess.run(
        (*mount.build_mount_command(), str(data_dir)), capture_output=True, text=True, check=False
    )
    if process.returncode:
        reason = process.stderr.strip().partition("\n")[0]
        raise EngineError(f"failed to mount local volume {ref_file.name}: {reason}")


def is_mounted(data_dir: Path) -> bool:
    """Return True if the path is a mount point.

    Does not stat the path, which would hang if its server is unresponsive.
    """
    path = os.path.join(os.path.realpath(data_dir.parent), data_dir.name)
    return find_containing_mount(path, read_process_mounts()).mount_point == path


def validate_volume_name(name: str) -> None:
    """Raise EngineError if the name is not a valid volume name."""
    if not _NAME_PATTERN.fullmatch(name):
        raise EngineError(
            f'"{name}" includes invalid characters for a local volume name, only '
            '"[a-zA-Z0-9][a-zA-Z0-9_.-]" are allowed'
        )


def _read_mount_options(options_file: Path) -> VolumeMount | None:
    """Read a volume's stored mount options, which take precedence over those of later services."""
    try:
        return msgspec.json.decode(options_file.read_bytes(), type=VolumeMount)
    except FileNotFoundError:
        return None


def find_volumes_to_populate(
    requested: Sequence[VolumeMountSpec], directories: Mapping[str, Path]
) -> Sequence[VolumeMountSpec]:
    """Return the empty volumes that should be populated from the image."""
    return [
        volume
        for volume in requested
        if volume.copy_from_image and not any(directories[volume.target].iterdir())
    ]


# -- volume store --------------------------------------------------------------------------------------------
class NamedVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A named volume, as reported by the API."""

    name: str
    path: str
    labels: Mapping[str, str] = {}
    options: Mapping[str, str] = {}
    created_at: int = 0
    """Unix time in nanoseconds."""


class NamedVolumeStore:
    """Named volume operations for the API. Synchronous, because the metadata is only a few small files."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def list_all(self) -> Sequence[NamedVolume]:
        names = sorted(os.listdir(self._directory)) if self._directory.exists() else []
        return [volume for name in names if (volume := self.find(name)) is not None]

    def find(self, name: str) -> NamedVolume | None:
        """Return a volume, or None if it does not exist."""
        directory = self._directory / name
        try:
            validate_volume_name(name)
            entries = os.listdir(directory)
            # A stat of a mount point would hang if its server is unresponsive.
            marker = OPTIONS_FILE if OPTIONS_FILE in entries else DATA_DIR
            created_at = (directory / marker).stat().st_ctime_ns
        except OSError, EngineError:
            return None
        if DATA_DIR not in entries:
            return None
        return NamedVolume(
            name=name,
            path=str(directory / DATA_DIR),
            labels=_read_json(directory / LABELS_FILE, dict[str, str]) or {},
            options=_to_driver_options(_read_json(directory / OPTIONS_FILE, VolumeMount)),
            created_at=created_at,
        )

    def create(self, name: str, options: Mapping[str, str], labels: Mapping[str, str]) -> NamedVolume:
        """Create a volume unless it already exists. Raises EngineError."""
        validate_volume_name(name)
        existing = self.find(name)
        # As in Docker, an existing volume keeps its options.
        if existing is not None:
            return existing
        directory = self._directory / name
        mount = parse_volume_options(options)
        create_volume_dir(directory, mount, labels)
        return NamedVolume(
            name=name,
            path=str(directory / DATA_DIR),
            labels=labels,
            options=options,
            created_at=(directory / (OPTIONS_FILE if mount else DATA_DIR)).stat().st_ctime_ns,
        )

    def adopt(self, directory: Path, name: str, labels: Mapping[str, str]) -> None:
        """Convert an anonymous volume to a named one, even while it is in use. Raises EngineError.

        The bind mount follows the renamed directory, and a symlink keeps the path in the container's spec
        valid. Safe to retry after a crash.
        """
        try:
            data_dir = self.create(name, {}, labels).path
            if directory.is_symlink():
                return
            if directory.exists():
                directory.rename(data_dir)
            directory.symlink_to(data_dir)
        except OSError as error:
            raise EngineError(f"cannot move {directory} to volume {name}: {error.strerror}") from error

    def remove(self, volume: NamedVolume) -> None:
        """Remove a volume and its local data. A mounted filesystem is unmounted, and its data is preserved.

        The caller must check that no container uses the volume.
        """
        data_dir = Path(volume.path)
        subpaths.release_volume_subpaths(data_dir.parent)
        if is_mounted(data_dir):
            # No lazy unmount: if it were still mounted, the next step would delete the server's data.
            process = subprocess.run(("umount", str(data_dir)), capture_output=True, text=True, check=False)
            if process.returncode:
                raise EngineError(f"remove {volume.name}: {process.stderr.strip()}")
        shutil.rmtree(data_dir.parent)

    def measure_size(self, volume: NamedVolume) -> int:
        return measure_directory_size(volume.path)


def _read_json[T](file: Path, value_type: type[T]) -> T | None:
    """Decode a JSON file, or return None if it does not exist."""
    try:
        return msgspec.json.decode(file.read_bytes(), type=value_type)
    except FileNotFoundError:
        return None


def _to_driver_options(mount: VolumeMount | None) -> Mapping[str, str]:
    """Convert a mount back to `local` driver options."""
    if mount is None:
        return {}
    options = {"type": mount.type, "device": mount.device}
    if mount.options:
        options["o"] = ",".join(mount.options)
    return options
