"""Writes what a version of Shoal leaves on the disk, as test data for the versions after it: `python -m
integration.state_sample FOLDER`.

A swarm of three managers and a worker with something of every kind; then the state folders of the managers
(without the engine's data), the worker's records, a snapshot, and all objects as that version reads them. Run
it with the version's own tree.
"""

import json
import os
import shutil
import sys
import tarfile
import tempfile
from contextlib import chdir
from pathlib import Path

import msgspec

from manager.raft.open_storage import open_storage
from manager.recovery.recovery import replay_log
from manager.store.snapshot import Snapshot
from node_agent.state.directory import StateDirectory
from testkit.api_client import send_request
from testkit.cluster_rig import REPOSITORY, Cluster, Daemon
from testkit.git_server import Repository, serve_repository
from testkit.images import busybox_archive
from testkit.notification_sink import HTTP_PORT
from testkit.registry import log_in, serve_registry
from testkit.restic_repository import make_repository
from testkit.waits import wait_until

IMAGE = "shoal-lab"
KINDS = ("cluster", "nodes", "services", "templates", "tasks", "networks", "secrets", "configs")
LATER_KINDS = (
    "stacks", "volumes", "certificates", "revisions", "deployments", "environments", "claims", "copies",
)  # fmt: skip
STACK = """
services:
  web:
    image: shoal-lab
    command: sleep 100000
    environment: {LEVEL: info, NAME: "Grüße"}
    networks: {front: {aliases: [www]}, back: {}}
    ports: ["8080:80", "5514:5514/udp"]
    secrets: [{source: key, target: /etc/key, mode: 0400}]
    configs: [settings]
    healthcheck: {test: "true", interval: 5s}
    depends_on: [db]
    deploy: {replicas: 2, labels: {io.shoal.drain-timeout: 3s}, update_config: {order: start-first, monitor: 1s}}
  db:
    image: shoal-lab
    command: sleep 100000
    networks: [back]
    volumes: [data:/data]
    deploy: {placement: {constraints: [node.labels.disk == fast]}, resources: {limits: {memory: 64M}, reservations: {memory: 16M}}}
networks: {front: {attachable: true, labels: {a: b}}, back: {driver_opts: {encrypted: ""}, ipam: {config: [{subnet: 10.77.3.0/24}]}}}
volumes: {data: {labels: {io.shoal.sticky: "true"}}}
secrets: {key: {external: true}}
configs: {settings: {file: settings}}
"""
FORUM = """
services:
  web:
    image: shoal-lab
    init: true
    command: [sh, -c, "${COMMAND}"]
    secrets: [key]
    x-shoal: {web: {routes: [forum.example=80], allow: ["${ALLOW}"]}, update_reserve: true}
  api:
    image: shoal-lab
    init: true
    command: httpd -f
    expose: [80]
    deploy: {update_config: {order: start-first}}
    x-shoal: {update_no_reserve: true}
secrets: {key: {file: key}}
"""
BILLING = """
services:
  api:
    image: shoal-lab
    init: true
    command: sleep 100000
    secrets: [token]
    deploy:
      labels: {io.shoal.egress: "pay.example:443", io.shoal.secret-env: API_TOKEN=token}
secrets: {token: {external: true}}
"""


def main() -> None:
    target = Path(sys.argv[1])
    target.mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix="shoal-sample-"))
    with Cluster("sample", folder, network="10.97.0") as cluster:
        first = bring_up(cluster, busybox_archive(folder))
        fill(first, folder)
        tenth(cluster, first, folder)
        people(first, folder)
        eleventh(first)
        newest(cluster, first, folder)
        add_level_14_objects(first, folder)
        add_level_15_objects(first, folder)
        add_level_16_objects(first, folder)
        add_level_17_objects(first, folder)
        add_level_19_objects(cluster, first, folder)
        add_level_20_objects(first, folder)
        first.shoal("cluster", "snapshot", "save", str(target / "snapshot"))
        for daemon in cluster.daemons.values():
            daemon.stop()
        for name, daemon in cluster.daemons.items():
            with tarfile.open(target / f"{name}.tar.xz", "w:xz") as archive:
                for part in ("format", "swarm", "worker"):
                    if (daemon.folder / "data" / part).exists():
                        archive.add(daemon.folder / "data" / part, part)
        objects = read(first.folder / "data")
        (target / "objects.json").write_text(
            json.dumps(objects, indent=1, sort_keys=True, ensure_ascii=False) + "\n"
        )
    shutil.rmtree(folder, ignore_errors=True)


