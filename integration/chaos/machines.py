"""Lab hosts that behave like machines: each has its own disk and mount namespace, and can lose power.

A disk is a tmpfs, so that it can be filled without affecting this machine. It holds the daemon's data root
and the directory that is bound to the same path on every host, for sticky paths. Powering off kills the
host's processes, discards its namespaces and empties the runtime directory. Only the disk remains.
"""

import os
import re
import shutil
import signal
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from testkit import leftovers
from testkit.cluster_rig import SHOALD, Cluster, Daemon
from testkit.commands import run
from testkit.netlab import Host, Lab
from testkit.waits import wait_until

DISK_SIZE = 2 << 30
_BOOT_SCRIPT = 'mount --bind "$1/data" "$2" && mount --bind "$1/srv" "$3" && exec sleep infinity'


class _IsolatedHost(Host):
    """A host whose commands also run in the mount namespace of its init process."""

    def __init__(self, host: Host, init_pid: int) -> None:
        super().__init__(host.name, host.address)
        self._init_pid = init_pid

    def command(self, *command: str) -> tuple[str, ...]:
        return ("nsenter", f"--target={self._init_pid}", "--mount", "--net", "--wd=/", *command)


class Machine:
    def __init__(self, lab: Lab, daemon: Daemon, disk: Path, host_path: Path) -> None:
        daemon.forks = False  # a forked daemon would not enter the machine's mount namespace
        self.daemon = daemon
        self.name = daemon.name
        self.disk = disk
        self.init_pid = 0
        """The process that holds the mount namespace, or 0 while the machine is off."""
        self.has_engine_crashed = False
        """Whether dockerd was killed since the machine booted."""
        self.abandoned: set[str] = set()
        """The shims and network namespaces that existed whenever dockerd was killed."""
        self._lab, self._host_path = lab, host_path
        for directory in (disk, host_path, daemon.folder / "data"):
            directory.mkdir(parents=True, exist_ok=True)
        run(("mount", "-t", "tmpfs", "-o", f"size={DISK_SIZE},mode=755", "shoal-chaos", str(disk)))
        (disk / "data").mkdir()
        (disk / "srv").mkdir()

    @property
    def is_on(self) -> bool:
        return bool(self.init_pid)

    def power_on(self) -> None:
        """Create the namespaces. The daemon is started separately."""
        runtime = self.daemon.folder / "run"
        assert not runtime.exists(), f"{runtime} survived the power loss, so the daemon can't detect a reboot"
        address = self.daemon.address
        host = self._lab.hosts.get(self.name) or self._lab.host(self.name, f"{address}/24")
        # A real network card keeps its address, so the neighbors' ARP entries stay valid.
        host.run("ip", "link", "set", "eth0", "address", f"02:00:00:00:00:{int(address.split('.')[3]):02x}")
        paths = (self.disk, self.daemon.folder / "data", self._host_path)
        unshare = ("unshare", "--mount", "--propagation", "slave", "sh", "-c", _BOOT_SCRIPT, "sh")
        init = host.start(*unshare, *map(str, paths), log=self.daemon.log)
        wait_until(lambda: read_command_name(init.pid) == "sleep", what=f"{self.name} has its mounts")
        self.init_pid, self.has_engine_crashed = init.pid, False
        self.daemon.host = _IsolatedHost(host, init.pid)

    def power_off(self) -> None:
        runtime = self.daemon.folder / "run"
        while processes := self.list_processes() - {self.init_pid}:
            # Stop everything first, so that no process can react to the death of another.
            leftovers.terminate_all(processes, 0, by=(signal.SIGSTOP,))
            leftovers.terminate_all(processes, by=(signal.SIGKILL,))
        if self.daemon.process is not None:
            self.daemon.process.wait()
        leftovers.delete_runc_containers(runtime)
        self.daemon.host.run("ip", "link", "del", "eth0")  # deleting the namespace frees the port too late
        self._lab.remove(self.name)
        self.init_pid = 0
        shutil.rmtree(runtime, ignore_errors=True)

    def list_processes(self) -> set[int]:
        """Return the live processes of this machine, including those in containers."""
        namespace, found = os.readlink(f"/proc/{self.init_pid}/ns/mnt"), set()
        named = leftovers.find_processes(self.daemon.folder)
        for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
            with suppress(OSError):  # a zombie has no namespace
                if os.readlink(f"/proc/{pid}/ns/mnt") == namespace or pid in named:
                    found.add(pid)
        return found

    def list_mounts(self) -> set[str]:
        """Return the mount points under the daemon's directories."""
        lines = Path(f"/proc/{self.init_pid}/mountinfo").read_text().splitlines()
        return {point for line in lines if (point := line.split()[4]).startswith(f"{self.daemon.folder}/")}

    def list_shims(self) -> set[str]:
        """Return the container ID of each containerd shim."""
        found = set()
        for pid in self.list_processes():
            if read_command_name(pid) == "containerd-shim":
                with suppress(OSError):
                    found.update(re.findall(r"\0-id\0(\w+)", Path(f"/proc/{pid}/cmdline").read_text()))
        return found

    def list_sandboxes(self) -> set[str]:
        """Return the mount points of the containers' network namespaces."""
        return {mount for mount in self.list_mounts() if re.search(r"/exec/netns/(?!default)", mount)}

    def kill_engine(self, pid: int) -> None:
        leftovers.terminate_all({pid}, by=(signal.SIGKILL,))
        self.has_engine_crashed = True
        self.abandoned |= self.list_shims() | self.list_sandboxes()

    def describe(self) -> str:
        """Return the machine's processes, mounts, interfaces and nftables rules."""
        pids = ",".join(map(str, self.list_processes()))
        processes = run(("ps", "-ww", "-o", "pid,ppid,stat,lstart,args", "-p", pids))
        network = self.daemon.host.run("sh", "-c", "ip address; ip route; nft list ruleset")
        return "\n".join((processes, *sorted(self.list_mounts()), network))

    def fill_disk(self) -> None:
        """Leave no free space, by shrinking the file system to little more than it holds."""
        self._resize_disk(shutil.disk_usage(self.disk).used + (32 << 20))
        with suppress(OSError), (self.disk / "ballast").open("ab", buffering=0) as ballast:
            while True:
                ballast.write(bytes(1 << 20))

    def free_disk(self) -> None:
        (self.disk / "ballast").unlink(missing_ok=True)
        self._resize_disk(DISK_SIZE)

    def _resize_disk(self, size: int) -> None:
        run(("mount", "-o", f"remount,size={size}", str(self.disk)))


