"""`shoal cluster upgrade` takes three managers and a worker from the previous release, under traffic.

The cluster runs a project, a stack, a Git sync, and a stack from Docker's CLI with PostgreSQL. They must all outlast
the upgrade and their next deployment. The tests run in order, each on the previous result.
"""

import re
import shutil
from contextlib import ExitStack, contextmanager
from functools import partial

import pytest

from integration.installation import test_provision
from integration.installation.test_provision import says
from testkit.cloud_lab import Cloud
from testkit.git_server import Repository, serve_repository
from testkit.images import busybox_archive
from testkit.netlab import Lab
from testkit.postgres import INSTALL, PostgresClients, is_installed, postgres_archive
from testkit.releases import PREVIOUS_RELEASE, REFUSED_RELEASE
from testkit.traffic import HOST_NAME, Traffic
from testkit.waits import wait_until

pytestmark = [*test_provision.pytestmark, pytest.mark.skipif(not is_installed(), reason=f"needs `{INSTALL}`")]
DOCKERFILE = """\
FROM scratch
ADD root.tar /
COPY index.html /www/
COPY relay /www/cgi-bin/
COPY start /bin/
ENV PATH=/bin
CMD ["/bin/sh", "/bin/start"]
"""
START = """\
trap 'exit 0' TERM
hostname >/www/name
httpd -h /www
while true; do echo $((line += 1)); sleep 1; done
"""
RELAY = """\
#!/bin/sh
peer=$(wget -qO- http://web/name) || exec printf 'Status: 502 Bad Gateway\\r\\n\\r\\n'
body="$(hostname) $peer"
printf 'Content-Length: %d\\r\\nConnection: close\\r\\n\\r\\n%s' ${#body} "$body"
"""
"""Calls a replica through DNS and the VIP, and responds with the names of both."""
IDLE = "init: true, command: sleep 100000"
COMPOSE_FILE = f"""\
services:
  web:
    build: .
    image: localhost/web
    pull_policy: build
    ports: ["8000:80"]
    expose: [80]
    volumes: [./conf/key:/etc/site.conf:ro]
    deploy: {{mode: global}}
    x-shoal: {{web: [{HOST_NAME}=80], readiness: {{http: 80/name}}}}
  migrate: {{image: localhost/box, command: "true"}}
  db:
    image: localhost/box
    init: true
    command: sleep 100000
    restart: unless-stopped
    expose: [5432]
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
    pre_start: [{{command: "true"}}]
    env_file: .env
    secrets: [key]
    volumes: [data:/data, ./conf:/conf:ro, ./uploads:/uploads, /anonymous]
volumes: {{data: {{labels: {{owner: shop}}}}}}
secrets: {{key: {{file: conf/key}}}}
"""
STACK_FILE = f"""\
services:
  queue:
    image: localhost/box
    init: true
    command: sh -c 'echo queue >/jobs/index.html; exec httpd -f -h /jobs'
    hostname: queue
    secrets: [key]
    volumes: [jobs:/jobs]
    x-shoal: {{web: [queue.{HOST_NAME}=80]}}
volumes: {{jobs: }}
secrets: {{key: {{file: conf/key}}}}
"""
STACK_FILES = {
    "stack.yml": STACK_FILE,
    "production.yml": "services: {queue: {deploy: {restart_policy: {delay: 1s}}, ulimits: {core: 0}}}",
}
DOCKER_STACK_FILE = f"""\
services:
  postgres:
    image: localhost/postgres:15
    command: sh /start
    hostname: postgres
    environment: {{PGDATA: /data}}
    ports: ["5432:5432"]
    secrets: [password]
    volumes: [data:/data]
  admin:
    image: localhost/box
    init: true
    command: sh -c 'echo admin >/index.html; exec httpd -f -h /'
    secrets: [password]
    deploy: {{labels: {{io.shoal.web: admin.{HOST_NAME}=80}}}}
volumes: {{data: }}
secrets: {{password: {{file: /etc/debian_version}}}}
"""
SYNCED_FILE = f"services: {{docs: {{image: localhost/box, {IDLE}, volumes: ['./www:/www:ro']}}}}"
DEPLOY_STACK = ("stack", "deploy", "--detach=false", "-c", "stack.yml", "-c", "production.yml", "tools")