def bring_up(cluster: Cluster, archive: Path) -> Daemon:
    """Start a swarm with a WireGuard tunnel. Returns its first manager."""
    first = cluster.bring_up(managers=1, workers=0, archive=archive, image=IMAGE)
    # The log would be twice as long if four nodes moved.
    first.shoal("swarm", "update", "--wireguard")
    wait_until(lambda: first.get("/nodes")[0]["Status"]["Addr"] != first.address, what="it has a tunnel")
    for name, role in (("m2", "manager"), ("m3", "manager"), ("w1", "worker")):
        daemon = cluster.add(name).start()
        daemon.import_image(IMAGE, archive, "ENV PATH=/bin")
        cluster.join(daemon, first, role)
    return first


def fill(first: Daemon, folder: Path) -> None:
    docker = first.docker
    docker("node", "update", "--label-add", "disk=fast", "w1")
    docker("secret", "create", "-l", "tier=a", "key", "-", stdin=b"s3cret \x00\xff")
    docker("secret", "create", "unused", "-", stdin=b"nobody reads this")
    (folder / "settings").write_text("colour = Grün\n")
    (folder / "stack.yml").write_text(STACK)
    first.shoal("stack", "deploy", "--detach=false", "-c", str(folder / "stack.yml"), "shop")
    docker("service", "create", "-d", "--name", "each", "--mode", "global", IMAGE, "sleep", "100000")
    docker(
        "service",
        "create",
        "-d",
        "--name",
        "once",
        "--mode",
        "replicated-job",
        "--replicas",
        "2",
        IMAGE,
        "true",
    )
    docker(
        "service", "create", "-d", "--name", "everywhere", "--mode", "global-job", IMAGE, "sh", "-c", "exit 3"
    )
    docker(
        "service",
        "create",
        "--name",
        "moved",
        "--replicas",
        "3",
        "--update-monitor",
        "1s",
        "--publish",
        "mode=host,target=80",
        IMAGE,
        "sleep",
        "9",
    )
    docker("service", "update", "--env-add", "A=1", "--args", "sleep 100000", "moved")
    extended(first)
    docker(
        "service", "create", "-d", "--name", "waits", "--constraint", "node.labels.disk==none", IMAGE, "true"
    )
    docker("run", "-d", "--name", "guest", "--network", "shop_front", IMAGE, "sleep", "100000")
    docker("node", "update", "--availability", "drain", "m3")
    docker("swarm", "update", "--task-history-limit", "3")
    wait_until(
        lambda: not [t for t in first.tasks("each") if t["Status"]["State"] != "running"], what="all is quiet"
    )


def extended(first: Daemon) -> None:
    """What Docker Swarm lacks: docs/reference/service-options.md."""
    create = ("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period", "0s")
    nightly = (
        "--mode",
        "replicated-job",
        "--schedule",
        "0 3 * * *",
        "--timezone",
        "Europe/Berlin",
        "--schedule-overlap",
        "queue",
    )
    first.shoal(*create, "--name", "backup", *nightly, IMAGE, "true")
    first.shoal("service", "run", "backup")
    first.docker("config", "create", "live", "-", stdin=b"a=1")
    files = ("--config", "source=live,target=/live", "--files-in-place", "SIGHUP")
    run = (
        "--shm-size",
        "100m",
        "--security-opt",
        "seccomp=unconfined",
        "--domainname",
        "example.org",
        "--device",
        "/dev/null:/dev/mine",
    )
    wishes = (
        "--autoscale",
        "min=2,max=5,cpu=70%",
        "--update-canary",
        "1",
        "--readiness-tcp",
        "80",
        "--image-from",
        "nodes",
    )
    first.shoal(*create, "--name", "grown", *files, *run, *wishes, IMAGE, "httpd", "-f")
    first.wait_running("grown", 2)
    first.shoal("config", "update", "--quiet", "live", "-", stdin=b"a=2")
    first.shoal("service", "update", "--detach", "--env-add", "TRIED=1", "grown")
    wait_until(lambda: "canary" in first.shoal("service", "why", "grown"), what="a canary is tried")
    steps = ("--pre-start", "true", "--post-start", "true", "--pre-stop", "true")
    first.shoal(*create, "--name", "careful", *steps, IMAGE, "sleep", "100000")
    first.shoal(*create, "--name", "vpn", IMAGE, "sleep", "100000")
    first.shoal(*create, "--name", "fetch", "--sidecar-of", "vpn", IMAGE, "sleep", "100000")
    first.wait_running("careful", 1)
    first.wait_running("fetch", 1)


