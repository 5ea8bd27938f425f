"""Who is asked for an image, in which order, and who may have it."""

import pytest

from manager.store.snapshot import Snapshot
from manager.streams.image_sources import (
    is_authorized_for_image,
    list_image_sharing_nodes,
    rank_image_sources,
)
from shoal_common.api.objects import Node, NodeStatus, RaftMember, Service, Task
from shoal_common.api.reports import NodeDescription, TaskStatus
from shoal_common.api.specs import ContainerSpec, Mount, ServiceSpec, TaskSpec
from shoal_common.api.states import NodeState, TaskState
from testkit.snapshots import new_cluster, snapshot_with

IMAGE, FOLDER = "web:latest@sha256:1", "shoal-folder/web:abc"
S = TaskState


def node(
    name: str,
    *,
    state: NodeState = NodeState.READY,
    manages: bool = False,
    away: bool = False,
) -> Node:
    description = NodeDescription(hostname=name, engine_unavailable=away)
    return Node(
        id=name,
        description=description,
        status=NodeStatus(state=state),
        member=RaftMember() if manages else None,
    )


def swarm(*nodes: Node, **tasks: TaskState) -> Snapshot:
    mounts = (Mount(type="image", source=FOLDER), Mount(type="volume", source="data"))
    container = ContainerSpec(image=IMAGE, mounts=mounts)
    spec = ServiceSpec(name="web", task_template=TaskSpec(container_spec=container))
    made = [
        Task(
            id=f"t-{name}",
            service_id="s",
            template_version=1,
            slot=at,
            node_id=name,
            status=TaskStatus(state=state),
        )
        for at, (name, state) in enumerate(tasks.items(), 1)
    ]
    known = (new_cluster(), Service(id="s", spec=spec), *nodes, *made)
    return snapshot_with(*known)


def ask(
    snapshot: Snapshot,
    *,
    taker: str = "w1",
    avoid: tuple[str, ...] = (),
    heard: tuple[str, ...] = (),
    me: str = "m1",
) -> list[str]:
    return rank_image_sources(
        snapshot,
        IMAGE,
        task_id=f"t-{taker}",
        receiver_id=taker,
        avoid=avoid,
        known_sources=heard,
        local_node_id=me,
    )


def test_nodes_whose_tasks_were_made_from_it_have_it() -> None:
    nodes = [node(f"w{number}") for number in range(1, 7)]
    snapshot = swarm(*nodes, w1=S.PREPARING, w2=S.PREPARING, w3=S.READY, w4=S.RUNNING, w5=S.FAILED)
    assert sorted(ask(snapshot)) == ["w3", "w4"]
    assert sorted(ask(snapshot, heard=("w6", "w1", "gone"), avoid=("w4",))) == ["w3", "w6"], (
        "never the taker itself"
    )


def test_this_manager_comes_first_then_others_then_workers_in_turns() -> None:
    names = ["m1", "m2", "w2", "w3", "w4"]
    snapshot = swarm(
        *(node(name, manages=name.startswith("m")) for name in names), node("w1"), w1=S.PREPARING
    )
    heard = tuple(names)
    assert ask(snapshot, heard=heard, me="m2")[:2] == ["m2", "m1"]
    assert {tuple(ask(snapshot, taker=f"x{number}", heard=heard)[2:]) for number in range(5)} >= {
        ("w2", "w3", "w4"),
        ("w3", "w4", "w2"),
    }


@pytest.mark.parametrize("unable", [node("w2", state=NodeState.DOWN), node("w2", away=True)])
def test_who_cannot_give_it_is_not_asked(unable: Node) -> None:
    snapshot = swarm(node("w1"), unable, w2=S.RUNNING, w1=S.PREPARING)
    assert list_image_sharing_nodes(snapshot) == ["w1"]
    assert ask(snapshot, heard=("w2",)) == []


def test_a_node_may_have_what_a_task_of_its_own_is_made_from() -> None:
    snapshot = swarm(node("w1"), node("w2"), w1=S.PREPARING, w2=S.FAILED)
    assert is_authorized_for_image(snapshot, "t-w1", node_id="w1", reference=IMAGE)
    assert is_authorized_for_image(snapshot, "t-w1", node_id="w1", reference=FOLDER)
    assert not is_authorized_for_image(snapshot, "t-w1", node_id="w1", reference="other@sha256:2")
    assert not is_authorized_for_image(snapshot, "t-w1", node_id="w2", reference=IMAGE), "another node's"
    assert not is_authorized_for_image(snapshot, "t-w2", node_id="w2", reference=IMAGE), "it has ended"
    assert not is_authorized_for_image(snapshot, "nosuch", node_id="w1", reference=IMAGE)
