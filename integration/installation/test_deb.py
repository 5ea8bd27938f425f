"""`make deb`: the package needs no Python or compiler, takes over from install.sh, and leaves nothing.

It is installed for real, with dpkg, on a copy of this machine that exists only in memory.
"""

import os
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from shoal_common.version import VERSION
from testkit.assertions import assert_lines
from testkit.cluster_rig import REPOSITORY
from testkit.commands import CommandFailed, run
from testkit.deb_package import build_deb
from testkit.images import busybox_archive
from testkit.installed_node import check_services_and_stacks
from testkit.netlab import Host, Lab, lab_skip_reason
from testkit.releases import (
    PREVIOUS_RELEASE,
    RELEASES,
)
from testkit.ssh_host import SshHost
from testkit.waits import wait_until


def _release() -> str:
    """The name of this system in the previous release, which has a package for each, or nothing."""
    lines = Path("/etc/os-release").read_text().splitlines()
    fields = {name: value.strip('"') for name, _, value in (line.partition("=") for line in lines)}
    return {"debian 12": "debian12", "debian 13": "debian13", "ubuntu 24.04": "ubuntu24.04"}.get(
        f"{fields.get('ID')} {fields.get('VERSION_ID')}", ""
    )


pytestmark = [
    pytest.mark.soak,
    pytest.mark.root,
    pytest.mark.skipif(bool(lab_skip_reason()), reason=lab_skip_reason() or "never"),
    pytest.mark.skipif(not shutil.which("dpkg"), reason="needs dpkg"),
]

_COPY_OF_HOST = """\
set -e
mount -t tmpfs none "$1"; cd "$1"
mkdir upper work host
mount -t overlay overlay -o lowerdir=/,upperdir=upper,workdir=work host
mount -t proc none host/proc
mount -t tmpfs none host/run
mount --bind "$2" host/mnt
exec chroot host sh -c "$3" 2>&1
"""


@pytest.fixture(scope="module")
def package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_deb(tmp_path_factory.mktemp("deb"))


@pytest.fixture
def host(package: Path, tmp_path: Path) -> Callable[[str], list[str]]:
    """Runs a script on a copy of this machine with the package in /mnt, and returns its output."""

    def run_script(script: str) -> list[str]:
        install = (
            "install() { dpkg --install --force-depends --no-triggers /mnt/*.deb | sed -n '/^Setting "
            "up/,$p' | tail -n +2; }\n"
        )
        paths = "export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin; cd /\n"
        command = (
            "unshare",
            "--mount",
            "sh",
            "-c",
            _COPY_OF_HOST,
            "sh",
            str(tmp_path),
            str(package.parent),
            paths + install + textwrap.dedent(script),
        )
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.splitlines()

    return run_script


def test_it_installs_runs_and_goes_without_a_trace(host: Callable[[str], list[str]]) -> None:
    output = host("""
        install
        shoal --version
        cd /tmp && /usr/lib/shoal/bin/python -c 'import node_agent.daemon, shoal.cli.main; print(node_agent.__file__[:15])'; cd /
        for module in shoal node_agent.main; do /usr/lib/shoal/bin/python -m $module --version; done
        find /usr/lib/shoal -path '*/node_agent/__pycache__/daemon.*' -o -path '*/__pycache__/mailbox.*' | wc -l
        /usr/lib/shoal/bin/python -c 'import immutables._map, sys; print(sys.prefix, sys.base_prefix)'
        find /usr/lib/shoal -xtype l -o -lname '/*' -o ! -perm -o=r
        dpkg --verify shoal
        dpkg --purge shoal >/dev/null
        ls -d /usr/lib/shoal /usr/bin/shoal* /usr/lib/systemd/system/shoal* /usr/share/doc/shoal 2>/dev/null
    """)
    assert_lines(
        output,
        ["shoald &"],
        f"Shoal version {VERSION}",
        "/usr/lib/shoal/",
        *[[VERSION]] * 2,
        "2",
        "/usr/lib/shoal /usr/lib/shoal/python",
    )


def test_it_takes_over_from_install_sh(host: Callable[[str], list[str]]) -> None:
    """The links and units of install.sh would hide those of the package."""
    output = host("""
        mkdir -p /srv/shoal/bin /etc/systemd/system /usr/local/bin
        for name in shoal shoald; do ln -s /srv/shoal/bin/$name /usr/local/bin/$name; done
        echo changed >/etc/systemd/system/shoald.service
        mkdir /etc/systemd/system/docker.socket.d
        echo 'ExecStartPost=-/srv/shoal/bin/shoald docker-socket hold' >/etc/systemd/system/docker.socket.d/shoal.conf
        install
        readlink -f "$(command -v shoald)"
        ls /etc/systemd/system | grep shoal
        cat /etc/systemd/system/docker.socket.d/shoal.conf
    """)
    assert_lines(
        output,
        ["rm -r /srv/shoal"],
        ["shoald &"],
        "/usr/lib/shoal/bin/shoald",
        "shoald.service.dpkg-old",
        "ExecStartPost=-/usr/lib/shoal/bin/shoald docker-socket hold",
    )


