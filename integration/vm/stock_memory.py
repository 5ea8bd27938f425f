"""`make test-vm VM_TESTS=memory`: on a host with 1 GB, a build that takes all memory costs no task.

The steps run with the host's Docker, and then with a dockerd that Shoal manages.
"""

import sys
from pathlib import Path

from integration.vm.stock_steps import claim, copy_working_tree, run_on_debian, step
from testkit.commands import run
from testkit.images import busybox_archive
from testkit.stock_debian import StockDebian

DATABASE = """
set -e
systemctl start shoald
shoal swarm init || until shoal node ls; do sleep 5; done  # it continues after a timeout
docker -H unix:///run/shoal/shoal.sock import --change 'ENV PATH=/bin' /root/image.tar localhost/stock
shoal service create --quiet --no-resolve-image --name db --publish 8080:80 --stop-grace-period 1s localhost/stock \
    sh -c 'mkdir /www; hostname >/www/index.html; httpd -h /www; dd if=/dev/zero bs=300M count=1 | sleep 100000'
"""
"""`dd` holds its buffer while the pipe is full, which makes it the host's largest process."""
OBSERVE = """
set -e
curl -sS --max-time 60 http://127.0.0.1:8080/
pgrep -x dd
pidof dockerd
systemctl show --value -p MainPID shoald
"""
BUILD = """
mkdir -p /root/app; cd /root/app
cat >Dockerfile <<'END'
FROM localhost/stock
RUN sleep 2; echo weight=$(cat /sys/fs/cgroup/cpu.weight)
RUN tail /dev/zero
END
shoal build --no-cache --progress plain . 2>&1; echo "status=$?"
"""
PRIORITIES = """
cd /sys/fs/cgroup/system.slice
cat memory.low shoald.service/memory.low shoald.service/cpu.weight
"""
GIT = """
cat >/usr/local/bin/git <<'END'
#!/bin/sh
sleep 2
cat /proc/self/oom_score_adj /sys/fs/cgroup$(cut -d: -f3 /proc/self/cgroup)/cpu.weight >/root/git-priority
exit 1
END
chmod +x /usr/local/bin/git
shoal stack deploy --git https://127.0.0.1/app.git#main:stack.yml app >&2
cat /root/git-priority
"""
"""A script in Git's place records the priority that the daemon gives it."""
DISABLE_DOCKER = """
set -e
shoal swarm leave --force
systemctl stop shoald.socket shoald
systemctl mask --now docker.socket docker.service containerd.service
rm -rf /var/lib/shoal /run/docker.sock
"""


def exhaust_memory(debian: StockDebian) -> None:
    before = debian.run(OBSERVE)
    output = debian.run(BUILD)
    claim("the build fails", held=output.endswith("status=1"), shown=output)
    claim("the build says why", held="ran out of memory" in output, shown=output)
    claim("the build has a low CPU weight", held="weight=10" in output.split(), shown=output)
    claim("the same processes run and answer", held=debian.run(OBSERVE) == before)


def run_steps(suite: str, directory: Path) -> None:
    with step(f"install Shoal on Debian {suite}"):
        debian = StockDebian(suite, directory, memory_mib=1024)
        with debian.files() as root:
            copy_working_tree(root)
            run(("cp", str(busybox_archive(directory)), str(root / "root/image.tar")))
        debian.prepare("/root/shoal/packaging/install.sh")
    try:
        with step("a build exhausts the memory, with the host's Docker"):
            debian.boot()
            debian.run(DATABASE)
            exhaust_memory(debian)
        with step("the daemon is protected, and Git is not"):
            found = debian.run(PRIORITIES + GIT)
            expected = [str(192 << 20), str(192 << 20), "300", "1000", "10"]
            claim("the priorities are in effect", held=found.split() == expected, shown=found)
        with step("a build exhausts the memory, with a managed dockerd"):
            debian.run(DISABLE_DOCKER + DATABASE)
            debian.run("test -S /run/shoal/engine/docker.sock")
            exhaust_memory(debian)
    except BaseException:
        print(debian.read_journal())
        raise
    finally:
        debian.kill()


if __name__ == "__main__":
    sys.exit(run_on_debian(run_steps))
