"""WordPress keeps running with a wrong database password, so only its responses show the bad release."""

import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlencode

import pytest

from integration.apps.rig import Project, Rig, start_rig
from integration.apps.test_applications import BLOG
from testkit.traffic import Traffic
from testkit.waits import scale_for_load, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1200)]

SITE = BLOG.replace('ports: ["8080:80"]', "x-shoal: {web: {routes: blog.test=80, plain: true}}")


@pytest.fixture
def rig() -> Iterator[Rig]:
    with (
        tempfile.TemporaryDirectory(prefix="apps-") as name,
        start_rig("blog", Path(name), ("wordpress", "mariadb"), workers=0) as rig,
    ):
        yield rig


def test_wrong_database_password_is_undone_but_a_database_outage_is_not(rig: Rig, project: Project) -> None:
    def curl(path: str, *flags: str) -> str:
        return rig.outside.run("curl", "-sm120", "-HHost:blog.test", *flags, f"{rig.manager.address}{path}")

    def wait_for_visitors() -> None:
        start = len(traffic.samples)
        wait_until(
            lambda: [sample.failed for sample in traffic.samples[start:][-3:]] == [""] * 3,
            what="visitors get the page",
        )

    def get_states() -> list[str]:
        return [row["State"] for row in reversed(rig.manager.get("/shoal/stacks/blog/deployments"))]

    project.write(SITE)
    project.check("up", "-d")
    form = {"weblog_title": "Tide tables", "user_name": "editor", "admin_email": "editor@blog.test"}
    assert "Success!" in curl("/wp-admin/install.php?step=2", "--data", urlencode(form))
    with Traffic(
        rig.outside,
        [rig.manager.address],
        port=80,
        target="/?robots=1",
        host_name="blog.test",
        keep_alive_clients=0,
        one_shot_clients=1,
        pause=2,
        timeout=120,  # on a busy machine, abandoned requests would pile up while PHP compiles
        headers=("Connection: close",),
    ) as traffic:
        wait_for_visitors()
        project.write(SITE.replace("WORDPRESS_DB_PASSWORD: secret", "WORDPRESS_DB_PASSWORD: wrong"))
        started_at = time.monotonic()
        print(project.run("up", "-d", "--rollback-on-failure").stdout.decode())
        wait_until(lambda: get_states()[1:] == ["failed", "successful"], what="the rollback", every=1)
        wait_for_visitors()
        seconds = traffic.failures[-1].at - started_at
        print(f"the last request failed {seconds:.0f} s after the command began", project.check("history"))
        assert seconds < scale_for_load(60)

        project.write(SITE.replace("TZ: UTC", "TZ: Europe/Paris", 1))
        project.check("up", "-d", "--rollback-on-failure")
        project.check("stop", "db")
        wait_until(
            lambda: rig.manager.get("/shoal/stacks/blog/deployments")[0]["Health"] is not None,
            what="the outage is shown",
            every=1,
        )
        failures = len(traffic.failures)
        wait_until(lambda: len(traffic.failures) > failures + 15, what="the outage lasts")
        project.check("start", "db")
        wait_for_visitors()
    assert get_states()[2:] == ["successful"] * 2
    assert "<title>Tide tables" in curl("/")
