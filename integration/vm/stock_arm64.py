"""An emulated arm64 worker joins a native manager, and serves traffic. A part of `make test-vm`.

The kernel, Docker and HAProxy are arm64 builds, and Shoal is the Debian package for arm64. To keep the emulation
short, this machine unpacks and compiles everything, and a shell script takes the place of systemd.
"""

import os
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from integration.vm.stock_steps import claim, run_on_debian, step
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import run
from testkit.deb_package import build_deb
from testkit.debian_roots import ensure_arm64_root
from testkit.images import busybox_archive
from testkit.netlab import Lab
from testkit.waits import wait_until

ADDRESS, HOSTNAME, IMAGE = "10.99.0.50", "arm.example.org", "localhost/busybox"
TIMEOUT = 900
INIT = """\
#!/bin/sh -ex
export PATH=/usr/sbin:/usr/bin:/sbin:/bin:/opt/busybox HOME=/root GOGC=400
/bin/busybox mount -t proc none /proc
/bin/busybox --install -s /opt/busybox
mount -t sysfs none /sys; mount -t cgroup2 none /sys/fs/cgroup; mount -t tmpfs none /run
mountpoint -q /dev || mount -t devtmpfs none /dev
modprobe -a virtio_pci virtio_net
hostname arm
ip link set lo up; ip link set eth0 up; ip address add {address}/24 dev eth0
containerd --log-level warn &
until [ -S /run/containerd/containerd.sock ]; do sleep 3; done
dockerd --log-level warn --containerd /run/containerd/containerd.sock &
until [ -S /run/docker.sock ]; do sleep 3; done
docker import --change 'ENV PATH=/bin' /root/image.tar {image}
/usr/lib/shoal/bin/python -c 'import immutables._map'
shoald &
until [ -S /run/shoal/shoal.sock ]; do sleep 3; done
# A slow join continues in the background.
shoal swarm join --token {token} {manager}:2377 || true
wait
"""
SERVER = """\
mkdir -p /www/cgi-bin; uname -m >/www/machine
printf '#!/bin/sh\\necho; uname -m; wget -qO- %s/machine\\n' "$0" >/www/cgi-bin/both
chmod +x /www/cgi-bin/both; exec httpd -f -h /www
"""


def install_shoal(root: Path) -> None:
    run(("cp", "-a", str(ensure_arm64_root()), str(root)))
    run(("dpkg-deb", "--extract", str(build_deb(root.parent, "aarch64")), str(root)), timeout=TIMEOUT)
    # Bytecode is the same on every architecture.
    options = ("-q", "-x", "/lexicon/", "-s", str(root), "-p", "/")
    run((sys.executable, "-m", "compileall", *options, str(root / "usr/lib/shoal")), timeout=TIMEOUT)
    with (
        tarfile.open(busybox_archive(root.parent)) as native,
        tarfile.open(root / "root/image.tar", "w") as image,
    ):
        for member in native:
            if member.name == "bin/busybox":
                image.add(root / member.name, member.name)
            else:
                image.addfile(member, native.extractfile(member) if member.isfile() else None)


@contextmanager
def boot(lab: Lab, root: Path, init: str) -> Iterator[subprocess.Popen[bytes]]:
    disk, console, tap = root.with_name("disk"), root.with_name("console"), lab.open_tap("arm")
    (root / "init").write_text(init)
    (root / "init").chmod(0o755)
    run(("mke2fs", "-q", "-t", "ext4", "-d", str(root), str(disk), "8G"), timeout=TIMEOUT)
    command = (
        *("qemu-system-aarch64", "-machine", "virt", "-cpu", "cortex-a72", "-m", "1024", "-no-reboot"),
        *(
            "-display",
            "none",
            "-serial",
            f"file:{console}",
            "-kernel",
            str(next(root.glob("boot/vmlinuz-*"))),
        ),
        *("-append", "root=/dev/nvme0n1 rootwait rw init=/init panic=-1 quiet mitigations=off norandmaps"),
        # The guest's clock follows its work, so that its timeouts hold on a busy machine.
        *("-icount", "shift=0"),
        # The NVMe driver is built into the kernel, which therefore needs no initrd.
        *(
            "-drive",
            f"file={disk},format=raw,if=none,id=disk,cache=unsafe",
            "-device",
            "nvme,drive=disk,serial=1",
        ),
        *("-netdev", f"tap,id=lan,fd={tap}", "-device", "virtio-net-pci,netdev=lan,romfile="),
    )
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=(tap,)) as process:
        os.close(tap)
        try:
            yield process
        except BaseException:
            print(console.read_text(errors="replace")[-8000:] if console.exists() else "")
            raise
        finally:
            process.kill()


def is_ready(manager: Daemon, guest: subprocess.Popen[bytes]) -> bool:
    claim("the VM runs", held=guest.poll() is None)
    return [node["Status"]["State"] for node in manager.get("/nodes")] == ["ready", "ready"]


def serve_traffic(cluster: Cluster, manager: Daemon) -> None:
    manager.shoal("network", "create", "--driver", "overlay", "mixed")
    for name, node, other, *flags in (
        ("emulated", "arm", "native", "--publish=8080:80", f"--web={HOSTNAME}=80"),
        ("native", "m1", "emulated", "--publish=8081:80"),
    ):
        options = (f"--name={name}", f"--constraint=node.hostname=={node}", "--network=mixed", *flags)
        manager.shoal(
            "service", "create", "-d", "--no-resolve-image", *options, IMAGE, "sh", "-c", SERVER, other
        )
    visitor, machines = cluster.client(), ["aarch64", os.uname().machine]

    def answers(url: str, expected: list[str]) -> bool:
        return (
            run(visitor.command("curl", "-sSf", "-m", "30", "-H", f"Host: {HOSTNAME}", url)).split()
            == expected
        )

    for address in (ADDRESS, manager.address):
        for port, expected in ((8080, machines), (8081, machines[::-1]), (80, machines)):
            url = f"http://{address}:{port}/cgi-bin/both"
            wait_until(partial(answers, url, expected), what=f"{url} answers", seconds=TIMEOUT, every=3)


def run_steps(_suite: str, directory: Path) -> None:
    with step("install Shoal for arm64"):
        install_shoal(directory / "root")
    with Cluster("arm64", directory) as cluster:
        manager = cluster.bring_up(managers=1, workers=0, archive=busybox_archive(directory), image=IMAGE)
        manager.set_down_after("10m")  # an emulated node misses heartbeats while it starts a task
        token = manager.get("/swarm")["JoinTokens"]["Worker"]
        init = INIT.format(address=ADDRESS, image=IMAGE, token=token, manager=manager.address)
        with boot(cluster.lab, directory / "root", init) as guest:
            with step("an arm64 worker boots and joins"):
                wait_until(partial(is_ready, manager, guest), what="it is ready", seconds=TIMEOUT, every=3)
            with step("both nodes serve a page that needs a task of each architecture"):
                serve_traffic(cluster, manager)


if __name__ == "__main__":
    sys.exit(run_on_debian(run_steps, suite="bookworm"))
