"""Logs cannot fill a node's disk unnoticed, and cleaning up removes nothing that a rollback needs."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import run
from testkit.engine_choice import skip_without_dockerd
from testkit.forked_cli import shoal
from testkit.images import FOREVER
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]
CREATE = ("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period", "0s")
ON_W1 = ("--constraint", "node.hostname==w1")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, archive: Path) -> Iterator[Cluster]:
    with Cluster("disks", tmp_path_factory.mktemp("disks"), network="10.98.49") as running:
        running.bring_up(managers=1, workers=1, archive=archive)
        yield running


def log_config(node: Daemon) -> dict[str, object]:
    [(_, container, _)] = node.task_containers()
    config: dict[str, object] = node.get(f"/containers/{container}/json")["HostConfig"]["LogConfig"]
    return config


def test_df_shows_the_size_of_logs(manager: Daemon, tidy: None) -> None:
    script = "yes $(printf %01000d 0) | head -n 3000; sleep 100000"
    manager.shoal(*CREATE, "--name", "loud", "--mode", "global", "shoal-lab", "sh", "-c", script)

    def sizes(*flags: str) -> list[str]:
        rows = manager.shoal("system", "df", *flags, "--format", "{{.Type}}={{.Size}}").splitlines()
        return [row for row in rows if row.startswith("Container Logs=3") and row.endswith("MB")]

    wait_until(lambda: len(sizes("--all-nodes")) == 2, what="both logs are measured")
    assert len(sizes()) == 1


def test_logs_have_a_limit_unless_the_service_or_the_engine_has_its_own(
    cluster: Cluster, manager: Daemon, tidy: None, archive: Path
) -> None:
    skip_without_dockerd()
    worker = cluster.daemons["w1"]
    for flags, options in (
        ((), {"max-size": "20m", "max-file": "5"}),
        (("--log-driver", "json-file", "--log-opt", "max-size=1g"), {"max-size": "1g"}),
    ):
        manager.shoal(*CREATE, "--name", "app", *ON_W1, *flags, "shoal-lab", *FOREVER)
        manager.wait_running("app", 1)
        assert log_config(worker) == {"Type": "json-file", "Config": options}
        manager.remove_services()
    assert "shoal-log-probe" not in worker.engine("ps", "--all")

    configured = cluster.add("w2").start("--engine-option", 'log-opts={"max-size": "7m"}')
    configured.import_image("shoal-lab", archive, "ENV PATH=/bin")
    cluster.join(configured, manager, "worker")
    manager.shoal(*CREATE, "--name", "app", "--constraint", "node.hostname==w2", "shoal-lab", *FOREVER)
    manager.wait_running("app", 1)
    assert log_config(configured) == {"Type": "json-file", "Config": {"max-size": "7m"}}


def test_service_logs_reports_lines_that_were_lost_to_a_full_disk(cluster: Cluster, manager: Daemon) -> None:
    [worker_state] = (cluster.daemons["w1"].folder / "data").glob("**/worker")
    directory = worker_state / "kept-logs"
    directory.mkdir(exist_ok=True)
    run(("mount", "-t", "tmpfs", "-o", "size=200k", "tmpfs", str(directory)))
    try:
        manager.shoal("swarm", "update", "--keep-logs", "1d")
        wait_until((directory / "losses").exists, what="the node has the setting")
        with pytest.raises(OSError, match="No space"):
            (directory / "filler").write_bytes(bytes(1 << 20))
        manager.shoal(*CREATE, "--name", "lost", *ON_W1, "shoal-lab", "sh", "-c", "echo hello; sleep 100000")
        wait_until(lambda: "hello" in manager.shoal("service", "logs", "lost"), what="the task has written")
        manager.remove_services()

        def errors() -> str:
            return shoal("-H", manager.url, "service", "logs", "lost").stderr.decode()

        wait_until(lambda: "No space left on device" in errors(), what="the gap is reported")
        assert "logs of lost are incomplete" in errors()
    finally:
        manager.shoal("swarm", "update", "--keep-logs", "off")
        run(("umount", "--lazy", str(directory)))


@pytest.mark.parametrize("source", [("--image-from", "nodes"), ("--no-resolve-image",)])
def test_a_rollback_to_any_version_works_after_a_prune(
    manager: Daemon, tidy: None, archive: Path, source: tuple[str, ...]
) -> None:
    for version in range(1, 5):
        manager.import_image(f"localhost/app:{version}", archive, "ENV PATH=/bin", f"ENV V={version}")
    create = ("service", "create", "--detach", "--name", "app", "--constraint", "node.hostname==m1")
    manager.shoal(*create, "--replicas", "0", *source, "localhost/app:1", *FOREVER)
    first = manager.get("/services/app")
    for version in (2, 3):
        manager.shoal("service", "update", "--detach", *source, "--image", f"localhost/app:{version}", "app")
    manager.shoal("image", "prune", "--all-nodes", "--all", "--force")
    tags = manager.shoal("images", "--format", "{{.Tag}}", "localhost/app").split()
    assert sorted(tags) == ["1", "2", "3"]
    manager.shoal("service", "rollback", "--detach", "--to", str(first["Version"]["Index"]), "app")
    manager.shoal("service", "scale", "--detach", "app=1")
    [task] = manager.wait_running("app", 1)
    assert task["Spec"]["ContainerSpec"]["Image"].startswith("localhost/app:1")
