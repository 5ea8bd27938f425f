"""No response reveals a credential that is part of a setting, and a client that writes one back keeps it."""

import time
from unittest.mock import MagicMock

import pytest

from integration.ingress.test_web_proxy import Echo, Server
from shoal_common.api.cluster_settings import CLUSTER_SETTINGS, LABELS
from testkit.api_client import send_request
from testkit.cluster_rig import Cluster
from testkit.commands import CommandFailed
from testkit.forked_cli import shoal
from testkit.inventory.daemon_routes import daemon_routes
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
SECRET = "swordfish"
URLS = (f"https://ann:{SECRET}@localhost:9/", f"https://localhost:9/?token={SECRET}")
FORMS = ("{}", "rest:{}", "issuer={},client=shoal", "cloudflare={}", "nodes={}")
"""How settings embed a value."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster("masks", tmp_path_factory.mktemp("masks"), network="10.189.0") as cluster:
        cluster.bring_up(managers=1, workers=0)
        yield cluster


def update(manager, removed=CLUSTER_SETTINGS, **spec):
    """By default, this removes the settings that the spec omits."""
    version = manager.get("/swarm")["Version"]["Index"]
    removals = "".join(f"&removeLabel={label}" for label in removed)
    return send_request(manager, "POST", f"/swarm/update?version={version}{removals}", spec)


def list_leaks(manager):
    """Return the routes that reveal the secret. A snapshot is a copy of the state, with all its secrets."""
    routes = daemon_routes(MagicMock(), MagicMock())
    paths = {route.pattern for route in routes if route.method == "GET" and "{" not in route.pattern}
    paths -= {"/events", "/shoal/progress", "/shoal/snapshot"}
    paths |= {f"/events?since=1&until={time.time():.0f}", "/services/site", "/shoal/services/site/why"}
    return [path for path in sorted(paths) if SECRET in str(send_request(manager, "GET", path).body)]


def test_every_setting_masks_or_rejects_a_credential(manager):
    manager.shoal("service", "create", "-d", "--name=site", "--web=site.test=80", "localhost/absent")
    labels = {**manager.get("/swarm")["Spec"]["Labels"], LABELS["acme-email"]: "ann@example.org"}
    labels |= {LABELS["acme-server"]: "https://localhost:9/", LABELS["backup-keys"]: "keys"}
    labels |= {LABELS["backup-repository"]: "rest:https://localhost:9/"}
    assert update(manager, Labels=labels).status == 200
    accepted = set()
    for name in CLUSTER_SETTINGS:
        for value in (form.format(url) for form in FORMS for url in URLS):
            if update(manager, Labels={**labels, name: value}).status == 200:
                accepted.add(name)
                assert list_leaks(manager) == [], (name, value)
    assert accepted == {LABELS["acme-server"], LABELS["notify"]}

    # Failures of the features that use them, and the settings that Docker defines.
    external_ca = {"Protocol": "cfssl", "URL": URLS[0], "Options": {"token": SECRET}}
    log_driver = {"Name": "splunk", "Options": {"splunk-token": SECRET, "max-size": "1m"}}
    response = update(
        manager,
        Labels={**labels, **dict.fromkeys(accepted, URLS[0])},
        CAConfig={"ExternalCAs": [external_ca]},
        TaskDefaults={"LogDriver": log_driver},
    )
    assert response.status == 200
    tested = shoal("-H", manager.url, "swarm", "update", "--notify-test")
    assert b"localhost:9" in tested.stdout + tested.stderr
    assert SECRET.encode() not in tested.stdout + tested.stderr
    wait_until(lambda: "site.test" in str(manager.get("/shoal/status")), what="the certificate is reported")
    assert list_leaks(manager) == []

    before = manager.get("/swarm")["Spec"]
    assert before["TaskDefaults"]["LogDriver"]["Options"]["max-size"] == "1m"
    manager.docker("swarm", "update", "--task-history-limit", "5")
    assert manager.get("/swarm")["Spec"] == before  # A mask that was stored would get a mask of its own.
    labels[LABELS["acme-email"]] = labels[LABELS["acme-server"]] = ""
    assert update(manager, Labels=labels, CAConfig={"ExternalCAs": []}).status == 200


def test_receivers_outlast_dockers_update_and_are_removed_by_either_form(manager, request):
    paths = []

    class Webhook(Echo):
        def do_POST(self):  # noqa: N802
            paths.append(self.path)
            self.rfile.read(int(self.headers["Content-Length"]))
            self.do_GET()

    with manager.host.inside():
        request.addfinalizer(Server((manager.address, 8025), Webhook).end)
    urls = [f"http://{manager.address}:8025/{SECRET}{number}" for number in range(3)]

    def list_notified():
        paths.clear()
        manager.shoal("swarm", "update", "--notify-test")
        return [number for number in range(3) if f"/{SECRET}{number}" in paths]

    def list_masks():
        return manager.get("/swarm")["Spec"]["Labels"][LABELS["notify"]].split()

    manager.shoal("swarm", "update", *(f"--notify=deploys={url}" for url in urls))
    manager.docker("swarm", "update", "--task-history-limit", "7")
    manager.shoal("swarm", "update", "--notify", f"nodes,deploys={urls[2]}")
    assert [mask.partition("=")[0] for mask in list_masks()] == ["deploys", "deploys", "nodes,deploys"]
    assert list_notified() == [0, 1, 2]
    first = list_masks()[0]
    manager.shoal("swarm", "update", "--notify-rm", first, "--notify-rm", urls[2])
    with pytest.raises(CommandFailed, match="no receiver has this URL"):
        manager.shoal("swarm", "update", "--notify-rm", urls[2])
    with pytest.raises(CommandFailed, match="masked value"):
        manager.shoal("swarm", "update", "--notify", first)
    assert list_notified() == [1]


def test_a_client_that_sends_its_own_labels_deletes_no_setting(manager):
    def fetch_labels():
        return manager.get("/swarm")["Spec"]["Labels"]

    flags = ("--allow-privileged=false", "--allow-host-path=/srv", f"--notify={URLS[0]}", "--share-images")
    manager.shoal("swarm", "update", *flags)
    settings = fetch_labels()
    for labels in ({"env": "prod"}, {}, None, {"team": "a", LABELS["keep-logs"]: "14d"}):
        assert update(manager, removed=(), Labels=labels).status == 200
        assert fetch_labels() == settings | (labels or {})
    with pytest.raises(CommandFailed, match="privileged"):
        manager.shoal("service", "create", "-d", "--no-resolve-image", "--privileged", "localhost/absent")

    assert update(manager, removed=[LABELS["keep-logs"]], Labels={}).status == 200
    assert fetch_labels() == settings
    manager.shoal("swarm", "update", "--forbid-host-path=/srv", "--allow-privileged")
    assert LABELS["allow-host-paths"] not in fetch_labels()


def test_a_client_that_sends_its_own_node_labels_deletes_no_setting(manager):
    def fetch_labels():
        return manager.get("/nodes/m1")["Spec"]["Labels"]

    def replace_labels(availability):
        version = manager.get("/nodes/m1")["Version"]["Index"]
        spec = {"Role": "manager", "Availability": availability, "Labels": {"rack": "2"}}
        assert send_request(manager, "POST", f"/nodes/m1/update?version={version}", spec).status == 200

    settings = {"io.shoal.relay": "true", "io.shoal.wireguard-port": "51999"}
    flags = [f"--label-add={key}={value}" for key, value in {**settings, "zone": "a"}.items()]
    manager.shoal("node", "update", "--detach", *flags, "--availability=drain", "--order=stop-first", "m1")
    replace_labels("drain")
    assert fetch_labels() == {**settings, "io.shoal.drain-order": "stop-first", "rack": "2"}
    replace_labels("active")
    assert fetch_labels() == {**settings, "rack": "2"}
    manager.docker("node", "update", "--label-rm=io.shoal.relay", "m1")
    manager.shoal("node", "update", "--label-rm=io.shoal.wireguard-port", "m1")
    assert fetch_labels() == {"rack": "2"}


def test_requests_that_can_never_work_are_refused_with_the_reason(manager):
    volume = {"Name": "db", "Driver": "csi", "ClusterVolumeSpec": {"AccessMode": {"Scope": "single"}}}
    for method, path in (("POST", "/volumes/create"), ("PUT", "/volumes/db?version=1")):
        response = send_request(manager, method, path, volume, version="1.43")
        assert (response.status, "cluster volumes" in response.message) == (501, True)
    assert manager.docker("volume", "create", "db").strip() == "db"
    for flag, reason in (
        ("--mount=type=cluster,src=db,dst=/d", "cluster volumes"),
        ("--mount=type=npipe,src=db,dst=/d", "Windows"),
        ("--isolation=hyperv", "Windows"),
        ("--credential-spec=file://a", "Windows"),
    ):
        with pytest.raises(CommandFailed, match=reason):
            manager.shoal("service", "create", "-d", "--no-resolve-image", flag, "localhost/absent")
