"""Checks on any engine that a service's own file replaces one that Shoal or the engine provides."""

from functools import partial
from pathlib import Path

from testkit.cluster_rig import Daemon
from testkit.waits import wait_until

_SOURCES = {
    "mount": ("--mount", "type=bind,source={file},target={target},readonly"),
    "config": ("--config", "source=own,target={target}"),
    "secret": ("--secret", "source=own,target={target}"),
}


def check_own_files(manager: Daemon, image: str, directory: Path, *, nodes: int) -> None:
    """Run a task on each node for each kind of source, and read the files in it."""
    (file := directory / "own").write_text("# the user's own\n")
    manager.docker("network", "create", "--driver", "overlay", "own")
    for kind in ("config", "secret"):
        manager.docker(kind, "create", "own", str(file))
    targets = ("/etc/resolv.conf", "/etc/hosts", "/etc/hostname")
    for number, (kind, flags) in enumerate(_SOURCES.items()):
        manager.docker(
            *("service", "create", "--detach", "--no-resolve-image", "--name", f"own-{kind}"),
            *("--mode", "global", "--stop-grace-period", "0s"),
            *("--network", "own", "--publish", f"{18530 + number}:80"),
            *(flag.format(file=file, target=target) for target in targets for flag in flags),
            *(image, "sh", "-c", f"cat {' '.join(targets)}; exec sleep 1d"),
        )

    def has_read(service: str) -> bool:
        lines = manager.docker("service", "logs", "--raw", service).splitlines()
        return lines == file.read_text().splitlines() * len(targets) * nodes

    for kind in _SOURCES:
        manager.wait_running(f"own-{kind}", nodes)
        wait_until(partial(has_read, f"own-{kind}"), what=f"each task has read its {kind}")
    manager.docker("service", "rm", *(f"own-{kind}" for kind in _SOURCES))