def tenth(cluster: Cluster, first: Daemon, folder: Path) -> None:
    """What came with feature level 10."""
    create = ("service", "create", "--detach", "--stop-grace-period", "0s")
    first.shoal("swarm", "update", "--keep-logs", "2d,10MB")
    first.shoal("network", "create", "--driver", "overlay", "--ipv6", "both")
    (folder / "files").mkdir()
    files = ("--mount", f"type=bind,source={folder / 'files'},target=/files")
    kept = ("--sticky-path", str(folder / "files"), "--keep-logs", "1d")
    first.shoal(*create, "--no-resolve-image", "--name", "files", *files, *kept, IMAGE, "sleep", "100000")
    first.shoal(
        *create, "--no-resolve-image", "--name", "login", "--web", "login.example=80", IMAGE, "httpd", "-f"
    )
    rules = ("--web-login", "login=80/who,except=/api", "--web-allow", "10.0.0.0/8")
    site = ("--web", "app.example=8443/https", *rules, "--network", "both")
    first.shoal(*create, "--no-resolve-image", "--name", "app", *site, IMAGE, "httpd", "-f", "-p", "8443")
    first.wait_running("files", 1)

    with serve_registry(
        [daemon.host for daemon in cluster.daemons.values()], folder / "registry"
    ) as registry:
        for version in ("1.0", "1.2"):
            first.docker("tag", IMAGE, f"{registry}/web:{version}")
            first.docker(
                "--config", str(log_in(folder / "client")), "push", "--quiet", f"{registry}/web:{version}"
            )
        updates = ("--auto-update", "minor", f"{registry}/web:1.0")
        first.shoal(*create, "--name", "updated", *updates, "sleep", "100000")
        first.shoal("swarm", "update", "--auto-update-at", "@every 1s")
        wait_until(lambda: "web:1.2" in first.docker("service", "ls"), what="a new version is chosen")
        first.shoal("swarm", "update", "--auto-update-at", "0 4 * * *")

    repository = Repository(folder)
    repository.push("first", compose__yaml=f"services: {{web: {{image: {IMAGE}, command: sleep 100000}}}}")
    with serve_repository(repository, host=first.host):
        first.shoal("up", "--detach", "--git", f"{repository.url}#main:compose.yaml")


def people(first: Daemon, folder: Path) -> None:
    """Members of a team, and all that they prove themselves with."""
    first.shoal("team", "create", "--stack", "shop", "--limit-memory", "8G", "shop")
    first.shoal("team", "add", "--role", "deploy", "shop", "ann")
    first.shoal("user", "token", "ann")
    first.shoal("user", "cert", "--output", str(folder / "ann"), "ann")
    first.shoal("user", "password", "ann", stdin=b"purple lamp under seven trees")
    attempt = {"Name": "ann", "Password": "purple lamp under seven trees", "Browser": "Firefox"}
    signed_in = send_request(first.folder / "run" / "console.sock", "POST", "/shoal/sign-in", attempt)
    assert signed_in.status == 200, signed_in.message


def eleventh(first: Daemon) -> None:
    """What came with feature level 11, beside the password and the session of a person."""
    first.shoal("swarm", "update", "--console", "console.example")
    first.shoal("user", "invite", "bob", "--role", "admin")
    first.shoal("network", "create", "--driver", "overlay", "--subnet", "10.77.4.0/24", "lan")
    create = ("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period", "0s")
    place = ("--network", "lan", "--network-ip", "lan=10.77.4.9", "--web", "wiki.example=80")
    first.shoal(*create, "--name", "wiki", *place, "--web-login", "swarm", IMAGE, "httpd", "-f")
    first.docker("node", "update", "--label-add", "disk=fast", "m2")  # another node that could run `db`
    first.shoal("volume", "copy", "--every", "10m", "shop_data")


def newest(cluster: Cluster, first: Daemon, folder: Path) -> None:
    """What came with feature level 12: a lead, default limits, and a problem that the team was told of."""
    inbox, file = cluster.client("inbox"), folder / "inbox"
    program = (sys.executable, "-m", "testkit.notification_sink", inbox.address, str(file))
    inbox.start(*program, log=folder / "log", env={**os.environ, "PYTHONPATH": str(REPOSITORY)})
    wait_until(file.exists, what="the inbox is open")
    limits = ("--default-limit-cpu", "0.5", "--default-limit-memory", "64M")
    first.shoal("team", "update", *limits, "--notify", f"http://{inbox.address}:{HTTP_PORT}", "shop")
    first.shoal("team", "add", "--role", "lead", "shop", "kim")
    nowhere = ("--no-resolve-image", "--constraint", "node.labels.disk==none")
    first.shoal("service", "create", "--detach", *nowhere, "--name", "shop_stuck", IMAGE, "true")
    wait_until(lambda: "shop_stuck" in file.read_text(), what="the team is told")


