"""A word means one running container, or the line says which there are; a command is sent as Docker's client
sends it.
"""

from types import SimpleNamespace
from typing import Any

import pytest

from shoal.cli.commands.containers.execute import FLAGS, build_exec_request
from shoal.cli.containers.resolve_target import (
    get_task_container_id,
    resolve_container,
    select_task_container,
)
from shoal.client.errors import ApiError, CliError
from shoal.client.flags.parser import parse_args
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")
HOSTS = {"n1": "w1", "n2": "w2"}
FILES = {"file": b"# of the file\nA=0\nHERE\n"}


def task(slot: int, node: str = "n1", state: str = "running", container: str = "c") -> dict[str, Any]:
    status = {"State": state, "ContainerStatus": {"ContainerID": f"{container}{slot}"}}
    return {"ID": f"t{slot}", "Slot": slot, "NodeID": node, "Status": status}


def chosen(*tasks: dict[str, Any], slot: str = "") -> str:
    return select_task_container("web", tasks, slot=slot, hostname=lambda node_id: HOSTS[node_id])


def test_one_running_task_needs_no_slot_and_a_slot_picks_one_of_several() -> None:
    assert chosen(task(4)) == "c4"
    assert chosen(task(1), task(2, "n2"), slot="2") == "c2"


def test_a_global_service_has_nodes_for_slots() -> None:
    everywhere = (task(0, "n1", container="a"), task(0, "n2", container="b"))
    assert chosen(*everywhere, slot="w2") == chosen(*everywhere, slot="n2") == "b0"
    with pytest.raises(CliError, match=r"web\.w1, web\.w2$"):
        chosen(*everywhere)


@pytest.mark.parametrize("slot", [0, 1])
def test_tasks_that_share_a_slot_are_offered_by_id(slot):
    with pytest.raises(CliError, match=r"one of: old \(on w1\), new \(on w1\)$"):
        chosen(task(slot) | {"ID": "old"}, task(slot) | {"ID": "new"})


def test_several_are_named_with_their_nodes_and_not_all_of_many() -> None:
    with pytest.raises(CliError, match=r"web\.1 .*w1.*web\.2 .*w2"):
        chosen(task(2, "n2"), task(1))
    with GOLDEN.raises(CliError, "exec: many tasks"):
        chosen(*(task(slot) for slot in range(1, 9)))


def test_none_says_where_to_look() -> None:
    with pytest.raises(CliError, match="shoal service why web"):
        chosen()
    with GOLDEN.raises(CliError, "exec: slot without a task"):
        chosen(task(1), slot="7")
    with pytest.raises(CliError, match=r"t1 .*shutdown"):
        get_task_container_id(task(1, state="shutdown"), "t1")


def test_a_container_that_is_not_healthy_yet_can_be_reached_unless_another_one_serves() -> None:
    """People look there to see why it takes so long."""
    service = {"ID": "s1", "Spec": {"Name": "db"}}
    starting, serving = task(1, state="starting", container="new"), task(1, container="old")
    for tasks, container in (([starting], "new1"), ([starting, serving], "old1")):
        client: Any = SimpleNamespace(get=lambda *_: service, list=lambda *_, tasks=tasks: tasks)
        assert resolve_container(client, "db") == container
    assert get_task_container_id(starting, "db.1") == "new1"


def project_service(name: str, container: str = "the-pihole") -> dict[str, Any]:
    labels = {"com.docker.stack.namespace": "home", "shoal.container-name": container}
    return {"ID": "s1", "Spec": {"Name": f"home_{name}", "Labels": labels}}


class Daemon:
    """A manager with the service web, or a worker."""

    def __init__(self, *, worker: bool = False) -> None:
        self.worker = worker

    def get(self, path: str, query: object = None) -> Any:
        assert query is None
        if self.worker:
            raise ApiError(503, "This node is not a swarm manager.")
        known = {"/services/web": {"ID": "s1", "Spec": {"Name": "web"}}, "/tasks/t2": task(2)}
        known["/services/home_pihole"] = known["/services/home_proxy"] = project_service("pihole")
        if path not in known:
            raise ApiError(404, "not found")
        return known[path]

    def list(self, path: str, filters: Any) -> list[Any]:
        if self.worker:
            raise ApiError(503, "This node is not a swarm manager.")
        if path == "/services":
            return [project_service("pihole"), project_service("proxy", "proxy")]
        assert path == "/tasks"
        assert filters["service"] == ["s1"]
        return [task(1), task(2), task(3, state="preparing")]


@pytest.mark.parametrize(
    ("word", "container"),
    [("web.2", "c2"), ("t2", "c2"), ("0123456789ab", "0123456789ab"), ("web.1.t1", "web.1.t1"), ("db", "db")],
)
def test_what_is_no_service_and_no_task_is_a_container(word: str, container: str) -> None:
    assert resolve_container(Daemon(), word) == container  # type: ignore[arg-type]


def test_a_container_of_a_project_has_the_name_that_compose_would_give_it() -> None:
    daemon: Any = Daemon()
    assert resolve_container(daemon, "home-pihole-2") == "c2"
    with pytest.raises(CliError, match=r"home_pihole .*\b2\b"):
        resolve_container(daemon, "the-pihole")
    with pytest.raises(CliError, match=r"home_pihole .*\b2\b"):
        resolve_container(daemon, "proxy")  # many containers are called like their service
    with pytest.raises(CliError, match=r"No such container: pihole.*shoal project -p home"):
        resolve_container(daemon, "pihole")


def test_a_worker_takes_every_word_for_a_container() -> None:
    assert resolve_container(Daemon(worker=True), "web.2") == "web.2"  # type: ignore[arg-type]


def test_a_slot_of_no_service_and_two_slots_are_refused() -> None:
    with pytest.raises(CliError, match=r"--slot 2: t2x is not a service"):
        resolve_container(Daemon(), "t2x", slot="2")  # type: ignore[arg-type]
    with pytest.raises(CliError, match=r"web\.2 .*--slot 1"):
        resolve_container(Daemon(), "web.2", slot="1")  # type: ignore[arg-type]


def test_a_command_is_asked_for_with_all_that_was_said_of_it() -> None:
    parsed = parse_args(
        [
            "-it",
            "-u",
            "3:4",
            "-w",
            "/tmp",
            "--env-file",
            "file",
            "-e",
            "A=b",
            "-e",
            "HERE",
            "-e",
            "NOWHERE",
            "web",
            "ls",
            "-l",
        ],
        FLAGS,
        interspersed=False,
    )
    assert parsed.args == ("web", "ls", "-l")
    made = build_exec_request(parsed.flags, list(parsed.args[1:]), read=FILES.__getitem__, env={"HERE": "1"})
    assert made == {
        "Cmd": ["ls", "-l"],
        "AttachStdin": True,
        "AttachStdout": True,
        "AttachStderr": True,
        "Tty": True,
        "Privileged": False,
        "User": "3:4",
        "WorkingDir": "/tmp",
        "DetachKeys": "",
        "Env": ["HERE=1", "A=b"],
    }
    detached = build_exec_request(
        parse_args(["-di", "web", "true"], FLAGS, interspersed=False).flags,
        ["true"],
        read=FILES.__getitem__,
        env={},
    )
    assert not any(detached[f"Attach{stream}"] for stream in ("Stdin", "Stdout", "Stderr"))
