"""Cleanup of the overlay networks that the old swarm leaves in the kernel.

Each overlay is a dockerd network namespace with a bridge and a VXLAN device. Its VNI stays in use until the
namespace is removed, and Shoal's routing mesh needs the VNI of `ingress`.
"""

import os
import subprocess
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from node_agent.host.dockerd import Dockerd
from node_agent.host_tools.adoption.dockerd_restart import DEFAULT_EXEC_ROOT, read_path_setting


def remove_overlays(dockerd: Dockerd, networks: Iterable[str]) -> None:
    """Remove the overlays with the given network IDs, including their container interfaces."""
    for namespace in find_overlay_namespaces(
        read_path_setting(dockerd, "exec-root", DEFAULT_EXEC_ROOT) / "netns", networks
    ):
        # The mount is the last reference to the namespace, and thus to its bridge and VXLAN device.
        subprocess.run(("umount", "-l", str(namespace)), capture_output=True, check=False)
        with suppress(OSError):
            os.unlink(namespace)


def find_overlay_namespaces(directory: Path, networks: Iterable[str]) -> Sequence[Path]:
    """Return the namespace files of the given networks.

    dockerd names them NUMBER-ID, and increments NUMBER each time it recreates the network.
    """
    return sorted(namespace for network in networks for namespace in directory.glob(f"[0-9]*-{network[:10]}"))