def add_level_14_objects(first: Daemon, directory: Path) -> None:
    """Add rollout limits, HTTP settings, another address pool, a backup policy and a cluster backup."""
    limits = ("--update-progress-deadline", "20m", "--update-max-error-rate", "10%")
    first.shoal(
        "service", "update", "--detach", *limits, "--web-rate-limit", "20/s", "--web-log", "off", "wiki"
    )
    first.shoal("swarm", "update", "--default-addr-pool", "10.72.0.0/13,10.56.0.0/13")
    make_repository(directory / "backups", "night")
    (directory / "keys").write_text("RESTIC_PASSWORD=night\n")
    files = ("--recovery-file", str(directory / "recovery"), "--credentials", str(directory / "keys"))
    first.shoal("cluster", "backup", "enable", str(directory / "backups"), *files)
    first.shoal("volume", "backup", "--schedule", "0 3 * * *", "--keep", "10 7d", "shop_data")


def add_level_15_objects(first: Daemon, directory: Path) -> None:
    """Add a node's own WireGuard port, revisions with the files of a writable mount, and one with an origin."""
    (directory / "checkout").mkdir()
    checkout = Repository(directory / "checkout")
    (checkout.tree / "code").mkdir()
    text = f"services: {{app: {{image: {IMAGE}, init: true, command: sleep 100000, volumes: [./code:/app]}}}}"
    with serve_repository(checkout, host=first.host):
        for version in ("one", "two"):
            checkout.push(f"Release {version}", compose__yaml=text, **{"code/main": version})
            first.shoal("up", "--detach", "-p", "notes", "--git", f"{checkout.url}#main:compose.yaml")
    first.shoal("up", "--detach", "-p", "draft", "-f", str(checkout.tree / "compose.yaml"))
    first.shoal("node", "update", "--wireguard-port", "51821", "w1")


def add_level_16_objects(first: Daemon, directory: Path) -> None:
    """Add a node timeout, HTTP rewrites, an edited hook, a changed password and a sync with stored files."""
    first.shoal("swarm", "update", "--node-down-after", "30s")
    rewrites = ("--web-strip-prefix", "--web-header", "X-Frame-Options=DENY")
    first.shoal("service", "update", "--detach", "--web", "wiki.example/docs=80", *rewrites, "wiki")
    first.shoal("service", "update", "--pre-start", "echo edited", "careful")
    (directory / "ledger").mkdir()
    checkout = Repository(directory / "ledger")
    files = {
        ".gitignore": ".env\n",
        "compose.yaml": f"services: {{db: {{image: {IMAGE}, init: true, command: sleep 100000}}}}",
        "prod.yaml": "services: {db: {env_file: .env, volumes: [data:/data]}}\nvolumes: {data: {}}",
    }
    checkout.push("First release", **files)
    selection = ("-f", str(checkout.tree / "compose.yaml"), "-f", str(checkout.tree / "prod.yaml"))
    for password in ("first", "second"):
        (checkout.tree / ".env").write_text(f"PASSWORD={password}\n")
        first.shoal("up", "--detach", "-p", "ledger", *selection)
    with serve_repository(checkout, host=first.host), chdir(checkout.tree):
        first.shoal("up", "-p", "ledger", *selection, "--local-files", "--git", f"{checkout.url}#main")


def add_level_17_objects(first: Daemon, directory: Path) -> None:
    """Add an upload quota, stored variables, and a release that is held, with a reserve, for its allowlist."""
    first.shoal("team", "update", "--limit-images", "2G", "shop")
    (directory / "forum").mkdir()
    with chdir(directory / "forum"):
        Path("compose.yaml").write_text(FORUM)
        Path("key").write_text("stored key")
        first.shoal("project", "env", "import", "key")
        first.shoal("project", "env", "set", "COMMAND=httpd -f", "ALLOW=10.0.0.0/8")
        first.shoal("up", "--detach")
        first.shoal(
            "project", "env", "set", "COMMAND=timeout 30 httpd -f; sleep 100000", "ALLOW=10.97.0.0/16"
        )
        first.shoal("up", "--detach")
        first.shoal("project", "env", "set", "WAITING=Grüße")
    wait_until(
        lambda: first.get("/services/forum_web")["UpdateStatus"]["State"] == "paused",
        what="the release is held",
        seconds=180,
    )