@pytest.fixture(scope="module")
def cloud(tmp_path_factory):
    with Lab("previous") as lab:
        cloud = Cloud(lab, tmp_path_factory.mktemp("previous"), zones=1)
        try:
            yield cloud
        finally:
            cloud.destroy_servers()


@pytest.fixture(scope="module")
def old_client(cloud):
    return cloud.install_release(PREVIOUS_RELEASE)


@pytest.fixture(scope="module")
def repository(cloud):
    repository = Repository(cloud.directory)
    (repository.tree / "www").mkdir()
    (repository.tree / "www/index").symlink_to("page")
    repository.push("First", compose__yaml=SYNCED_FILE, **{"www/page": "one"})
    with serve_repository(repository, host=cloud.shoal.host):
        yield repository


def release(cloud, client, text):
    (cloud.directory / "app/index.html").write_text(text)
    client("up", "-d", "--build")


def deploy_with_docker(cloud):
    docker = "/opt/wheels/docker -H unix:///run/shoal/shoal.sock"
    command = f"{docker} stack deploy --detach=false -c - books >&2"
    cloud.servers["m1"].run(command, stdin=DOCKER_STACK_FILE.encode())


def visit(cloud):
    """Return the pages that the hostname and the published port serve on all nodes."""
    return {
        cloud.shoal.fetch("-H", f"Host: {HOST_NAME}", f"{server.address}:{port}")
        for server in cloud.servers.values()
        for port in (80, 8000)
    }


def list_builds(cloud):
    return {name: server.run("cat /opt/shoal/lib/shoal-build-id") for name, server in cloud.servers.items()}


@contextmanager
def undisturbed_application(cloud, other_hosts=()):
    """Send requests through every node. None may fail, and no container may restart."""
    containers, addresses = cloud.list_containers(), [server.address for server in cloud.servers.values()]
    load = partial(Traffic, cloud.shoal.host, addresses, one_shot_clients=1, pause=0.3)
    loads = [
        load(port=8000, target="/cgi-bin/relay", keep_alive_clients=0),
        load(port=80, target="/", keep_alive_clients=1),
        *(load(port=80, target="/", keep_alive_clients=0, host_name=host, pause=1) for host in other_hosts),
    ]
    with ExitStack() as stack:
        for traffic in loads:
            stack.enter_context(traffic)
        yield
    print(f"{sum(len(traffic.samples) for traffic in loads)} requests")
    for traffic in loads:
        assert traffic.failures == []
        assert {sample.via for sample in traffic.samples} == set(addresses)
    assert cloud.list_containers() == containers


@contextmanager
def undisturbed_stacks(cloud):
    """Also visit the stacks' hostnames, and write to the database over one connection."""
    database = PostgresClients(cloud.shoal, [*cloud.servers.values()])
    with database.writers(), undisturbed_application(cloud, (f"queue.{HOST_NAME}", f"admin.{HOST_NAME}")):
        yield
    print(f"{len(database.acknowledged)} transactions")
    assert database.acknowledged == list(range(len(database.acknowledged)))  # a failure would leave a gap
    assert database.lost() == set()


@contextmanager
def failing_self_test(server):
    """Make a new daemon's request to its own HTTP ingress fail. Visitors are not affected."""
    rule = "ip daddr 127.0.0.1 tcp dport 80 reject with tcp reset"
    server.run(f"nft 'table ip fault {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}'")
    try:
        yield
    finally:
        server.run("nft delete table ip fault")


