"""The upgrade from the previous release lists the ports that it would close, and can keep them open.

Afterwards, its snapshot follows autolock, and ends with the membership.
"""

import shutil

import pytest

from integration.installation import test_provision
from integration.installation.test_provision import says
from testkit.cloud_lab import Cloud
from testkit.images import busybox_archive
from testkit.netlab import Lab
from testkit.releases import PREVIOUS_RELEASE
from testkit.traffic import Traffic
from testkit.waits import wait_until

pytestmark = test_provision.pytestmark
COMPOSE_FILE = """\
services:
  wiki:
    image: localhost/box
    init: true
    command: sh -c 'echo wiki >/index.html; exec httpd -f -h /'
    ports: ["8000:80"]
    x-shoal:
      web: {routes: [wiki.test=80], auth: users}
"""
SECRET = "correct-horse-battery"


@pytest.fixture
def cloud(tmp_path):
    with Lab("open-ports") as lab:
        cloud = Cloud(lab, tmp_path, zones=1)
        try:
            yield cloud
        finally:
            cloud.destroy_servers()


def test_a_kept_port_serves_throughout_and_the_snapshot_does_not_outlive_its_protection(cloud):
    app, old_client = cloud.directory / "app", cloud.install_release(PREVIOUS_RELEASE)
    shutil.copy(busybox_archive(cloud.directory), app / "root.tar")
    (app / "compose.yaml").write_text(COMPOSE_FILE)
    (app / "users").write_text(f"ann:{SECRET}\n")
    cloud.open_port(8000)
    m1 = cloud.rent("m1")
    old_client("cluster", "create", f"root@{m1.address}", "--advertise-addr", "10.0.0.11")
    old_client("import", "--change", "ENV PATH=/bin", "root.tar", "localhost/box")
    old_client("secret", "create", "users", "users")
    old_client("up", "-d")
    wait_until(lambda: cloud.shoal.fetch(f"{m1.address}:8000").strip() == "wiki", what="the port serves")

    assert says(cloud.shoal("cluster", "upgrade", "--dry-run"), "app_wiki: port 8000 (wiki.test)")
    load = {"port": 8000, "target": "/", "keep_alive_clients": 0, "one_shot_clients": 1, "pause": 0.1}
    with Traffic(cloud.shoal.host, [m1.address], **load) as traffic:
        assert says(cloud.shoal("cluster", "upgrade", "--web-open-port"), "stay open", "complete")
        wait_until(lambda: "WebOpenPort" in cloud.shoal("service", "inspect", "app_wiki"), what="the option")
    assert traffic.failures == []
    assert says(cloud.shoal("up", "-d", status=1), "8000", "web_open_port")
    (app / "compose.yaml").write_text(f"{COMPOSE_FILE}      web_open_port: true\n")
    cloud.shoal("up", "-d")
    assert cloud.shoal.fetch(f"{m1.address}:8000").strip() == "wiki"

    def find_secret():
        return m1.run(f"grep -rlE '{SECRET}|PRIVATE KEY' /var/lib/shoal/upgrade --include='*.snap*' || true")

    for autolock in ("true", "false"):
        assert bool(find_secret()) == (autolock == "true")
        cloud.shoal("swarm", "update", f"--autolock={autolock}")
    assert find_secret()
    assert says(m1.run("shoal swarm leave --force 2>&1"), "deleted", "before-upgrade-", "downgrade")
    assert not find_secret()
