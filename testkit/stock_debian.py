"""A stock Debian in a virtual machine, like a user's host: with its own kernel, systemd, AppArmor and Docker.

`base` creates a disk for each release once, and keeps it in .machines/. `StockDebian` works on a copy of it,
in which Shoal is installed before the first boot. Commands are sent by SSH. Without KVM the processor is
emulated, which is about nine times slower.
"""

import os
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from testkit.cluster_rig import REPOSITORY
from testkit.commands import output, run
from testkit.ports import free_port
from testkit.waits import wait_until

SUITES = ("bookworm", "trixie")
_KEPT = REPOSITORY / ".machines"
_TOOLS = {
    "mmdebstrap": "mmdebstrap",
    "qemu-system-x86_64": "qemu-system-x86",
    "mke2fs": "e2fsprogs",
    "ssh": "openssh-client",
}
"""The programs that are needed, with the Debian packages that have them."""
_PACKAGES = (
    "linux-image-cloud-amd64 systemd-sysv systemd-resolved systemd-timesyncd udev dbus libpam-systemd "
    "openssh-server ca-certificates "
    "apparmor netbase procps less ufw "
    "docker.io nftables libnftables1 iproute2 conntrack python3-venv curl"  # as packaging/packages.sh
)
_AT_HOST = "127.0.0.1"
_BOOTED_WITHIN = 900.0
_SPEAKS_WITHIN = 20.0
"""Seconds until the kernel's first line. With KVM inside some virtual machines, it never appears."""


def why_no_machine() -> str:
    """Return why a virtual machine cannot run here; empty if it can."""
    if os.geteuid() != 0:
        return "needs root, to fill the disk"
    missing = [package for program, package in _TOOLS.items() if shutil.which(program) is None]
    return (
        f"needs more programs: apt-get install --no-install-recommends {' '.join(missing)}" if missing else ""
    )


