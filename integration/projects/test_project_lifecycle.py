"""Projects stop in dependency order, keep what stopped containers leave, and do not replace each other."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from testkit.assertions import mentions
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import CommandFailed
from testkit.forked_cli import shoal
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
Project = Callable[..., str]
ORDERED = """
x-shoal-lab: &lab {image: shoal-lab, init: true}
services:
  db:
    <<: *lab
    command: sh -c 'exec httpd -f -vv -p 5432 2>> /data/log'
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.hostname == w1]}}
  app:
    <<: *lab
    command: sh -c 'trap "sleep 2; wget http://db:5432/row; exit 5" TERM; echo up; sleep 1000 & wait'
    depends_on: [db]
    deploy: {placement: {constraints: [node.hostname == w2]}}
volumes: {data: {}}
"""
QUICK = "{image: shoal-lab, stop_grace_period: 0s, command: sleep 1000"


@pytest.fixture
def project(manager: Daemon, tmp_path: Path) -> Iterator[Project]:
    """Run `shoal project` in the directory `docker`, and return its output. `text`: a new Compose file."""

    def run(*words: str, text: str = "", parent: str = "blog", stdin: str = "") -> str:
        directory = tmp_path / parent / "docker"
        directory.mkdir(parents=True, exist_ok=True)
        if text:
            (directory / "compose.yaml").write_text(text)
        done = shoal("-H", manager.url, "project", *words, cwd=directory, stdin=stdin.encode())
        return f"{(done.stdout + done.stderr).decode()}[{done.returncode}]"

    yield run
    assert run("-p", "docker", "down", "--volumes", "--yes").endswith("[0]")
    assert not [volume for volume in manager.get("/shoal/volumes") if volume["Name"].startswith("docker_")]


@pytest.mark.soak
def test_a_dependent_reaches_its_database_while_it_shuts_down(project: Project) -> None:
    for number, command in enumerate(("stop", "restart", "down", "up -d --force-recreate"), start=1):
        assert project("up", "-d", text=ORDERED).endswith("[0]")
        assert project(*command.split()).endswith("[0]")
        if command == "stop":
            assert "app-1  | up" in project("logs")
            assert project("wait", "app").endswith("exited with status code 5\n[5]")
        project("up", "-d")
        assert project("exec", "db", "cat", "/data/log").count("url:/row") == number


@pytest.mark.soak
def test_the_task_of_a_removed_service_keeps_its_network_until_it_exits(
    project: Project, manager: Daemon
) -> None:
    project("up", "-d", text=ORDERED)
    manager.shoal("service", "rm", "docker_app")
    wait_until(lambda: "url:/row" in project("exec", "db", "cat", "/data/log"), what="the last request")


@pytest.mark.soak
@pytest.mark.parametrize("command", ["start", "up -d", "scale once=1"])
def test_a_container_that_had_exited_before_the_stop_starts_again(project: Project, command: str) -> None:
    text = "services: {once: {image: shoal-lab, command: echo ran}}"
    project("up", "-d", text=text)
    wait_until(lambda: "Exited" in project("ps", "-a"), what="it has exited")
    project("stop")
    assert project("logs").count("ran") == 1
    project(*command.split())
    wait_until(lambda: project("logs").count("ran") == 2, what="it has run again")


@pytest.mark.soak
@pytest.mark.parametrize(("volumes", "kept"), [("[/data]", 1), ("[]", 2)])
def test_scaling_down_to_a_dead_replica_starts_it_again(
    project: Project, manager: Daemon, volumes: str, kept: int
) -> None:
    """The dead replica stays only if it has its own data. Otherwise, the running one does."""
    project(
        "up", "-d", text=f"services: {{web: {QUICK}, scale: 2, network_mode: none, volumes: {volumes}}}}}"
    )
    with pytest.raises(CommandFailed, match="shoal kill docker-web-1"):
        manager.shoal("rm", "--force", "docker-web-1")
    manager.shoal("kill", "docker-web-1")
    manager.wait_running("docker_web", 1)
    assert project("scale", "web=1").endswith("[0]")
    assert project("exec", "web", "sh", "-c", "hostname; exit 5") == f"docker-web-{kept}\n[5]"


@pytest.mark.soak
def test_another_project_of_the_same_name_is_left_alone(project: Project, tmp_path: Path) -> None:
    blog = f"services: {{db: {QUICK}, volumes: ['./site:/site:ro']}}}}"
    site = tmp_path / "blog" / "docker" / "site"
    site.parent.mkdir(parents=True)
    site.write_text("first")
    project("up", "-d", text=blog)
    for command in ("up -d -y", "down -v -y", "stop", "restart", "run db true"):
        output = project(*command.split(), text=f"services: {{db: {QUICK}}}}}", parent="wiki")
        assert mentions(output, "docker", "-p NAME")
        assert output.endswith("-p docker\n[1]")
    assert mentions(project("-p", "docker", "restart", parent="wiki"), "docker", "-f FILE")

    site.write_text("second")
    project("-p", "docker", "restart")
    assert project("exec", "db", "cat", "/site") == "second[0]"


def test_removing_a_service_again_changes_nothing(project: Project, manager: Daemon) -> None:
    text = f"services: {{web: {QUICK}}}, db: {QUICK}, networks: [old]}}}}\nnetworks: {{old: {{}}}}"
    project("up", "-d", text=text)
    (task,) = manager.wait_running("docker_db", 1)
    for command in ("down", "down", "down -v -y", "stop", "rm --stop --force"):
        assert project(*command.split(), "web").endswith("[0]")
        assert project(*command.split(), "misspelled").endswith("[1]")
    assert [running["ID"] for running in manager.tasks("docker_db")] == [task["ID"]]

    assert "shoal network rm docker_old" in project("up", "-d", text=text.replace("old", "new"))
    manager.shoal("network", "rm", "docker_old")


@pytest.mark.soak
def test_the_advice_for_a_shared_volume_works(project: Project, manager: Daemon) -> None:
    text = f"services: {{db: {QUICK}, volumes: ['data:/data']}}}}\nvolumes: {{data: {{}}}}"
    project("up", "-d", text=text)
    warning = ("2 tasks", "docker_data")
    assert mentions(project("up", "--dry-run", "--scale", "db=2"), *warning)
    assert sum(mentions(line, *warning) for line in project("scale", "db=2").splitlines()) == 1

    separate = text.replace("{data: {}}", "{data: {name: 'docker_data-{{.Task.Slot}}'}}")
    assert mentions(project("up", "-d", "--scale", "db=2", text=separate), "docker_data", "--yes")
    output = project("up", "-d", "--yes", "--scale", "db=2")
    assert output.endswith("[0]")
    assert not any(mentions(line, *warning) for line in output.splitlines())
    project("exec", "db-1", "touch", "/data/first")
    assert project("exec", "db-2", "ls", "/data") == "[0]"
    project("restart")
    assert project("exec", "db-1", "ls", "/data") == "first\n[0]"
    # A moved volume has no labels, and `down --volumes` must still find it.
    target = "w2" if _primary_node(manager, "docker_data-2") == "w1" else "w1"
    manager.shoal("volume", "move", "docker_data-2", target)
    assert project("down", "--volumes", "--yes").endswith("[0]")


@pytest.mark.soak
def test_down_forgets_a_volume_that_no_engine_has(
    project: Project, cluster: Cluster, manager: Daemon
) -> None:
    project("up", "-d", text=f"services: {{db: {QUICK}, volumes: ['data:/data']}}}}\nvolumes: {{data: {{}}}}")
    node = cluster.daemons[_primary_node(manager, "docker_data")]
    project("down")
    wait_until(
        lambda: not node.engine("ps", "-aq", "--filter", "volume=docker_data"), what="the volume is free"
    )
    node.engine("volume", "rm", "docker_data")
    assert project("down", "--volumes").endswith("[0]")
    assert "docker_data" not in [volume["Name"] for volume in manager.get("/shoal/volumes")]


def test_down_keeps_the_external_volume_of_an_invalid_or_piped_file(project: Project) -> None:
    own = f"services: {{db: {QUICK}, volumes: ['data:/data']}}}}\nvolumes: {{data: {{}}}}"
    external = own.replace("data: {}", "data: {external: true, name: docker_data}")
    down = ("-p", "docker", "-f", "-", "down", "-v", "-y")
    project("up", "-d", text=own)
    project("exec", "db", "sh", "-c", "echo kept > /data/file")
    for invalid in (external.replace("shoal-lab", "'${UNSET:?}'"), external + "\n["):
        assert project(*down, stdin=invalid).endswith("[1]")
        assert project(*down[:-2], stdin=invalid).endswith("[0]")  # without -v, as the error advises
    assert project(*down, stdin=external).endswith("[0]")
    project("up", "-d")
    assert project("exec", "db", "cat", "/data/file") == "kept\n[0]"
    assert project(*down, stdin=own.replace("shoal-lab", "'${UNSET:?}'")).endswith("[0]")


@pytest.mark.soak
def test_down_keeps_a_volume_that_has_become_external(project: Project) -> None:
    own = f"services: {{db: {QUICK}, volumes: ['data:/data']}}}}\nvolumes: {{data: {{}}}}"
    external = own.replace("data: {}", "data: {external: true, name: docker_data}")
    project("up", "-d", text=own)
    project("exec", "db", "sh", "-c", "echo kept > /data/file")
    # At first only the file says that it is external, and then only the deployed service.
    for flags in ((), ("-p", "docker")):
        assert project(*flags, "down", "-v", "-y", text=external).endswith("[0]")
        assert project("up", "-d").endswith("[0]")
        assert project("exec", "db", "cat", "/data/file") == "kept\n[0]"
    # The file counts before it is deployed, too.
    assert project("up", "-d", text=own).endswith("[0]")
    assert project("-p", "docker", "-f", "compose.yaml", "down", "-v", "-y", text=external).endswith("[0]")
    assert project("up", "-d").endswith("[0]")
    assert project("exec", "db", "cat", "/data/file") == "kept\n[0]"
    # Without a service that mounts it, only the stored file says so.
    unmounted = external.replace("'data:/data'", "")
    assert project("up", "-d", "-y", text=unmounted).endswith("[0]")
    assert project("-p", "docker", "down", "-v", "-y", parent="elsewhere").endswith("[0]")
    # `down` has removed the stored file, but the managers have recorded that the project doesn't own it.
    assert project("-p", "docker", "down", "-v", "-y", parent="elsewhere").endswith("[0]")
    assert project("up", "-d", text=external).endswith("[0]")
    assert project("exec", "db", "cat", "/data/file") == "kept\n[0]"
    assert project("down", "-v", "-y", text=own).endswith("[0]")


@pytest.mark.soak
def test_down_keeps_the_volumes_of_inactive_profiles(project: Project, manager: Daemon) -> None:
    def volumes():
        return {item["Name"] for item in manager.get("/shoal/volumes") if item["Name"].startswith("docker_")}

    text = (
        "services:\n"
        f"  db: {QUICK}, volumes: ['data:/data', /anonymous]}}\n"
        f"  tools: {QUICK}, profiles: [extra], volumes: ['notes:/data', /anonymous]}}\n"
        "volumes: {data: {}, notes: {}}"
    )
    assert project("--profile", "extra", "up", "-d", text=text).endswith("[0]")
    project("exec", "tools", "sh", "-c", "echo kept > /data/file; echo too > /anonymous/file")
    assert mentions(project("down", "-v", "-y"), "docker_notes", "--profile")
    assert {name for name in volumes() if "tools" not in name} == {"docker_notes"}
    project("--profile", "extra", "up", "-d")
    assert project("exec", "tools", "cat", "/data/file", "/anonymous/file").split()[:2] == ["kept", "too"]
    assert project("--profile", "*", "down", "-v", "-y").endswith("[0]")
    assert not volumes()


def test_commands_leave_other_files_and_profiles_alone(
    project: Project, manager: Daemon, tmp_path: Path
) -> None:
    text = (
        "services:\n"
        f"  db: {QUICK}, volumes: ['data:/data', 'shared:/shared']}}\n"
        "  reset: {image: shoal-lab, profiles: [tools], command: rm -f /data/orders, volumes: ['data:/data']}\n"
        "volumes: {data: {}, shared: {}}"
    )
    other = tmp_path / "mon.yaml"
    other.write_text(
        f"services: {{mon: {QUICK}, volumes: ['metrics:/metrics', 'shared:/shared', /anonymous]}}}}\n"
        "volumes: {metrics: {}, shared: {}}"
    )
    up = ("-f", "compose.yaml", "-f", str(other), "up", "-d")
    files = ("/metrics/file", "/shared/file", "/anonymous/file")
    assert project("--profile", "tools", *up, text=text).endswith("[0]")
    assert project("wait", "reset").endswith("[0]")
    project("exec", "db", "touch", "/data/orders")
    project("exec", "mon", "touch", *files, "/same-container")

    assert project("restart").endswith("[0]")
    assert project("exec", "db", "ls", "/data") == "orders\n[0]"
    assert project("down", "-f", "compose.yaml", "-v", "-y").endswith("[0]")
    assert project("exec", "mon", "cat", *files, "/same-container") == "[0]"
    assert "docker_data" not in [volume["Name"] for volume in manager.get("/shoal/volumes")]

    # The other file's volumes also stay once no service mounts them.
    assert project("down", "--remove-orphans").endswith("[0]")
    for flags in ((), ("-p", "docker", "-f", "compose.yaml")):
        assert project(*flags, "down", "-v", "-y").endswith("[0]")
    assert project(*up, "mon").endswith("[0]")
    assert project("exec", "mon", "find", "/metrics", "/shared", "/anonymous", "-type", "f").split() == [
        "/metrics/file",
        "/anonymous/file",
        "[0]",
    ]


def test_each_test_run_returns_its_own_exit_code_and_output(project: Project) -> None:
    def run(command: str) -> str:
        text = f'services: {{tests: {{image: shoal-lab, network_mode: none, command: "{command}"}}}}'
        return project("up", "--exit-code-from", "tests", text=text)

    for code in (0, 7, 7):
        output = run(f"sh -c 'seq 3000; exit {code}'")
        assert output.endswith(f"[{code}]")
        numbers = [int(line.split()[-1]) for line in output.splitlines() if line.startswith("tests-1  | ")]
        assert numbers == [*range(1, 3001)]
    assert run("pytset").endswith("[2]")


def test_a_failed_dependency_fails_the_test_run(project: Project) -> None:
    text = (
        "services:\n"
        "  migrate: {image: shoal-lab, command: 'false'}\n"
        "  tests: {image: shoal-lab, command: 'true', depends_on: {migrate: {condition: service_completed_successfully}}}"
    )
    assert project("up", "--exit-code-from", "tests", "tests", text=text).endswith("[2]")
    assert project("wait", "tests").endswith("[1]")
    assert project("up", "--exit-code-from", "tests", text=text.replace("false", "true")).endswith("[0]")


def _primary_node(manager: Daemon, name: str) -> str:
    (volume,) = [volume for volume in manager.get("/shoal/volumes") if volume["Name"] == name]
    return volume["Home"]["Node"]
