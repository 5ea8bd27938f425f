"""If the wrong engine is asked for its swarm, the error names the right one."""

from pathlib import Path
from typing import Any

import pytest

from node_agent.host_tools.adoption.journal import MigrationPhase, MigrationState
from node_agent.host_tools.adoption.old_swarm import OldSwarm
from node_agent.host_tools.adoption.swarm_reader import (
    explain_unreadable_swarm,
    fetch_used_networks,
    read_swarm,
    read_unmigrated_swarm,
)
from shoal_common.api.errors import FailedPrecondition, Unavailable
from testkit.assertions import GoldenTable, raises_code

GOLDEN = GoldenTable("adoption_errors")

DOCKER = {"Platform": {"Name": "Docker Engine - Community"}, "ApiVersion": "1.41"}
HERE = "unix:///var/run/docker.sock"


def test_a_manager_can_be_read() -> None:
    assert not explain_unreadable_swarm(
        DOCKER, {"Swarm": {"LocalNodeState": "active", "ControlAvailable": True}}, HERE
    )


@pytest.mark.parametrize(
    "swarm",
    [
        {"LocalNodeState": "inactive"},
        {"LocalNodeState": "locked"},
        {"LocalNodeState": "error", "Error": "no certificate"},
        (
            {
                "LocalNodeState": "active",
                "ControlAvailable": False,
                "RemoteManagers": [{"Addr": "10.0.0.1:2377"}],
            }
        ),
    ],
)
def test_an_engine_that_knows_no_swarm_says_what_helps(swarm: dict[str, Any]) -> None:
    GOLDEN.check(f"swarm {swarm['LocalNodeState']}", explain_unreadable_swarm(DOCKER, {"Swarm": swarm}, HERE))


@pytest.mark.parametrize(
    "phase",
    ["placed", "moved", "returning"],
)
def test_where_a_move_was_begun_its_next_step_is_told(phase: str) -> None:
    def read(address: str, *, now: int) -> OldSwarm:
        raise FailedPrecondition(f"the engine at {address} is in no swarm at {now}")

    move = MigrationState(
        phase=MigrationPhase(phase), cluster_id="c1", engine=HERE, remote_shell="ssh", hosts=()
    )
    with GOLDEN.raises(FailedPrecondition, f"migration {phase}"):
        read_unmigrated_swarm(HERE, move, now=0, read=read)
    with pytest.raises(FailedPrecondition, match="in no swarm"):
        read_unmigrated_swarm(HERE, None, now=0, read=read)


def test_a_shoal_is_not_read_as_a_swarm() -> None:
    shoal = {"Platform": {"Name": "Shoal 0.1.0"}, "Components": [{"Name": "Shoal", "Version": "0.1.0"}]}
    GOLDEN.check(
        "already migrated",
        explain_unreadable_swarm(
            shoal, {"Swarm": {"LocalNodeState": "active", "ControlAvailable": True}}, HERE
        ),
    )


def test_an_engine_that_is_not_there_is_named(tmp_path: Path) -> None:
    with raises_code(Unavailable, "engine_unavailable"):
        read_swarm(f"unix://{tmp_path}/docker.sock", now=0)


def test_a_hosts_own_network_that_a_service_names_is_there_too() -> None:
    """It has an id in the swarm, which specs name, but no place in its list."""
    answers: dict[str, Any] = {"/networks/n2?scope=swarm": {"Id": "n2", "Name": "host"}}
    services = [{"Spec": {"TaskTemplate": {"Networks": [{"Target": "n1"}, {"Target": "n2"}]}}}]
    assert [
        one["Name"]
        for one in fetch_used_networks([{"Id": "n1", "Name": "shop"}], services, answers.__getitem__)
    ] == ["shop", "host"]
