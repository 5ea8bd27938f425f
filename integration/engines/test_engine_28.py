"""The core on Docker 28, beside the installed engine: services over two nodes, published ports, exec, logs,
`network connect`, restarts.

One node has Docker's own image store, the other containerd's. All tests run there with `make test-integration
ENGINE=28` or 28-containerd.
"""

import json
import os
import resource
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from integration.access.source_checks import check_is_complete
from integration.conftest import IMAGE
from node_agent.engine_setup.partial_export import PartialExportStore
from node_agent.host_tools.purge.foreign_objects import find_foreign_objects
from node_agent.image_gc.collector import ImageCollector
from node_agent.image_gc.engine_images import EngineImages
from node_agent.image_gc.ledger import ImageLedger
from node_agent.image_gc.plan import History, ImageRecord
from shoal_common.aio.clock import SystemClock
from shoal_common.api.images.image_gc import RetentionResponse
from testkit.api_client import get, send_request
from testkit.assertions import mentions
from testkit.cluster_rig import REPOSITORY, Cluster, Daemon
from testkit.commands import run
from testkit.engine_choice import skip_without_dockerd
from testkit.images import saved_image
from testkit.netlab import Host
from testkit.registry import push, serve_registry
from testkit.waits import wait_until
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.client import EngineClient
from worker.engines.docker.image_store import ContainerdLocation
from worker.engines.docker.images import DockerImages
from worker.engines.image_pulls import ImagePuller
from worker.engines.processes import identify_process
from worker.interfaces import NoSuchImage, PullRateLimited

pytestmark = [pytest.mark.root, pytest.mark.engine]
PROGRAMS = REPOSITORY / ".engines" / "28" / "bin"
CLI_29 = REPOSITORY / ".engines" / "cli-29" / "bin" / "docker"
CONTAINERD_IMAGES = ("--engine-option", 'features={"containerd-snapshotter": true}')
SERVES = ("sh", "-c", "echo $HOSTNAME begins; while true; do echo $HOSTNAME | nc -l -p 8000; done")


@pytest.fixture(scope="module")
def swarm(archive: Path) -> Iterator[Cluster]:
    """A manager and a worker with a task of `web` each, and an attachable network."""
    skip_without_dockerd()
    if not PROGRAMS.exists():
        pytest.skip("needs Docker 28 (packaging/engines.sh 28)")
    folder = Path(tempfile.mkdtemp(prefix="shoal-engine28-"))
    with pytest.MonkeyPatch.context() as patch, Cluster("engine28", folder, network="10.91.0") as cluster:
        patch.setenv("PATH", f"{PROGRAMS}:{os.environ['PATH']}")
        manager = cluster.bring_up(managers=1, workers=0, archive=archive, image=IMAGE)
        worker = cluster.add("w1").start(*CONTAINERD_IMAGES)
        worker.import_image(IMAGE, archive, "ENV PATH=/bin")
        cluster.join(worker, manager, "worker")
        manager.docker("network", "create", "--driver", "overlay", "--attachable", "front")
        where = ("--mode", "global", "--network", "front", "--publish", "8080:8000")
        manager.docker(
            "service", "create", "--detach", "--no-resolve-image", "--name", "web", *where, IMAGE, *SERVES
        )
        manager.wait_running("web", 2)
        yield cluster
    shutil.rmtree(folder, ignore_errors=True)


def tasks(swarm: Cluster) -> set[str]:
    """What they answer with."""
    return {
        task["Status"]["ContainerStatus"]["ContainerID"][:12]
        for task in swarm.daemons["m1"].wait_running("web", 2)
    }


def asked(daemon: Daemon, container: str, address: str) -> str:
    return daemon.docker("exec", container, "sh", "-c", f"echo | nc -w 3 {address} 8000")


def answers(client: Host, daemon: Daemon) -> str:
    return client.run("sh", "-c", f"echo | busybox nc -w 3 {daemon.address} 8080 || true").strip()


