"""A real sshd in front of a test daemon, and a client host that logs in to it.

The server has its own users and its own /run, in which the daemon's sockets have their usual paths. To test
an installation, use `testkit.ssh_host` instead.
"""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from testkit.cluster_rig import REPOSITORY, Daemon
from testkit.commands import run
from testkit.netlab import Host
from testkit.waits import wait_until

MEMBER = "nobody"
"""A user without access to the daemon's main socket. The daemon must know the name too."""
_BOOT = f"""\
directory=$1 sockets=$2 key=$3; shift 3
mount -t tmpfs -o mode=755 none /run
mkdir /run/sshd /run/shoal /run/home
mount --bind "$sockets" /run/shoal
mount --bind "$directory" /run/home
ln -s shoal/engine/docker.sock /run/docker.sock
cp "$key.pub" /run/key.pub
printf '%s::/run/home:/bin/bash\\n' 'root:*:0:0' 'sshd:*:99:99' "{MEMBER}:*:$(id -u {MEMBER}):99" >/run/passwd
printf '%s:*:::::::\\n' root {MEMBER} >/run/shadow
mount --bind /run/passwd /etc/passwd
mount --bind /run/shadow /etc/shadow
exec /usr/sbin/sshd -De -f /dev/null -h "$key" -oAuthorizedKeysFile=/run/key.pub -oPidFile=none "$@"
"""


def limit_ssh(host: Host, port: int = 22) -> None:
    """Add the rules of `ufw limit ssh`, which reject a client's sixth connection within 30 seconds."""
    rule = f"iptables -w -A INPUT -p tcp --dport {port} -m conntrack --ctstate NEW -m recent"
    host.run("sh", "-ec", f"{rule} --set; {rule} --update --seconds 30 --hitcount 6 -j REJECT")


def reset_ssh_limit(host: Host) -> None:
    host.run("sh", "-c", "echo / >/proc/net/xt_recent/DEFAULT")


class SshClient:
    """A user's computer. `config` is its SSH configuration."""

    def __init__(self, host: Host, directory: Path) -> None:
        self.host, self.directory = host, directory
        (directory / "bin").mkdir(parents=True)
        self.key, self.config = directory / "key", directory / "ssh_config"
        run(("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(self.key)))
        (directory / "known_hosts").write_text(f"* {Path(f'{self.key}.pub').read_text()}")
        self.configure()
        ssh = " ".join(host.command(str(shutil.which("ssh")), "-F", str(self.config)))
        _write_script(directory / "bin/ssh", f'exec {ssh} "$@"')
        self.env = {"PATH": f"{directory}/bin:{os.environ['PATH']}", "HOME": str(directory)}
        """With these variables, any process logs in from this host."""

    def configure(self, *lines: str) -> None:
        defaults = (f"IdentityFile {self.key}", f"UserKnownHostsFile {self.directory}/known_hosts")
        self.config.write_text("\n".join((*lines, *defaults, "")))

    def start(self, *args: str) -> subprocess.Popen[str]:
        """Start `shoal`, with both output streams in one pipe."""
        return subprocess.Popen(
            self.host.command(sys.executable, "-m", "shoal.cli.main", *args),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=self.env,
            cwd=REPOSITORY,
        )


class Sshd:
    """Starts the server on the daemon's host. `options` are lines of sshd_config."""

    def __init__(self, daemon: Daemon, client: SshClient, *options: str, port: int = 22) -> None:
        self.url = f"ssh://root@{daemon.address}{'' if port == 22 else f':{port}'}"
        self.home = daemon.folder.with_name(f"{daemon.name}-home-{port}")
        self.home.mkdir()
        self._log = self.home / "sshd.log"
        _write_script(
            self.home / "shoal",
            f'cd "{daemon.source}" && exec {shlex.quote(sys.executable)} -m shoal.cli.main "$@"',
        )
        path = f"/run/home:{Path(shutil.which('docker') or '/bin/docker').parent}:/usr/bin:/bin"
        daemon.host.start(
            *("unshare", "--mount", "sh", "-ec", _BOOT, "sh"),
            *(str(self.home), str(daemon.socket.parent), str(client.key)),
            *(f"-o{option}" for option in (f"Port={port}", f"SetEnv=PATH={path}", *options)),
            "-oClientAliveInterval=60",  # or sessions would outlive the lab forever
            log=self._log,
        )
        wait_until(lambda: "listening" in self._log.read_text(), what="sshd listens")

    def count_logins(self) -> int:
        return self._log.read_text().count("Accepted publickey")


def _write_script(path: Path, command: str) -> None:
    path.write_text(f"#!/bin/sh\n{command}\n")
    path.chmod(0o755)
