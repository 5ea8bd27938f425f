"""The client refuses a daemon that is too old, and doesn't upgrade a cluster that has such a node."""

import http.server
import json
import threading

import pytest

from shoal.cli.main import run_and_report
from shoal_common.api.features import MIN_FEATURE_LEVEL
from shoal_common.version import CLUSTER_UPGRADE_HINT, MIN_RELEASE
from testkit.assertions import mentions
from tests.unit.shoal.cli.hostile_daemon import Listening

OLDEST, TOO_OLD = f"{MIN_RELEASE}.0", "1.5.9"


class Manager(http.server.BaseHTTPRequestHandler):
    wbufsize = -1  # one write, so that a client can't close the connection before the body

    def do_GET(self):
        path, _, query = self.path.partition("?")
        cluster = self.server
        assert self.command != "POST" or "dryRun=1" in query
        node = {"Name": "w1", "Role": "worker", "BuildID": "", "InterruptsControlPlane": False}
        documents = {
            "/shoal/upgrade": {"InProgress": False, "Nodes": [node | {"Version": cluster.worker}]}
            if cluster.worker
            else {"InProgress": False, "Nodes": [], "Unavailable": ["w1"]},
            "/shoal/status": {"Troubles": [], "Notes": []},
            "/nodes": [{"Description": {"Hostname": "m3"}, "Status": {"State": "down"}}],
            "/version": {"Version": "28.5.0"},
            "/swarm": {"Spec": {}},
            "/shoal/cluster/backup": {},
        }
        body = json.dumps(documents.get(path, []))
        if path == "/metrics":
            body = f"# TYPE shoal_feature_level gauge\nshoal_feature_level {cluster.level}\n"
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Shoal-Feature-Level", str(MIN_FEATURE_LEVEL))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body.encode())

    do_HEAD = do_POST = do_GET  # noqa: N815 - the names that http.server calls

    def version_string(self):
        return self.server.product

    def log_message(self, *_):
        pass


@pytest.fixture
def shoal(tmp_path, capsys):
    def run(line, product=f"Shoal/{OLDEST} (linux)", worker=OLDEST, level=MIN_FEATURE_LEVEL):
        server.product, server.worker, server.level = product, worker, level
        status = run_and_report(["-H", f"unix://{tmp_path}/s", *line.split()])
        return status, " ".join(capsys.readouterr().err.split())

    with Listening(str(tmp_path / "s"), Manager) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield run
        server.shutdown()


def test_old_daemon_is_refused_with_the_way_up_but_shows_its_version(shoal):
    status, error = shoal("secret ls", product=f"Shoal/{TOO_OLD} (linux)")
    assert (status, mentions(error, TOO_OLD, CLUSTER_UPGRADE_HINT)) == (1, True)
    assert shoal("version", product=f"Shoal/{TOO_OLD} (linux)") == (0, "")


@pytest.mark.parametrize(
    "product", [f"Shoal/{OLDEST} (linux)", "Shoal/10.0.0 (linux)", "Docker/1.13.1 (linux)"]
)
def test_other_daemons_are_accepted(shoal, product):
    assert shoal("secret ls", product=product) == (0, "")


@pytest.mark.slow
def test_upgrade_uploads_nothing_while_a_node_is_too_old(shoal):
    status, error = shoal("cluster upgrade", worker=TOO_OLD)
    assert (status, mentions(error, "w1", CLUSTER_UPGRADE_HINT)) == (1, True)
    status, error = shoal("cluster upgrade", level=MIN_FEATURE_LEVEL - 1)
    assert (status, mentions(error, "demote m3")) == (1, True)
    assert shoal("cluster upgrade --dry-run") == (0, "")


@pytest.mark.slow
def test_upgrade_is_incomplete_while_a_node_is_left_on_its_old_version(shoal):
    status, error = shoal("cluster upgrade", worker=None)
    assert (status, mentions(error, "w1")) == (2, True)
    assert shoal("cluster upgrade --dry-run", worker=None) == (0, "")