def test_both_nodes_run_this_engine_and_serve_every_task(swarm: Cluster) -> None:
    client = swarm.client()
    for daemon in swarm.daemons.values():
        assert int(daemon.engine("version", "--format", "{{.Server.Version}}").partition(".")[0]) >= 28
        heard: set[str] = set()
        wait_until(
            lambda daemon=daemon, heard=heard: heard.add(answers(client, daemon)) or heard >= tasks(swarm),
            what="both answer",
        )


def test_commands_and_logs_reach_the_tasks_of_both_nodes(swarm: Cluster) -> None:
    manager = swarm.daemons["m1"]
    for task in tasks(swarm):
        assert manager.docker("exec", task, "hostname") == task
        wait_until(
            lambda task=task: asked(manager, task, "web") in tasks(swarm),
            what="it reaches the service by name",
        )
    said = manager.docker("service", "logs", "--raw", "web").splitlines()
    assert {f"{task} begins" for task in tasks(swarm)} <= set(said)


@pytest.mark.soak
def test_a_container_that_joins_a_network_is_reached_from_the_other_node(swarm: Cluster) -> None:
    manager, worker = swarm.daemons["m1"], swarm.daemons["w1"]
    worker.docker("run", "--detach", "--name", "late", "--hostname", "late", IMAGE, *SERVES)
    worker.docker("network", "connect", "front", "late")
    address = worker.docker("inspect", "--format", "{{.NetworkSettings.Networks.front.IPAddress}}", "late")
    (here,) = manager.engine("ps", "--quiet", "--filter", "label=com.docker.swarm.service.name=web").split()
    wait_until(lambda: asked(manager, here, address) == "late", what="it answers")
    worker.docker("restart", "--time", "0", "late")
    wait_until(lambda: asked(manager, here, address) == "late", what="it answers after a restart")
    worker.docker("rm", "--force", "late")


def test_a_task_gets_its_platforms_image_though_that_of_another_is_there(
    swarm: Cluster, tmp_path: Path
) -> None:
    manager, worker = swarm.daemons["m1"], swarm.daemons["w1"]
    own = worker.get("/version")["Arch"]
    other = "arm64" if own == "amd64" else "amd64"
    with serve_registry([worker.host], tmp_path) as address:
        image = saved_image(tmp_path, "app", {"Env": ["PATH=/bin"]})
        digest = push(worker.host, image, "app:1", platforms=(f"linux/{own}", f"linux/{other}"))
        worker.docker("pull", "--platform", f"linux/{other}", f"{address}/app@{digest}")
        where = (
            "--detach",
            "--no-resolve-image",
            "--stop-grace-period",
            "0s",
            "--constraint",
            "node.hostname==w1",
        )
        manager.docker(
            "service", "create", "--name", "app", *where, f"{address}/app:1@{digest}", "sleep", "1000"
        )
        (task,) = manager.wait_running("app", 1)
    container = worker.get(f"/containers/{task['Status']['ContainerStatus']['ContainerID']}/json")
    assert container["ImageManifestDescriptor"]["platform"]["architecture"] == own
    manager.docker("service", "rm", "app")
    wait_until(
        lambda: not worker.engine("ps", "-aq", "--filter", "label=com.docker.swarm.service.name=app"),
        what="its container is gone",
    )
    theirs = find_foreign_objects(
        worker.get("/containers/json?all=1"),
        worker.get("/volumes")["Volumes"] or (),
        worker.get("/images/json"),
    )
    assert theirs.images == (), "what services pulled is nobody's"


async def test_limit_on_layer_downloads_is_temporary_in_any_wording(swarm: Cluster, tmp_path: Path) -> None:
    worker = swarm.daemons["w1"]
    with (
        serve_registry([worker.host], tmp_path) as address,
        closing(EngineClient(parse_engine_address(worker.engine_url))) as client,
    ):
        digest = push(worker.host, saved_image(tmp_path, "late", {"Env": ["LATE=1"]}), "late:1")
        puller = ImagePuller(DockerImages(client), SystemClock())
        (tmp_path / "layer-limit").touch()
        with pytest.raises(PullRateLimited):
            await puller.ensure(f"{address}/late@{digest}", registry_auth="")
        with pytest.raises(NoSuchImage) as missing:
            await puller.ensure(f"{address}/late:2", registry_auth="")
        assert missing.type is NoSuchImage


