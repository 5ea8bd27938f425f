"""Cleanup of orphaned containers, which exist in runc's state but not in containerd.

A dead shim or an interrupted creation can leave such a container running untracked.
"""

import asyncio
import os
from collections.abc import Collection, Sequence
from pathlib import Path

from shoal_common.kernel.mountinfo import parse_mountinfo
from shoal_common.kernel.syscalls import memfd_create
from worker.interfaces import EngineError

_MOUNTINFO = Path("/proc/self/mountinfo")


class CommandNotFound(EngineError):
    """A required executable is not installed."""

    code = "program_not_installed"


class OrphanReaper:
    """Finds and removes orphaned containers."""

    def __init__(
        self, state_dir: Path, namespace: str, *, runtime_binaries: Sequence[str] = ("runc",)
    ) -> None:
        """`state_dir` is the runc root directory.

        Only Shoal uses it, so any container there that containerd does not list is an orphan.
        `runtime_binaries` lists runc and any other runtime that may have created containers.
        """
        self.state_dir = state_dir
        self._namespace = namespace
        self._root = state_dir / namespace
        self._runtime_binaries = runtime_binaries

    def list_runc_containers(self) -> Collection[str]:
        """Return the container IDs in runc's state directory."""
        try:
            return frozenset(os.listdir(self._root))
        except FileNotFoundError:
            return frozenset()

    async def reap(self, container_id: str) -> None:
        """Remove a container's processes, cgroups and mounts. Idempotent. Raises EngineError."""
        delete_errors, not_found_errors = list[EngineError](), list[EngineError]()
        # The creating runtime is unknown, and each one rejects the others' containers, so try them all.
        for binary in self._runtime_binaries:
            if not (self._root / container_id).exists():
                break
            try:
                await run_host_command(binary, "--root", str(self._root), "delete", "--force", container_id)
            except CommandNotFound as not_found_error:  # another runtime must have created it
                not_found_errors.append(not_found_error)
            except EngineError as error:
                delete_errors.append(error)
        if (failures := [*delete_errors, *not_found_errors]) and (self._root / container_id).exists():
            raise failures[0]
        for mount in self.list_rootfs_mounts(container_id):
            try:
                # Unmount lazily, because a process may still have files open.
                await run_host_command("umount", "--lazy", mount)
            except EngineError:
                if mount in self.list_rootfs_mounts(
                    container_id
                ):  # containerd may have unmounted it concurrently
                    raise

    def list_rootfs_mounts(self, container_id: str) -> list[str]:
        """Return the container's rootfs mount points, innermost first."""
        return find_rootfs_mounts(_MOUNTINFO.read_text(), self._namespace, container_id)


def find_rootfs_mounts(mountinfo: str, namespace: str, container_id: str) -> list[str]:
    """Extract a container's rootfs mount points from mountinfo, innermost first."""
    suffix = f"/{namespace}/{container_id}/rootfs"
    return [
        mount.mount_point
        for mount in reversed(parse_mountinfo(mountinfo))
        if mount.mount_point.endswith(suffix)
    ]


async def run_host_command(*command: str, input_text: str = "") -> str:
    """Run a command with the given stdin and return its combined output.

    Raises CommandNotFound, or EngineError with the output if the command fails.
    """
    # A pipe would fail with EPIPE if the command did not read all of its input.
    stdin = memfd_create("told")
    try:
        os.pwrite(stdin, input_text.encode(), 0)
        process = await asyncio.create_subprocess_exec(
            *command, stdin=stdin, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
        )
        output, _ = await process.communicate()
    except FileNotFoundError as not_found_error:
        raise CommandNotFound(f"{command[0]} is not installed on this node") from not_found_error
    except OSError as error:
        raise EngineError(f"cannot run {command[0]}: {error.strerror}") from error
    finally:
        os.close(stdin)
    output_text = output.decode(errors="replace")
    if process.returncode:
        raise EngineError(f"{' '.join(command)}: {output_text.strip() or f'exit code {process.returncode}'}")
    return output_text
