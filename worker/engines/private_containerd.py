"""The private containerd of a managed dockerd.

dockerd starts its own containerd only if the host has none. Otherwise it uses the host's, and shares the
images of the host's Docker. No flag prevents that, so on such a host Shoal starts the containerd itself. It
uses the directories that dockerd would, so the data stays in place when the host gains or loses a containerd.
"""

import json
import os
from pathlib import Path

HOST_CONTAINERD_SOCKET = Path("/run/containerd/containerd.sock")


def host_has_containerd() -> bool:
    """Return True if dockerd would use the host's containerd. Like dockerd, this doesn't try the socket."""
    return os.path.lexists(HOST_CONTAINERD_SOCKET)


class PrivateContainerd:
    """The files of the containerd for a dockerd with these `--data-root` and `--exec-root` directories."""

    def __init__(self, data_root: Path, exec_root: Path) -> None:
        self.root = data_root / "containerd" / "daemon"
        self.runtime = exec_root / "containerd"
        self.socket = self.runtime / "containerd.sock"
        self.config = data_root.with_name("containerd.toml")
        self.command = ("containerd", f"--config={self.config}")
        self.dockerd_flag = f"--containerd={self.socket}"

    def write_config(self) -> None:
        """Write the configuration, unless it is current. A restart then needs no free disk space."""
        root, state, address = (
            json.dumps(str(path), ensure_ascii=False)
            for path in (self.root, self.runtime / "daemon", self.socket)
        )
        content = (
            f"version = 2\nroot = {root}\nstate = {state}\n"
            'disabled_plugins = ["io.containerd.grpc.v1.cri"]\n'
            f"[grpc]\naddress = {address}\n"
        ).encode()
        if not self.config.exists() or self.config.read_bytes() != content:
            self.config.write_bytes(content)