async def test_containerd_store_sends_new_layers_without_an_export(swarm: Cluster, tmp_path: Path) -> None:
    manager, worker = swarm.daemons["m1"], swarm.daemons["w1"]
    base, name = saved_image(tmp_path, "localhost/changed:1", {}), "localhost/changed:2"
    manager.engine("load", "--input", str(base))
    (tmp_path / "page").write_text("new")
    changed = saved_image(tmp_path, name, {}, on_top=tmp_path / "page")
    worker.engine("load", "--input", str(changed))

    since = str(time.time())
    manager.shoal("image", "push", "--to-nodes", name)
    assert manager.engine("run", "--rm", "--network", "none", name, "/bin/cat", "/page") == "new"
    assert not worker.engine("events", "--since", since, "--until", str(time.time()), "--filter=event=save")
    check_is_complete(manager, name)

    class WithoutContainerd(PartialExportStore):
        async def locate_containerd(self) -> ContainerdLocation:
            return ContainerdLocation(str(tmp_path / "missing.sock"), "moby")

    with closing(EngineClient(parse_engine_address(worker.engine_url))) as client:
        store = WithoutContainerd(client, SystemClock())
        archive = b"".join([chunk async for chunk in store.save(await store.find(name), skip_layers=1)])
    assert b"manifest.json" in archive
    assert len(archive) < changed.stat().st_size / 10
    # The copy has a second name, which records the ID that the sender's store gave it.
    copy = manager.engine("image", "inspect", "--format", "{{.Id}}", name)
    manager.engine("image", "rm", "--force", "localhost/changed:1", copy)
    worker.engine("image", "rm", name)


async def test_collection_removes_a_pinned_image_from_the_containerd_store(
    swarm: Cluster, tmp_path: Path
) -> None:
    worker = swarm.daemons["w1"]
    with serve_registry([worker.host], tmp_path) as address:
        digest = push(worker.host, saved_image(tmp_path, "big", {"Env": ["BIG=1"]}), "big:1")
        reference = f"{address}/big:1@{digest}"
        assert send_request(worker, "POST", f"/images/create?fromImage={reference}").status == 200
    assert mentions(worker.shoal("image", "ls", "--tree"), f"linux/{worker.get('/version')['Arch']}")
    client = EngineClient(parse_engine_address(worker.engine_url))
    engine = EngineImages(client)
    ledger, before = ImageLedger(tmp_path / "ledger", engine, SystemClock()), await engine.list_ids()
    ledger.history = History(images={digest: ImageRecord(is_pulled=True, references=frozenset({reference}))})

    async def need_nothing(_: object) -> RetentionResponse:
        return RetentionResponse(is_enabled=True)

    await ImageCollector(
        engine,
        ledger,
        measure_disk=lambda: 0.9,
        ask_manager=need_nothing,
        get_task_images=tuple,
        report_problem=print,
        clock=SystemClock(),
    ).collect()
    assert before - await engine.list_ids() == {digest}
    client.close()


