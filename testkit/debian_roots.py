"""Debian root file systems that differ from this machine's. Each is built once, and cached in .machines/."""

import shutil
from collections.abc import Callable
from pathlib import Path

from testkit.cluster_rig import REPOSITORY
from testkit.commands import run

_NODE = "docker.io nftables libnftables1 iproute2 conntrack haproxy netbase"


def ensure_unstable_root() -> Path:
    """Return Debian unstable with sudo-rs and uutils in place of sudo and GNU coreutils, as on Ubuntu 26.04."""
    packages = (
        f"{_NODE} sudo-rs rust-coreutils openssh-server mount procps passwd python3-venv gcc "
        "libc6-dev docker-cli curl ca-certificates rsync restic wireguard-go"
    )
    return _ensure_root("unstable-root", packages, ("--variant=apt", "unstable"), _prefer_rust_tools)


def ensure_arm64_root() -> Path:
    """Return Debian 12 for arm64, with a kernel. It is only unpacked, so no arm64 code has to run."""
    packages = f"{_NODE} linux-image-cloud-arm64 busybox-static dash kmod libstdc++6"
    options = ("--variant=extract", "--architectures=arm64", "bookworm")
    return _ensure_root("arm64-root", packages, options, _configure_unpacked)


def _ensure_root(name: str, packages: str, options: tuple[str, ...], finish: Callable[[Path], None]) -> Path:
    root = REPOSITORY / ".machines" / name
    if root.exists():
        return root
    staging, apt_config = root.with_suffix(".new"), root.with_suffix(".conf")
    shutil.rmtree(staging, ignore_errors=True)
    staging.mkdir(parents=True)
    apt_config.write_text(run(("apt-config", "dump", "Acquire")))
    flags = (f"--aptopt={apt_config}", "--dpkgopt=force-unsafe-io", f"--include={','.join(packages.split())}")
    run(("unshare", "--mount", "mmdebstrap", *flags, *options, str(staging)), timeout=3600)
    finish(staging)
    return staging.rename(root)


def _prefer_rust_tools(root: Path) -> None:
    programs = root / "usr/lib/cargo/bin"
    for program in (programs / "sudo", *(programs / "coreutils").iterdir()):
        link = root / "usr/bin" / program.name
        link.unlink(missing_ok=True)
        link.symlink_to(Path("/") / program.relative_to(root))
    # Debian's sudo-rs takes these files from the package sudo.
    (root / "etc/sudoers").write_text("Defaults use_pty\n@includedir /etc/sudoers.d\n")
    (root / "etc/pam.d/sudo").write_text("@include other\n")
    for file in ("etc/ssl/certs/ca-certificates.crt", "etc/pip.conf", "etc/hosts"):
        if (Path("/") / file).exists():
            shutil.copy(Path("/") / file, root / file)


def _configure_unpacked(root: Path) -> None:
    """Do what a node needs of the packages' installation scripts."""
    (modules,) = (root / "lib/modules").iterdir()
    run(("depmod", "--basedir", str(root), modules.name))
    for tool in ("iptables", "ip6tables"):
        for suffix in ("", "-save", "-restore"):
            (root / f"usr/sbin/{tool}{suffix}").symlink_to("xtables-nft-multi")
    for directory in ("proc", "sys", "run", "root", "opt/busybox"):
        (root / directory).mkdir(parents=True, exist_ok=True)
    (root / "var/run").symlink_to("../run")
    (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n")
    (root / "etc/group").write_text("root:x:0:\ndocker:x:999:\nnogroup:x:65534:\n")
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
    (root / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