def read_command_name(pid: int) -> str:
    """Return the name of a process, or an empty string if it has exited."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/comm").read_text().strip()
    return ""


class MachineCluster(Cluster):
    """A cluster whose daemons each run on a `Machine`."""

    def __init__(
        self, directory: Path, *, program: Sequence[str] = SHOALD, without_live_restore: str = ""
    ) -> None:
        """`without_live_restore` names the node whose containers end when its Docker restarts."""
        super().__init__("chaos", directory, network="10.93.0", program=program)
        self._without_live_restore = without_live_restore
        self.machines: dict[str, Machine] = {}
        self.host_path = directory / "srv"
        """A directory that has different contents on each machine."""

    def add(self, name: str, *, prefix: int = 24) -> Daemon:
        daemon = super().add(name, prefix=prefix)
        if not Path("/run/systemd/system").exists():
            # All engines would otherwise put their containers under /docker, which gets the CPU share
            # of one process. On a busy machine, that starves readiness probes for minutes.
            daemon.flags = ("--engine-option", "cgroup-parent=/")
        if name == self._without_live_restore:
            daemon.flags = (*daemon.flags, "--engine-option", "live-restore=false")
        machine = self.machines[name] = Machine(
            self.lab, daemon, self.folder / "disks" / name, self.host_path
        )
        machine.power_on()
        return daemon

    def destroy(self) -> None:
        for machine in self.machines.values():
            if machine.is_on:
                machine.power_off()
            run(("umount", "-l", str(machine.disk)))
        super().destroy()
