"""Stock Debian VM that mimics a user's host, with a separate kernel, systemd, AppArmor and Docker.

`ensure_base_image` builds one disk image per release and caches it in .machines/. `StockDebian` runs a copy.
Commands run over SSH. Without KVM the CPU is emulated,
which is about nine times slower.
"""

import fcntl
import os
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from ipaddress import ip_interface
from pathlib import Path

from testkit.cluster_rig import REPOSITORY
from testkit.commands import CommandFailed, output, run
from testkit.netlab import Lab
from testkit.ports import free_port
from testkit.privileges import privilege_skip_reason
from testkit.python_archive import write_python_downloads
from testkit.waits import wait_until

SUITES = ("bookworm", "trixie")
_CACHE_DIR = REPOSITORY / ".machines"
_TOOLS = {
    "mmdebstrap": "mmdebstrap",
    "qemu-system-x86_64": "qemu-system-x86",
    "mke2fs": "e2fsprogs",
    "ssh": "openssh-client",
}
"""Required executables and the Debian packages that provide them."""
_PACKAGES = (
    "linux-image-cloud-amd64 systemd-sysv systemd-resolved systemd-timesyncd udev dbus libpam-systemd "
    "openssh-server ca-certificates "
    "apparmor netbase procps less ufw "
    "docker.io nftables libnftables1 iproute2 conntrack python3-venv curl"  # same as packaging/packages.sh
)
_EMULATED_CPU = ("-cpu", "qemu64,+rdrand", "-smp", "1")
"""Newer instructions are slow to emulate, and a second CPU mostly waits for locks on a busy host."""
_KERNEL_OPTIONS = "root=/dev/vda rw console=ttyS0 net.ifnames=0 mitigations=off norandmaps clearcpuid=cx16"
"""QEMU 7.2 corrupts the flags when it emulates cmpxchg16b (cx16), which occasionally crashes the kernel.

The CPU must keep the instruction, because HAProxy requires it. Without address randomization, QEMU can reuse the
code that it translated for an earlier process.
"""
_HOST_ADDRESS = "127.0.0.1"
_BOOT_TIMEOUT = 900.0
_KVM_OUTPUT_TIMEOUT = 20.0
"""Seconds to wait for the first kernel message. Under some nested virtualization, KVM never produces it."""


def vm_skip_reason() -> str:
    """Return the reason why VMs cannot run on this host, or an empty string if they can."""
    if reason := privilege_skip_reason():
        return reason
    missing = [package for executable, package in _TOOLS.items() if shutil.which(executable) is None]
    return (
        f"needs more programs: apt-get install --no-install-recommends {' '.join(missing)}" if missing else ""
    )