@pytest.mark.skipif(not CLI_29.exists(), reason="needs Docker CLI 29 (packaging/engines.sh cli-29)")
def test_docker_cli_29_sets_swap_and_reads_logs_and_disk_usage(swarm: Cluster) -> None:
    manager = swarm.daemons["m1"]

    def docker(*arguments: str) -> str:
        return run((str(CLI_29), "-H", manager.url, *arguments))

    def read_swap() -> tuple[int, int]:
        resources = json.loads(docker("service", "inspect", "swap"))[0]["Spec"]["TaskTemplate"]["Resources"]
        return resources["SwapBytes"] >> 20, resources["MemorySwappiness"]

    docker(
        *("service", "create", "-d", "--no-resolve-image", "--name", "swap", "--stop-signal", "KILL"),
        *("--limit-memory", "64m", "--memory-swap", "16m", "--memory-swappiness", "5"),
        *("--log-driver", "json-file", "--log-opt", "env-regex=^TIER", "--env", "TIER=a b", IMAGE, *SERVES),
    )
    (task,) = manager.wait_running("swap", 1)
    container = manager.get(f"/containers/{task['Status']['ContainerStatus']['ContainerID']}/json")
    assert container["HostConfig"]["MemorySwap"] == (80 << 20 if manager.get("/info")["SwapLimit"] else -1)
    for number, client in enumerate((docker, manager.docker, manager.shoal)):
        logs = wait_until(lambda client=client: client("service", "logs", "--details", "swap"), what="a line")
        assert "TIER=a b" in logs
        client("service", "update", "-d", "--label-add", f"client={number}", "swap")
        assert read_swap() == (16, 5)
    assert manager.tasks("swap")[0]["ID"] == task["ID"]
    docker("service", "update", "-d", "--replicas", "0", "--label-add", "io.shoal.memory-swap=32m", "swap")
    assert read_swap() == (32, 5)
    docker("service", "rollback", "-d", "swap")
    assert read_swap() == (16, 5)
    docker("service", "rm", "swap")
    assert "Images 1 1" in docker("system", "df", "--format", "{{.Type}} {{.TotalCount}} {{.Active}}")
    assert IMAGE in docker("system", "df", "--verbose")


def test_connecting_a_created_container_again_replaces_its_attachment(swarm: Cluster) -> None:
    manager = swarm.daemons["m1"]
    manager.docker("create", "--name", "twice", "--hostname", "twice", "--network", "front", IMAGE, *SERVES)
    manager.docker("network", "connect", "--alias", "again", "front", "twice")
    manager.docker("start", "twice")
    endpoint = manager.get("/containers/twice/json")["NetworkSettings"]["Networks"]["front"]
    assert "again" in endpoint["Aliases"]
    task = min(tasks(swarm))
    wait_until(lambda: asked(manager, task, "again") == "twice", what="the alias leads to the container")

    def resolve() -> list[str]:
        return manager.docker("exec", task, "nslookup", "-type=a", "twice.").partition("Name:")[2].split()

    wait_until(lambda: resolve()[1:] == ["Address:", endpoint["IPAddress"]], what="it has one address")
    manager.docker("rm", "--force", "twice")


@pytest.mark.soak
def test_tasks_outlive_a_killed_engine_and_new_ones_start_on_the_next(swarm: Cluster) -> None:
    worker, before = swarm.daemons["w1"], tasks(swarm)
    killed = worker.kill_engine()
    wait_until(lambda: worker.engine_pid not in (0, killed), what="another engine")
    client = swarm.client("later")
    wait_until(lambda: answers(client, worker) in before, what="the service answers")
    assert tasks(swarm) == before
    swarm.daemons["m1"].docker(
        "service", "update", "--detach", "--no-resolve-image", "--force", "--update-parallelism", "0", "web"
    )
    wait_until(lambda: not tasks(swarm) & before, what="new tasks on both nodes")


