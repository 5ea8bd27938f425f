"""Visitors reach each version of a site only through its own access rules and paths.

If a release breaks only some of those paths, `status` says so.
"""

import tempfile
import time
from pathlib import Path

import pytest

from testkit.cluster_rig import Cluster
from testkit.versioned_site import IMAGE, VersionedSite, define_server
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]
PASSWORD = ("-u", "ann:secret")


@pytest.fixture(scope="module")
def cluster(archive):
    with (
        tempfile.TemporaryDirectory(prefix="access-") as directory,
        Cluster("access", Path(directory)) as cluster,
    ):
        manager = cluster.bring_up(managers=1, workers=1, archive=archive, image=IMAGE)
        manager.shoal("secret", "create", "users", "-", stdin=b"ann:secret")
        yield cluster


@pytest.fixture
def site(cluster, tmp_path):
    name = f"site{len(cluster.lab.hosts)}"
    yield VersionedSite(cluster.daemons["m1"], cluster.client(name), tmp_path, name)
    cluster.daemons["m1"].remove_services()


def test_old_version_is_never_public(site):
    replicas = {"deploy": {"replicas": 3}}
    assert site.up(web=define_server("v1") | replicas | site.route(auth="users"))[0] == 0
    site.wait_for("v1", *PASSWORD)
    waiting = (
        replicas | site.route() | {"depends_on": {"job": {"condition": "service_completed_successfully"}}}
    )
    with site.visit() as anonymous:
        assert site.up(web=define_server("v2") | waiting, job={"image": IMAGE, "command": "false"})[0] == 2
        assert (site.fetch(), site.fetch(*PASSWORD)) == ("401", "v1")
        assert site.up(web=define_server("v3") | waiting, job={"image": IMAGE, "command": "true"})[0] == 0
        ended_at = time.monotonic()
        first, *_ = wait_until(lambda: anonymous.answered, what="the site is public")
    print(f"{len(anonymous.failures)} requests denied; public {first.at - ended_at:+.1f} s after `up`")
    assert {sample.body for sample in anonymous.answered} == {"v3"}


def test_prefix_stripping_switches_with_the_traffic(site):
    assert site.up(web=define_server("v1") | site.route("/api", strip_prefix=True))[0] == 0
    site.wait_for("v1", path="/api/page")
    with site.visit("/api/page") as traffic:
        assert (
            site.up(web=define_server("v2", page="api/page", setup="sleep 10") | site.route("/api"))[0] == 0
        )
        wait_until(lambda: traffic.samples[-1].body == "v2", what="the release responds")
    print(f"{len(traffic.failures)} of {len(traffic.samples)} requests failed")
    assert len(traffic.failures) < len(traffic.samples) / 10


def test_failed_release_that_added_a_password_is_held(site):
    assert site.up(web=define_server("v1") | site.route())[0] == 0
    code, output = site.up(
        "--rollback-on-failure", web=define_server("v2", setup="exit 1") | site.route(auth="users")
    )
    assert (code, "would lose its login" in output) == (2, True)
    assert (site.fetch(), site.fetch(*PASSWORD)) == ("401", "v1")
    assert "drops an access rule" in site.run("rollback")[1]
    site.wait_for("v1")


def test_status_names_the_revision_that_broke_a_backend(site):
    relay = r"#!/bin/sh\nwget -qO/dev/null http://api/page || echo Status: 500 Error\necho Content-Length: 2; echo; echo -n ok"
    setup = f"mkdir /www/cgi-bin; printf '{relay}' >/www/cgi-bin/api; chmod +x /www/cgi-bin/api"
    web = define_server("v1", setup=setup) | site.route()
    assert site.up(web=web, api=define_server("v1"))[0] == 0
    site.wait_for("ok", path="/cgi-bin/api")
    with site.visit(), site.visit("/cgi-bin/api") as calls:
        wait_until(lambda: len(calls.answered) > 100, what="the path is known")
        assert site.up("--rollback-on-failure", web=web, api=define_server("v2", page="other"))[0] == 0
        cause = f"revision 2, which changed {site.name}_api"
        wait_until(lambda: cause in site.run("status")[1], what="status names the revision", every=10)
        assert site.run("rollback")[0] == 0
    assert "revision 2" not in site.run("rollback", "--dry-run")[1]
