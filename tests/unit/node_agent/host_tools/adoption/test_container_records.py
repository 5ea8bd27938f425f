"""dockerd's records of containers, for an engine in no swarm and back."""

from typing import Any

from node_agent.host_tools.adoption.container_records import (
    TASK_LABEL,
    ContainerRecord,
    adopt_record,
    revert_record,
)

NETWORKS = {"app": "shoal-app", "wqfq": "shoal-app"}


def record(
    *, labels: dict[str, str] | None = None, mode: str = "default", running: bool = True, **host: Any
) -> ContainerRecord:
    overlay = {
        "Networks": {"app": {"NetworkID": "wqfq"}},
        "HasSwarmEndpoint": mode in NETWORKS,
        "SandboxID": "b8",
    }
    config = {
        "State": {"Running": running, "Pid": 7 if running else 0},
        "Config": {"Labels": labels},
        "NetworkSettings": overlay,
    }
    return ContainerRecord(config=config, host_config={"NetworkMode": mode, **host})


def test_a_task_gets_the_label_of_the_new_cluster_and_nothing_else() -> None:
    task = record(labels={TASK_LABEL: "t1", "colour": "green"})
    after = adopt_record(task, cluster_id="c1", networks=NETWORKS)
    assert after.labels == {TASK_LABEL: "t1", "colour": "green", "shoal.cluster": "c1"}
    assert (after.host_config, after.config["NetworkSettings"]) == (
        task.host_config,
        task.config["NetworkSettings"],
    )
    assert revert_record(after, task) == task


def test_a_plain_container_on_an_overlay_names_the_network_in_its_place_and_starts_without_a_swarm() -> None:
    for mode in NETWORKS:  # by name or by id
        after = adopt_record(record(mode=mode), cluster_id="c1", networks=NETWORKS)
        assert after.host_config["NetworkMode"] == "shoal-app"
        assert after.config["NetworkSettings"]["HasSwarmEndpoint"] is False
        assert after.labels == {}


def test_a_container_that_has_nothing_of_the_swarm_stays_as_it_is() -> None:
    plain = record(mode="bridge", AutoRemove=False)
    assert adopt_record(plain, cluster_id="c1", networks=NETWORKS) == plain


def test_a_container_of_run_rm_outlives_the_restart_of_its_engine() -> None:
    assert (
        adopt_record(record(AutoRemove=True), cluster_id="c1", networks={}).host_config["AutoRemove"] is False
    )
    ended = record(running=False, AutoRemove=True)
    assert adopt_record(ended, cluster_id="c1", networks={}) == ended


def test_what_was_changed_since_then_stays_on_the_way_back() -> None:
    former = record(mode="app", Memory=0)
    now = adopt_record(former, cluster_id="c1", networks=NETWORKS)
    now = ContainerRecord(
        config={
            **now.config,
            "Name": "/renamed",
            "NetworkSettings": {"Networks": {"shoal-app": {}}, "SandboxID": "b9"},
        },
        host_config={**now.host_config, "Memory": 5},
    )
    back = revert_record(now, former)
    assert back.host_config == {"NetworkMode": "app", "Memory": 5}
    assert back.config["Name"] == "/renamed"
    assert back.config["NetworkSettings"] == {
        "Networks": {"app": {"NetworkID": "wqfq"}},
        "HasSwarmEndpoint": True,
        "SandboxID": "b9",
    }


def test_done_twice_is_done_once() -> None:
    for one in (record(labels={TASK_LABEL: "t1"}), record(mode="app", AutoRemove=True)):
        once = adopt_record(one, cluster_id="c1", networks=NETWORKS)
        assert adopt_record(once, cluster_id="c1", networks=NETWORKS) == once