def test_the_previous_release_sets_up_a_cluster(cloud, old_client, repository):
    app = cloud.directory / "app"
    shutil.copy(busybox_archive(cloud.directory), app / "root.tar")
    files = {"Dockerfile": DOCKERFILE, "start": START, "relay": RELAY}
    files |= {"compose.yaml": COMPOSE_FILE, ".env": "PW=first", "conf/key": "key", "uploads/photo": "photo"}
    for name, text in (files | STACK_FILES).items():
        (app / name).parent.mkdir(exist_ok=True)
        (app / name).write_text(text)
    (app / "relay").chmod(0o755)
    shutil.copy(postgres_archive(cloud.directory), app / "postgres.tar")
    (app / ".dockerignore").write_text("postgres.tar")
    shutil.copy(shutil.which("docker"), cloud.directory / "wheels")
    for port in (8000, 5432):
        cloud.open_port(port)
    cloud.create_cluster(old_client, "m1", "m2", "m3", "w1")
    old_client("swarm", "update", "--share-images")
    old_client("import", "--change", "ENV PATH=/bin", "root.tar", "localhost/box")
    old_client("import", "--change", "ENV PATH=/bin", "postgres.tar", "localhost/postgres:15")
    for text in ("one", "two"):
        release(cloud, old_client, text)
    old_client(*DEPLOY_STACK)
    deploy_with_docker(cloud)
    old_client("up", "--git", f"{repository.url}#main:compose.yaml")
    wait_until(lambda: visit(cloud) == {"two"}, what="every node serves the release", every=1)
    wait_until(
        lambda: sum(map(len, cloud.list_containers().values())) == 9,
        what="the first release has stopped",
        every=1,
    )


def test_a_worker_of_the_release_before_stops_the_upgrade_before_any_change(cloud, old_client):
    late = cloud.rent("late")
    cloud.install_release(REFUSED_RELEASE)("node", "add", f"root@{late.address}")
    builds = list_builds(cloud)
    output = cloud.shoal("cluster", "upgrade", status=1)
    assert says(output, "older than", "late", "stop the daemons of all nodes")
    assert list_builds(cloud) == builds
    assert cloud.servers["m1"].run("ls /var/lib/shoal/upgrade 2>&- || true") == ""
    cloud.servers.pop("late").power_off()
    old_client("node", "rm", "--force", "late")
    wait_until(lambda: visit(cloud) == {"two"}, what="every node serves the release", every=1)


def test_a_rejected_manager_returns_to_the_previous_release(cloud):
    # On a busy machine, any manager may have become the leader.
    name = re.search(r"(\w+) \(manager\)", cloud.shoal("cluster", "upgrade", "--dry-run"))[1]
    builds = list_builds(cloud)
    with undisturbed_stacks(cloud), failing_self_test(cloud.servers[name]):
        assert says(cloud.shoal("cluster", "upgrade", status=1), "halted", name, "HTTP ingress", "restored")
    assert list_builds(cloud) == builds
    cloud.shoal("cluster", "upgrade", "--cancel")


def test_the_upgrade_fails_no_request_and_restarts_no_container(cloud):
    builds = list_builds(cloud)
    with undisturbed_stacks(cloud):
        assert says(cloud.shoal("cluster", "upgrade"), "w1: upgraded", "complete")
        cloud.shoal("status")
    assert set(list_builds(cloud).values()).isdisjoint(builds.values())


def test_the_old_client_cannot_downgrade_the_cluster(cloud, old_client):
    assert says(old_client("cluster", "upgrade", status=1), "newer version", "Upgrade the client")


def test_unchanged_deployments_disturb_nothing_with_any_client(cloud, old_client, repository):
    with undisturbed_stacks(cloud):
        deploy_with_docker(cloud)
        for client in (cloud.shoal, old_client):
            client("up", "-d")
            client(*DEPLOY_STACK)
            commit = repository.push("Change nothing")
            assert commit[:7] in client("stack", "sync", "ops")
        cloud.shoal("stack", "status", "--wait", "books")
        cloud.shoal("status")


def test_revisions_from_before_the_upgrade_are_restored(cloud, repository):
    cloud.shoal("stack", "rollback", "--to", "1", "app")
    wait_until(lambda: visit(cloud) == {"one"}, what="every node serves the first release", seconds=10)
    repository.push("Second", **{"www/page": "two"})
    for command, page in ((("sync",), "two"), (("rollback", "--to", "1"), "one")):
        cloud.shoal("stack", *command, "ops")
        assert cloud.shoal("exec", "ops_docs.1", "cat", "/www/index") == page