def add_level_19_objects(cluster: Cluster, first: Daemon, directory: Path) -> None:
    """Add default pins, a stale copy, an external volume, a kill for memory, a LAN and an exempt Git sync."""
    create = ("service", "create", "--no-resolve-image", "--stop-grace-period", "0s")
    archive = busybox_archive(directory)
    for daemon in cluster.daemons.values():
        daemon.import_image("localhost/postgres", archive, "ENV PATH=/bin", 'CMD ["sleep", "100000"]')
    replicas = ("--replicas", "2", "--replicas-max-per-node", "1", "--mount", "source=rows,target=/data")
    first.shoal(*create, "--name", "rows", *replicas, "localhost/postgres")
    first.shoal(*create, "--name", "diary", "--mount", "source=diary,target=/data", IMAGE, "sleep", "100000")
    (task,) = first.tasks("diary")
    first.shoal("volume", "move", "diary", "m2" if task["NodeID"] == first.get("/nodes/m1")["ID"] else "m1")
    (directory / "disk").mkdir()
    options = ("--opt", "type=none", "--opt", "o=bind", "--opt", f"device={directory / 'disk'}")
    first.docker("volume", "create", *options, "uploads")
    hungry = ("--limit-memory", "16M", IMAGE, "sh", "-c", "sleep 2; tail /dev/zero; sleep 100000")
    first.shoal(*create, "--name", "hungry", "--mount", "source=uploads,target=/data", *hungry)
    lan = ("--subnet", "192.168.77.0/24", "--ip-range", "192.168.77.48/28", "--opt", "parent=eth0")
    first.docker("network", "create", "--config-only", *lan, "wired")
    macvlan = ("--driver", "macvlan", "--scope", "swarm", "--config-from", "wired")
    first.docker("network", "create", *macvlan, "office")
    first.shoal(*create, "--name", "printer", "--network", "office", IMAGE, "sleep", "100000")
    (directory / "tools").mkdir()
    checkout = Repository(directory / "tools")
    checkout.push(
        "First release", compose__yaml=f"services: {{app: {{image: {IMAGE}, command: sleep 100000}}}}"
    )
    with serve_repository(checkout, host=first.host):
        first.shoal(
            "up", "--detach", "-p", "tools", "--unrestricted", "--git", f"{checkout.url}#main:compose.yaml"
        )


def add_level_20_objects(first: Daemon, directory: Path) -> None:
    """Add a run of Docker's CLI, a grant, new options and defaults, and the backups of further copies."""
    first.docker("secret", "create", "token", "-", stdin=b"pay me")
    (directory / "billing.yml").write_text(BILLING)
    file = ("--compose-file", str(directory / "billing.yml"))
    first.docker("stack", "deploy", "--detach=false", "--resolve-image", "never", *file, "billing")
    first.shoal("team", "create", "--stack", "billing", "billing")
    first.shoal("team", "grant", "billing", "billing")
    first.shoal("swarm", "update", "--carry-limit", "2G", "--log-driver", "json-file")
    first.shoal("service", "update", "--detach", "--web-http2", "--web-visit", "off", "wiki")
    first.shoal("volume", "backup", "--schedule", "off", "uploads")
    first.shoal("cluster", "backup", "run")


def unpack(sample: Path, node: str, into: Path) -> Path:
    """The state folder that a node of a sample had."""
    with tarfile.open(sample / f"{node}.tar.xz") as archive:
        archive.extractall(into)
    return into


def read(root: Path) -> dict[str, list[object]]:
    """All objects in a manager's folder, by kind."""
    state = StateDirectory(root)
    try:
        facts = state.load_metadata()
        assert facts is not None
        storage = open_storage(state.raft_dir, key=state.keys.ensure_log_key(b""), cluster=facts.cluster_id)
        try:
            return described(replay_log(storage))
        finally:
            storage.close()
    finally:
        state.close()


def described(snapshot: Snapshot) -> dict[str, list[object]]:
    """As JSON has them, in the order of their ids."""
    found: dict[str, list[object]] = {}
    for kind in KINDS:
        table = {"": snapshot.cluster} if kind == "cluster" else getattr(snapshot, kind)
        found[kind] = msgspec.json.decode(msgspec.json.encode([table[key] for key in sorted(table)]))
    for kind in LATER_KINDS:
        if table := getattr(snapshot, kind):  # the first formats have none
            found[kind] = msgspec.json.decode(msgspec.json.encode([table[key] for key in sorted(table)]))
    if snapshot.secret_history:  # of secrets and configs; the first formats have none
        found["earlier_data"] = msgspec.json.decode(
            msgspec.json.encode(sorted(snapshot.secret_history.items()))
        )
    return found


if __name__ == "__main__":
    main()
