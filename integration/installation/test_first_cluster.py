"""The README's path on a real SSH server: `cluster create`, `up`, and then `cluster upgrade` from the laptop.

It ends with `swarm init`, `service create` and `stack deploy`, by the wheel that the server has installed.
This is the short form that CI runs. test_provision.py and integration/upgrades/ cover failures and more nodes.
"""

import shutil
from pathlib import Path

import pytest

from testkit.commands import run
from testkit.images import busybox_archive
from testkit.installed_node import check_services_and_stacks
from testkit.laptop import Laptop, install_client
from testkit.netlab import Lab
from testkit.ssh_host import SUDO_USER, SshHost
from testkit.waits import wait_until

pytestmark = [
    pytest.mark.root,
    pytest.mark.engine,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(
        not all(map(shutil.which, ("/usr/sbin/sshd", "sudo", "haproxy", "restic"))),
        reason="needs sshd, sudo, haproxy and restic",
    ),
]
SERVER = "10.99.0.1"
DOCKERFILE = """\
FROM scratch
ADD root.tar /
CMD ["sh", "-c", "cat /proc/sys/kernel/random/uuid >/started; exec httpd -f -h /"]
"""


@pytest.fixture
def site(tmp_path):
    venv, wheels = install_client(tmp_path)
    key = tmp_path / "key"
    run(("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(key)))
    with Lab("first") as lab:
        laptop = Laptop(lab.host("laptop", "10.99.0.9/24"), tmp_path, venv, key)
        laptop.trust(SERVER, host_key=Path(f"{key}.pub").read_text())
        server = SshHost(lab.host("one", f"{SERVER}/24"), "one", tmp_path / "one", wheels=wheels, key=key)
        try:
            server.run("echo 'compile = false' >>/etc/pip.conf")
            yield laptop, server
        finally:
            server.power_off()


def test_application_keeps_serving_after_the_upgrade(site):
    shoal, server = site
    app = shoal.directory / "app"

    def fetch_start_id():
        return wait_until(
            lambda: shoal.fetch(f"http://{SERVER}:8080/started"), what="the application responds"
        )

    shoal("cluster", "create", f"root@{SERVER}")
    python = server.run("readlink /proc/$(cat /run/unit.pid)/exe")
    assert python.startswith("/opt/shoal-python/")
    assert server.run(f"runuser -u {SUDO_USER} -- shoal --version") == shoal("--version").strip()
    shutil.copy(busybox_archive(shoal.directory), app / "root.tar")
    (app / "Dockerfile").write_text(DOCKERFILE)
    (app / "compose.yaml").write_text("services: {web: {build: ., ports: ['8080:80'], init: true}}\n")
    shoal("up", "-d")
    first = fetch_start_id()

    # The next version logs a line when its daemon starts.
    with next(shoal.venv.glob("lib/*/site-packages/node_agent/daemon.py")).open("a") as source:
        source.write('\nprint("the next version", flush=True)\n')
    # Neither Python nor a dependency has changed, so the server needs no download.
    for path in (shoal.directory / "wheels").iterdir():
        if path.suffix in (".whl", ".gz"):
            path.unlink()
    shoal("cluster", "upgrade")
    assert "the next version" in server.run("cat /var/log/shoald.log")
    assert fetch_start_id() == first

    shoal("up", "-d", "--force-recreate")
    wait_until(lambda: fetch_start_id() != first, what="the upgraded cluster replaces the task")

    # The server's environment has only the wheel and what that requires, which is enough for Swarm's commands.
    installed = server.run("/opt/shoal/bin/python -m pip list --not-required --format freeze")
    assert [line.partition("==")[0] for line in installed.split()] == ["pip", "shoal"]
    server.run("shoal swarm leave --force; shoal swarm init --advertise-addr eth0")
    shoal("import", "root.tar", "localhost/busybox")
    check_services_and_stacks(server, "localhost/busybox", shoal.host)