@pytest.mark.parametrize("restarts_daemon", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_task_is_replaced_if_the_engine_cannot_restore_its_container(swarm, restarts_daemon, monkeypatch):
    manager, worker = swarm.daemons["m1"], swarm.daemons["w1"]
    name = f"lost-{int(restarts_daemon)}"
    script = (
        "trap 'echo stopped >> /data/log; exit' USR1; echo started >> /data/log; httpd -f -h /data & wait"
    )
    manager.shoal(
        *("service", "create", f"--name={name}", "--no-resolve-image", "--constraint=node.hostname==w1"),
        *(f"--mount=src={name},dst=/data", "--stop-signal=USR1", "--restart-delay=0s", "--publish=8081:80"),
        *(IMAGE, "sh", "-c", script),
    )
    container = manager.tasks(name)[0]["Status"]["ContainerStatus"]
    bystanders = tasks(swarm)
    # As on a full disk, the next dockerd can't save the container's state.
    directory = worker.folder / "data/engine/data/containers" / container["ContainerID"]
    run(("chattr", "+i", str(directory)))
    try:
        if restarts_daemon:
            worker.stop()
        worker.kill_engine()
        if restarts_daemon:
            monkeypatch.setenv("PATH", f"{PROGRAMS}:{os.environ['PATH']}")
            worker.start(*CONTAINERD_IMAGES)
        wait_until(lambda: identify_process(container["PID"]) is None, what="the lost container exits")
    finally:
        run(("chattr", "-i", str(directory)))
    request = f"curl -fsm2 http://{worker.address}:8081/log || true"
    wait_until(
        lambda: manager.host.run("sh", "-c", request).split() == ["started", "stopped", "started"],
        what="a new container serves the data after a graceful stop",
    )
    assert tasks(swarm) == bystanders
    manager.shoal("service", "rm", name)
    wait_until(lambda: not directory.exists(), what="the lost container is removed")


@pytest.mark.parametrize("keeps_container", [True, pytest.param(False, marks=pytest.mark.soak)])
def test_address_is_released_if_the_engine_cannot_delete_an_endpoint(swarm, keeps_container):
    manager, worker = swarm.daemons["m1"], swarm.daemons["w1"]
    name = f"stale-{int(keeps_container)}"
    manager.shoal(
        *("service", "create", f"--name={name}", "--no-resolve-image", "--constraint=node.hostname==w1"),
        *("--network=front", "--restart-condition=none", IMAGE, "httpd", "-f"),
    )
    container_id = manager.tasks(name)[0]["Status"]["ContainerStatus"]["ContainerID"]
    before = get(worker.engine_socket, f"/containers/{container_id}/json")
    ((network, endpoint),) = before["NetworkSettings"]["Networks"].items()
    bystanders = tasks(swarm)

    def is_stale() -> bool:
        return (
            f"ep-{endpoint['EndpointID']}" in get(worker.engine_socket, f"/networks/{network}")["Containers"]
        )

    # As on a full disk, dockerd can't write its network database, whose data follows two header pages.
    # An immutable file wouldn't do: tmpfs still accepts writes through an open descriptor.
    engine = worker.engine_pid
    limit = (2 * resource.getpagesize(), resource.RLIM_INFINITY)
    original_limit = resource.prlimit(engine, resource.RLIMIT_FSIZE, limit)
    log_start = len(worker.log.read_text())
    try:
        send_request(worker.engine_socket, "POST", f"/containers/{container_id}/kill")
        wait_until(is_stale, what="dockerd leaks the endpoint")
        if not keeps_container:
            send_request(worker.engine_socket, "DELETE", f"/containers/{container_id}")
        wait_until(lambda: "local-kv.db" in worker.log.read_text()[log_start:], what="a first repair fails")
    finally:
        resource.prlimit(engine, resource.RLIMIT_FSIZE, original_limit)
    wait_until(lambda: not is_stale(), what="the endpoint is removed")
    docker = ("docker", "-H", f"unix://{worker.engine_socket}")
    run((*docker, "run", "--rm", f"--network={network}", f"--ip={endpoint['IPAddress']}", IMAGE, "true"))
    if keeps_container:
        assert get(worker.engine_socket, f"/containers/{container_id}/json")["Name"] == before["Name"]
    assert tasks(swarm) == bystanders
    manager.shoal("service", "rm", name)


@pytest.mark.soak
def test_role_changes_show_no_intermediate_state(swarm: Cluster) -> None:
    manager, worker, states = swarm.daemons["m1"], swarm.daemons["w1"], set()

    def is_manager() -> bool:
        info = worker.get("/info")["Swarm"]
        states.add(info["LocalNodeState"])
        return info["ControlAvailable"]

    manager.shoal("node", "promote", "w1")
    wait_until(is_manager, what="the node is a manager")
    assert states == {"active"}
    wait_until(lambda: manager.get("/info")["Swarm"]["Managers"] == 2, what="the node has joined Raft")
    node = manager.get("/nodes/w1")
    demotion = f"/nodes/w1/update?version={node['Version']['Index']}"
    assert send_request(manager, "POST", demotion, {**node["Spec"], "Role": "worker"}).status == 200
    assert send_request(manager, "DELETE", "/nodes/w1?force=1").status == 200