def ensure_base_image(suite: str) -> Path:
    """Return the directory that holds the release's disk image, kernel and SSH key.

    Builds the image from the host's apt sources if it is not cached.
    """
    _CACHE_DIR.mkdir(parents=True, exist_ok=True)
    with (_CACHE_DIR / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # stages run side by side
        directory = _CACHE_DIR / suite
        return directory if directory.exists() else _build_base_image(suite, directory)


def _build_base_image(suite: str, directory: Path) -> Path:
    staging_dir = _CACHE_DIR / f"{suite}.new"
    shutil.rmtree(staging_dir, ignore_errors=True)
    staging_dir.mkdir(parents=True)
    apt_config, root = staging_dir / "apt.conf", staging_dir / "root"
    apt_config.write_text(run(("apt-config", "dump", "Acquire")))
    packages = _PACKAGES.split() + (["docker-cli"] if suite != "bookworm" else [])
    run(
        (
            "mmdebstrap",
            "--variant=apt",
            f"--aptopt={apt_config}",
            f"--include={','.join(packages)}",
            suite,
            str(root),
        ),
        timeout=3600,
    )
    run(("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(staging_dir / "key")))
    _configure_rootfs(root, (staging_dir / "key.pub").read_text())
    for name in ("vmlinuz", "initrd.img"):
        shutil.copy(root / name, staging_dir / name)
    run(("truncate", "--size=12G", str(staging_dir / "disk")))
    run(("mke2fs", "-q", "-t", "ext4", "-d", str(root), str(staging_dir / "disk")), timeout=600)
    shutil.rmtree(root)
    return staging_dir.rename(directory)


def _configure_rootfs(root: Path, public_key: str) -> None:
    """Apply the settings that the Debian installer would, and copy the host's CA bundle and pip config."""
    (root / "root/.ssh").mkdir(mode=0o700, exist_ok=True)
    (root / "root/.ssh/authorized_keys").write_text(public_key)
    (root / "etc/fstab").write_text("/dev/vda / ext4 errors=remount-ro 0 1\n")
    (root / "etc/hostname").write_text("stock\n")
    (root / "etc/systemd/network/20-wan.network").write_text("[Match]\nName=eth0\n[Network]\nDHCP=yes\n")
    run(("systemctl", f"--root={root}", "enable", "systemd-networkd", "systemd-resolved"))
    # QEMU provides the time. With an empty list, Debian 12 still looks up the public servers.
    (root / "etc/systemd/timesyncd.conf").write_text("[Time]\nFallbackNTP=127.0.0.1\n")
    (root / "var/log/journal").mkdir(exist_ok=True)
    for file in ("etc/ssl/certs/ca-certificates.crt", "etc/pip.conf"):
        if (Path("/") / file).exists():
            shutil.copy(Path("/") / file, root / file)


class StockDebian:
    """A VM that runs on a copy of the release's base image.

    Call `boot` first. The guest ports in `ports` are forwarded to the host; see `address`.
    """

    def __init__(
        self, suite: str, directory: Path, *, ports: Sequence[int] = (), memory_mib: int = 2048
    ) -> None:
        self._memory_mib = memory_mib
        self.suite, self._base = suite, ensure_base_image(suite)
        self._directory = directory
        self._disk = directory / "disk"
        self._console = directory / "console"
        self._ports = {port: free_port(_HOST_ADDRESS) for port in (22, *ports)}
        self._process: subprocess.Popen[bytes] | None = None
        self._tap: int | None = None
        self._mac = ""
        self.key = self._base / "key"
        """Private SSH key of the user root."""
        self.accelerator = os.environ.get("ACCEL", "")
        """QEMU accelerator: kvm, or tcg for emulation. Detected on first boot unless already set."""
        run(("cp", "--sparse=always", "--reflink=auto", str(self._base / "disk"), str(self._disk)))
        with self.files() as root:
            (root / "etc/uv").mkdir()
            write_python_downloads(root / "etc/uv", seen_as=Path("/etc/uv"))

    def address(self, port: int) -> tuple[str, int]:
        """Return the host address that forwards to a guest port."""
        return _HOST_ADDRESS, self._ports[port]

    @contextmanager
    def files(self) -> Iterator[Path]:
        """Mount the root filesystem and yield its path. The VM must be powered off."""
        root = self._directory / "root"
        root.mkdir(exist_ok=True)
        run(("mount", "-o", "loop", str(self._disk), str(root)))
        try:
            yield root
        finally:
            run(("umount", "--recursive", str(root)))

    def prepare(self, script: str) -> None:
        """Run a shell script in a chroot, at this machine's speed. The VM must be powered off."""
        with self.files() as root:
            # /etc/resolv.conf links to this file, which the boot hides.
            resolv_conf = root / "run/systemd/resolve/stub-resolv.conf"
            resolv_conf.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy("/etc/resolv.conf", resolv_conf)
            policy = root / "usr/sbin/policy-rc.d"  # keeps packages from starting and stopping services
            policy.write_text("#!/bin/sh\nexit 101\n")
            policy.chmod(0o755)
            environment = {"PATH": "/usr/sbin:/usr/bin", "HOME": "/root", "DEBIAN_FRONTEND": "noninteractive"}
            chroot = ("unshare", "--pid", "--kill-child", f"--root={root}", "--mount-proc")
            run((*chroot, "sh", "-ec", script), stdin=b"", timeout=3600, env=environment)
            policy.unlink()

    def connect(self, lab: Lab, hostname: str, address: str) -> None:
        """Add a second interface, on the lab's switch, before the boot. `address` is in CIDR notation."""
        self._tap = lab.open_tap(hostname)
        self._mac = "52:54:" + ":".join(f"{byte:02x}" for byte in ip_interface(address).packed)
        with self.files() as root:
            (root / "etc/hostname").write_text(f"{hostname}\n")
            network = f"[Match]\nName=eth1\n[Network]\nAddress={address}\n"
            (root / "etc/systemd/network/30-lan.network").write_text(network)

    def boot(self) -> None:
        """Start the VM and wait for systemd to finish booting.

        Raises CommandFailed if a unit failed.
        """
        self.power_on()
        self.wait_for_boot()

    def power_on(self) -> None:
        """Start the VM and wait until it accepts commands."""
        for accelerator in [self.accelerator] if self.accelerator else ["kvm", "tcg"]:
            self.accelerator = accelerator
            self._process = self._start()
            if self._wait_for_kernel_output():
                break
            self.kill()
        else:
            raise TimeoutError(
                f"the kernel did not start: {self._console.read_text(errors='replace')[-500:]}"
            )
        wait_until(
            lambda: self.run("echo here"), what="the machine takes commands", seconds=_BOOT_TIMEOUT, every=1
        )
        # Multiplex all commands over one SSH connection: a handshake takes two seconds under emulation.
        subprocess.Popen(
            (*self._ssh_command(), "-M", "-N"),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )

    def wait_for_boot(self) -> None:
        self.run(
            "systemctl is-system-running --wait || { systemctl --failed; exit 1; }", timeout=_BOOT_TIMEOUT
        )

    def _start(self) -> subprocess.Popen[bytes]:
        self._console.unlink(missing_ok=True)
        port_forwards = ",".join(
            f"hostfwd=tcp:{_HOST_ADDRESS}:{host_port}-:{guest_port}"
            for guest_port, host_port in self._ports.items()
        )
        command = (
            *("qemu-system-x86_64", "-accel", self.accelerator),
            *(_EMULATED_CPU if self.accelerator == "tcg" else ("-cpu", "max", "-smp", "2")),
            *("-m", str(self._memory_mib), "-display", "none", "-serial", f"file:{self._console}"),
            *("-kernel", str(self._base / "vmlinuz"), "-initrd", str(self._base / "initrd.img")),
            *("-append", _KERNEL_OPTIONS),
            *("-drive", f"file={self._disk},format=raw,if=virtio,cache=unsafe"),
            *("-netdev", f"user,id=wan,{port_forwards}", "-device", "virtio-net-pci,netdev=wan"),
        )
        taps = () if self._tap is None else (self._tap,)
        lan = (
            "-netdev",
            f"tap,id=lan,fd={self._tap}",
            "-device",
            f"virtio-net-pci,netdev=lan,mac={self._mac}",
        )
        return subprocess.Popen(
            (*command, *(lan if taps else ())),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=taps,
        )

    def _wait_for_kernel_output(self) -> bool:
        deadline = time.monotonic() + (_KVM_OUTPUT_TIMEOUT if self.accelerator == "kvm" else _BOOT_TIMEOUT)
        while self._process is not None and self._process.poll() is None and time.monotonic() < deadline:
            if self._console.exists() and "Linux version" in self._console.read_text(errors="replace"):
                return True
            time.sleep(0.2)
        return False

    def run(self, script: str, *, timeout: float = 600) -> str:
        """Run a shell script as root in the VM and return its output. Raises CommandFailed."""
        command = (*self._ssh_command(), "sh", "-s")
        return output(
            subprocess.run(command, input=script.encode(), capture_output=True, timeout=timeout, check=False)
        )

    def _ssh_command(self) -> Sequence[str]:
        options = (
            "StrictHostKeyChecking=no",
            "UserKnownHostsFile=/dev/null",
            "LogLevel=ERROR",
            "ConnectTimeout=60",
        )
        option_args = [
            arg for option in (*options, f"ControlPath={self._directory}/ssh") for arg in ("-o", option)
        ]
        address, port = self.address(22)
        return ("ssh", "-i", str(self.key), "-p", str(port), *option_args, f"root@{address}")

    def power_off(self, *, within: float = 600) -> float:
        """Shut down the VM cleanly and return the elapsed seconds."""
        assert self._process is not None
        start = time.monotonic()
        self.run("systemctl --no-block poweroff")
        self._process.wait(within)
        return time.monotonic() - start

    def console(self) -> str:
        """Return the serial console output since the last boot."""
        return self._console.read_text(errors="replace")

    def read_journal(self) -> str:
        """Return the latest messages of Shoal and Docker, or of the console if the VM does not respond."""
        units = "--unit shoald --unit shoal-upgrade --unit docker"
        try:
            noise = "-e module=grpc -e ']:     '"  # thread stacks are indented
            return self.run(f"journalctl --no-pager {units} | grep -v {noise} | tail -n 200", timeout=60)
        except CommandFailed, subprocess.SubprocessError:
            return self.console()[-3000:] if self._console.exists() else ""

    def kill(self) -> None:
        """Kill the VM, simulating a power failure."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