def base(suite: str) -> Path:
    """Return the folder with the release's disk, kernel and key.

    If it does not exist, create it with the sources that apt has on this host.
    """
    folder = _KEPT / suite
    if folder.exists():
        return folder
    making = _KEPT / f"{suite}.new"
    shutil.rmtree(making, ignore_errors=True)
    making.mkdir(parents=True)
    settings, root = making / "apt.conf", making / "root"
    settings.write_text(run(("apt-config", "dump", "Acquire")))
    packages = _PACKAGES.split() + (["docker-cli"] if suite != "bookworm" else [])
    run(
        (
            "mmdebstrap",
            "--variant=apt",
            f"--aptopt={settings}",
            f"--include={','.join(packages)}",
            suite,
            str(root),
        ),
        timeout=3600,
    )
    run(("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(making / "key")))
    _set_up(root, (making / "key.pub").read_text())
    for name in ("vmlinuz", "initrd.img"):
        shutil.copy(root / name, making / name)
    run(("truncate", "--size=12G", str(making / "disk")))
    run(("mke2fs", "-q", "-t", "ext4", "-d", str(root), str(making / "disk")), timeout=600)
    shutil.rmtree(root)
    return making.rename(folder)


def _set_up(root: Path, key: str) -> None:
    """Set what Debian's installer asks for, and copy the certificates and pip's settings of this machine."""
    (root / "root/.ssh").mkdir(mode=0o700, exist_ok=True)
    (root / "root/.ssh/authorized_keys").write_text(key)
    (root / "etc/fstab").write_text("/dev/vda / ext4 errors=remount-ro 0 1\n")
    (root / "etc/hostname").write_text("stock\n")
    (root / "etc/systemd/network/20-wan.network").write_text("[Match]\nName=eth0\n[Network]\nDHCP=yes\n")
    run(("systemctl", f"--root={root}", "enable", "systemd-networkd", "systemd-resolved"))
    (root / "var/log/journal").mkdir(exist_ok=True)
    for file in ("etc/ssl/certs/ca-certificates.crt", "etc/pip.conf"):
        if (Path("/") / file).exists():
            shutil.copy(Path("/") / file, root / file)


class StockDebian:
    """One virtual machine, on a copy of its release's disk.

    Call `boot` first. Its ports in `ports` can be reached from here: see `address`.
    """

    def __init__(self, suite: str, folder: Path, *, ports: Sequence[int] = ()) -> None:
        self.suite, self._base = suite, base(suite)
        self._folder = folder
        self._disk = folder / "disk"
        self._console = folder / "console"
        self._ports = {port: free_port(_AT_HOST) for port in (22, *ports)}
        self._process: subprocess.Popen[bytes] | None = None
        self.accelerator = os.environ.get("ACCEL", "")
        """What runs it: kvm, or tcg, which emulates a processor. It is chosen at the first boot, unless it
        was given.
        """
        run(("cp", "--sparse=always", "--reflink=auto", str(self._base / "disk"), str(self._disk)))

    def address(self, port: int) -> tuple[str, int]:
        """Return the address of one of the machine's ports on this host."""
        return _AT_HOST, self._ports[port]

    @contextmanager
    def files(self) -> Iterator[Path]:
        """Mount its root folder while it is off."""
        root = self._folder / "root"
        root.mkdir(exist_ok=True)
        run(("mount", "-o", "loop", str(self._disk), str(root)))
        try:
            yield root
        finally:
            run(("umount", "--recursive", str(root)))

    def boot(self) -> None:
        """Start the machine, and wait until systemd has started everything.

        Raises CommandFailed if a unit has failed.
        """
        for accelerator in [self.accelerator] if self.accelerator else ["kvm", "tcg"]:
            self.accelerator = accelerator
            self._process = self._start()
            if self._speaks():
                break
            self.kill()
        else:
            raise TimeoutError(f"its kernel says nothing: {self._console.read_text(errors='replace')[-500:]}")
        wait_until(
            lambda: self.run("echo here"), what="the machine takes commands", seconds=_BOOTED_WITHIN, every=1
        )
        # One connection for all commands: each new one would take an emulated processor two seconds.
        subprocess.Popen(
            (*self._ssh(), "-M", "-N"),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        self.run(
            "systemctl is-system-running --wait || { systemctl --failed; exit 1; }", timeout=_BOOTED_WITHIN
        )

    def _start(self) -> subprocess.Popen[bytes]:
        self._console.unlink(missing_ok=True)
        ways = ",".join(f"hostfwd=tcp:{_AT_HOST}:{here}-:{there}" for there, here in self._ports.items())
        command = (
            *(
                "qemu-system-x86_64",
                "-accel",
                "tcg,thread=multi" if self.accelerator == "tcg" else self.accelerator,
                "-cpu",
                "max",
            ),
            *("-smp", "2", "-m", "2048", "-display", "none", "-serial", f"file:{self._console}"),
            *("-kernel", str(self._base / "vmlinuz"), "-initrd", str(self._base / "initrd.img")),
            *("-append", "root=/dev/vda rw console=ttyS0 net.ifnames=0"),
            *("-drive", f"file={self._disk},format=raw,if=virtio,cache=unsafe"),
            *("-netdev", f"user,id=wan,{ways}", "-device", "virtio-net-pci,netdev=wan"),
        )
        return subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )

    def _speaks(self) -> bool:
        begun = time.monotonic()
        while (
            self._process is not None
            and self._process.poll() is None
            and time.monotonic() - begun < _SPEAKS_WITHIN
        ):
            if self._console.exists() and "Linux version" in self._console.read_text(errors="replace"):
                return True
            time.sleep(0.2)
        return False

    def run(self, script: str, *, timeout: float = 600) -> str:
        """Run a script there as root, and return its output. Raises CommandFailed."""
        command = (*self._ssh(), "sh", "-s")
        return output(
            subprocess.run(command, input=script.encode(), capture_output=True, timeout=timeout, check=False)
        )

    def _ssh(self) -> Sequence[str]:
        options = (
            "StrictHostKeyChecking=no",
            "UserKnownHostsFile=/dev/null",
            "LogLevel=ERROR",
            "ConnectTimeout=60",
        )
        chosen = [word for option in (*options, f"ControlPath={self._folder}/ssh") for word in ("-o", option)]
        address, port = self.address(22)
        return ("ssh", "-i", str(self._base / "key"), "-p", str(port), *chosen, f"root@{address}")

    def power_off(self, *, within: float = 600) -> float:
        """Type `poweroff`, and return the seconds until the machine is off."""
        assert self._process is not None
        begun = time.monotonic()
        self.run("systemctl --no-block poweroff")
        self._process.wait(within)
        return time.monotonic() - begun

    def processor_seconds(self) -> float:
        """Return the processor time that the machine has taken since its last boot."""
        assert self._process is not None
        fields = Path(f"/proc/{self._process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def console(self) -> str:
        """Return what the kernel and the init system have printed since the last boot."""
        return self._console.read_text(errors="replace")

    def kill(self) -> None:
        """Cut the power."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