def build_previous_package(directory: Path) -> Path:
    source = directory / "source"
    if not _release():
        pytest.skip(f"{PREVIOUS_RELEASE} has no package for this system")
    try:
        run(("git", "clone", "--shared", "--no-checkout", str(REPOSITORY), str(source)))
        run(("git", "-C", str(source), "checkout", RELEASES[PREVIOUS_RELEASE]))
    except CommandFailed:
        pytest.skip(f"the git history does not include release {PREVIOUS_RELEASE}")
    build = (sys.executable, str(source / "packaging/deb/build.py"), "--compression", "none", _release())
    run(build, timeout=900, env={**os.environ, "PYTHONPATH": str(source)})
    return next(source.glob("dist/*.deb"))


_START_DAEMON = """
    setsid shoald </dev/null >>/var/log/shoald.log 2>&1 & echo $! >/run/unit.pid
    timeout 120 sh -c 'until shoal ps; do sleep 1; done'
"""
_DEPLOY = """
    shoal swarm init --advertise-addr eth0
    mkdir -p /srv/app; cd /srv/app; cp /opt/wheels/image.tar .
    printf 'FROM scratch\\nADD image.tar /\\nCMD ["/bin/httpd", "-f", "-h", "/etc"]\\n' >Dockerfile
    echo 'services: {web: {build: ., init: true, ports: ["8000:80"]}}' >compose.yaml
    shoal up -d
"""
_INSTALL = "dpkg --install --force-depends --no-triggers /opt/wheels"


@pytest.fixture
def site(package: Path, tmp_path: Path) -> Iterator[tuple[Host, SshHost]]:
    """A visitor, and a server without internet access. Its /opt/wheels is the directory `files`."""
    files, key = tmp_path / "files", tmp_path / "key"
    files.mkdir()
    shutil.copy(package, files / "new.deb")
    busybox_archive(files)
    run(("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(key)))
    with Lab("deb") as lab:
        visitor = lab.host("visitor", "10.99.0.9/24")
        server = SshHost(lab.host("one", "10.99.0.1/24"), "one", tmp_path / "one", wheels=files, key=key)
        try:
            yield visitor, server
        finally:
            print(server.run("cat /var/log/shoald.log || true"))
            server.power_off()


@pytest.mark.engine
@pytest.mark.timeout(1800)
def test_it_serves_a_stack_on_a_host_without_python_or_a_compiler(site: tuple[Host, SshHost]) -> None:
    visitor, server = site
    # The stand-in for systemctl is a Python script.
    server.run(
        "rm -rf /usr/bin/python3* /usr/lib/python3* /usr/bin/*gcc* /usr/bin/cc /usr/bin/systemctl /run/systemd"
    )
    server.run(f"{_INSTALL}/new.deb {_START_DAEMON} shoal swarm init --advertise-addr eth0")
    server.run("shoal import /opt/wheels/image.tar localhost/busybox")
    check_services_and_stacks(server, "localhost/busybox", visitor)


@pytest.mark.engine
@pytest.mark.timeout(1800)
def test_it_replaces_the_previous_release_and_runs_a_cluster(
    site: tuple[Host, SshHost], tmp_path: Path
) -> None:
    visitor, server = site
    shutil.move(build_previous_package(tmp_path), tmp_path / "files/old.deb")

    def wait_for_response() -> None:
        request = ("curl", "-sSf", "-m", "5", f"{server.address}:8000/passwd")
        wait_until(lambda: "root" in run(visitor.command(*request)), what="the project responds", every=1)

    server.run(f"{_INSTALL}/old.deb {_START_DAEMON} {_DEPLOY}")
    containers = server.run("shoal ps -q")
    server.run(f"{_INSTALL}/new.deb")
    # Python would import a leftover directory as a namespace package.
    present = server.run("find /usr/lib/shoal -name __pycache__ -prune -o -print").splitlines()
    assert set(present) - set(server.run("dpkg --listfiles shoal").splitlines()) == set()
    server.run(f"systemctl stop shoald {_START_DAEMON} cd /srv/app; shoal up -d")
    wait_for_response()
    assert server.run("shoal ps -q") == containers
    server.run(f"shoald purge --yes --engine-data {_START_DAEMON} {_DEPLOY}")
    wait_for_response()
