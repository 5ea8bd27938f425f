"""A server to install Shoal on: a real sshd in its own network, mount and PID namespaces.

Its root is a copy-on-write overlay of this machine's or of `root`, so it has the system packages, and nothing
that it writes reaches the machine. Its only Python is the distribution's. It has no route out, so pip and uv
read the directory `wheels`, which is its /opt/wheels. `systemctl` is a stand-in
that runs the installed unit's `ExecStart` and waits for the daemon's readiness notification.
"""

import os
import signal
import subprocess
from pathlib import Path

from testkit.netlab import Host
from testkit.waits import wait_until

SUDO_USER = "deploy"
PASSWORD_USER = "guest"
"""May use sudo only with a password."""

_SYSTEMCTL = """\
#!/usr/bin/python3
import contextlib, os, re, shlex, signal, socket, subprocess, sys, time
from pathlib import Path

words = [word for word in sys.argv[1:] if not word.startswith("-")]
pid_file = Path("/run/unit.pid")
with open("/run/systemctl.log", "a") as log:
    print(*words, file=log)
if words == ["is-active", "shoald"]:
    sys.exit(not pid_file.exists())
log = open("/var/log/shoald.log", "a")

def start(unit, **variables):
    command = re.search("^ExecStart=(.*)", Path("/etc/systemd/system", unit).read_text(), re.M)[1]
    return subprocess.Popen(
        ("sh", "-c", 'SYSTEMD_EXEC_PID=$$ exec "$@"', "sh", *shlex.split(command)),
        stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd="/", start_new_session=True,
        env={"PATH": os.environ["PATH"], **variables},
    ).pid

if words == ["start", "shoal-upgrade.service"]:
    Path("/run/upgrade.pid").write_text(str(start(words[1])))
if words in (["restart", "shoald"], ["stop", "shoald"]) and pid_file.exists():
    pid = int(pid_file.read_text())
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)
    while Path(f"/proc/{pid}").exists():
        time.sleep(0.05)
    pid_file.unlink()
if words in (["restart", "shoald"], ["start", "shoald"]):
    Path("/run/notify").unlink(missing_ok=True)
    notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    notify.bind("/run/notify")
    pid_file.write_text(str(start("shoald.service", NOTIFY_SOCKET="/run/notify")))
    while "--no-block" not in sys.argv and b"READY=1" not in notify.recv(4096):
        pass
"""
_BOOT = f"""\
set -e
directory=$1 name=$2 wheels=$3 key=$4 lower=$5 python=$6
mount -t tmpfs none "$directory/layers"
cd "$directory/layers"
mkdir upper work root
mount -t overlay none -o "lowerdir=$lower",upperdir=upper,workdir=work root
cd root
for path in dev sys; do mount --rbind /$path $path; done
mount -t proc none proc
for path in run tmp root home opt usr/local etc/docker etc/sudoers.d; do
    mkdir -p $path; mount -t tmpfs -o mode=755 none $path
done
chmod 1777 tmp
rm -rf etc/shoal var/lib/shoal var/lib/docker etc/systemd/system/shoald.* etc/xdg/pip
mkdir -p usr/local/bin run/systemd/system run/sshd opt/wheels var/lib/shoal etc/systemd/system
mount --bind "$directory/state" var/lib/shoal # an engine cannot keep its layers on an overlay
mount --bind -o ro "$wheels" opt/wheels
if [ -n "$python" ] && [ ! -d ".$python" ]; then mkdir -p ".$python"; mount --bind -o ro "$python" ".$python"; fi
printf '[global]\\nno-index = true\\nfind-links = /opt/wheels\\n' >etc/pip.conf
mkdir -p etc/uv; ln -sf /opt/wheels/uv.toml etc/uv/
rm -f usr/bin/systemctl; install "$directory/systemctl" usr/bin/systemctl
install -m 600 "$key" etc/ssh/test_key; install -m 644 "$key.pub" etc/ssh/test_key.pub
mkdir .old; pivot_root . .old; umount -l /.old
mount --make-rshared /
hostname "$name"; echo "127.0.0.1 $name" >>/etc/hosts
for user in {SUDO_USER} {PASSWORD_USER}; do useradd --create-home --password '*' $user; done
usermod --password '*' root
printf '{SUDO_USER} ALL=(ALL) NOPASSWD: ALL\\n{PASSWORD_USER} ALL=(ALL) ALL\\n' >/etc/sudoers.d/test
"""
_REBOOT = """\
set -e
test -e /etc/ssh/test_key # only a test server has this file
hostname "$1"
mount -t proc none /proc
findmnt -rno TARGET | grep ^/var/lib/shoal/ | sort -r | xargs -r umount -l
umount -l /run; mount -t tmpfs -o mode=755 none /run
mkdir -p /run/systemd/system /run/sshd
cat /proc/sys/kernel/random/uuid >/run/boot_id; mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
nft flush ruleset
for link in $(ip -br link | sed 's/[@ ].*//' | grep -vx -e lo -e eth0); do ip link delete $link || true; done
"""
_INIT = """\
# This shell is PID 1, and reaps orphans while it waits.
/usr/sbin/sshd -De -f /dev/null -h /etc/ssh/test_key -o AuthorizedKeysFile=/etc/ssh/test_key.pub -o PidFile=none &
trap exit TERM
wait
"""


class SshHost:
    """Starts the server on a lab host. `key` is both its host key and the key that may log in."""

    def __init__(
        self,
        host: Host,
        name: str,
        directory: Path,
        *,
        wheels: Path,
        key: Path,
        root: Path = Path("/"),
        python: str = "",
    ) -> None:
        """`python` is the prefix of an interpreter that the server needs, even if it is in /opt or a home."""
        self.host, self.address = host, host.address
        for subdirectory in ("layers", "state"):
            (directory / subdirectory).mkdir(parents=True)
        (directory / "systemctl").write_text(_SYSTEMCTL)
        self.log = directory / "sshd.log"
        self._boot(
            ("unshare", "--mount"), _BOOT, str(directory), name, str(wheels), str(key), str(root), python
        )

    def _boot(self, unshare: tuple[str, ...], script: str, *arguments: str) -> None:
        self.log.write_text("")
        self._process = self.host.start(
            *(*unshare, "--uts", "--pid", "--fork", "--kill-child"),
            *("sh", "-c", script + _INIT, "sh", *arguments),
            log=self.log,
            env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"},
        )
        wait_until(self._is_listening, what="sshd listens")

    def _is_listening(self) -> bool:
        assert self._process.poll() is None, self.log.read_text()
        return "listening" in self.log.read_text()

    def _find_init(self) -> str:
        (init,) = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text().split()
        return init

    def run(self, script: str, stdin: bytes = b"") -> str:
        """Run a script as root on the server's console, and return its output."""
        result = subprocess.run(
            ("nsenter", "--target", self._find_init(), "--all", "sh", "-ec", script),
            input=stdin,
            capture_output=True,
            env={"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"},
            check=False,
        )
        assert result.returncode == 0, result.stderr.decode()
        return result.stdout.decode().strip()

    def reboot(self) -> None:
        """Shut down, and boot with the same files but new processes, interfaces, firewall, /run and boot ID."""
        name, namespace = self.run("hostname"), Path(f"/proc/{self._find_init()}/ns/mnt")
        self.run("pid=$(cat /run/unit.pid); kill -s PWR $pid; while [ -e /proc/$pid ]; do sleep 0.2; done")
        with namespace.open() as mounts:  # keeps the root file system
            os.kill(int(self._find_init()), signal.SIGKILL)
            self._process.wait()  # until all processes of the server have ended
            self._boot(
                ("nsenter", f"--mount=/proc/{os.getpid()}/fd/{mounts.fileno()}", "unshare"), _REBOOT, name
            )
        self.run("systemctl start shoald")

    def power_off(self) -> None:
        """Kill PID 1, which ends all other processes and releases the mounts."""
        self._process.kill()
        self._process.wait()
