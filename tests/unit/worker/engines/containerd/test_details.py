"""What people see of containers while these come and go."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from shoal_common.api.specs import PortConfig
from worker.engines.containerd.details import DetailsReader
from worker.engines.containerd.health import Health
from worker.engines.containerd.messages import PAUSED, RUNNING, Container, ListContainersResponse, TaskProcess
from worker.engines.containerd.run_records import RunRecord, RunRecordStore
from worker.engines.containerd.states import ContainerMetadata, encode_metadata
from worker.interfaces import ContainerState

ASKED, GIVEN = PortConfig(target_port=80), PortConfig(target_port=80, published_port=32768)
STATES = {
    "runs": ContainerState(id="runs", running=True, pid=1),
    "goes": ContainerState(id="goes", running=True, pid=2),
    "made": ContainerState(id="made", created_only=True),
}


class Containerd:
    """Three containers, whose states were asked before one of them was removed."""

    async def call(self, _method: object, _request: object) -> ListContainersResponse:
        records = {
            name: Container(
                id=name,
                extensions=encode_metadata(
                    ContainerMetadata(name=name, image="web", image_id="i", ports=(ASKED,))
                ),
            )
            for name in STATES
        }
        return ListContainersResponse(containers=tuple(records.values()))

    async def list_processes(self) -> dict[str, TaskProcess]:
        return {
            "runs": TaskProcess(id="runs", pid=1, status=PAUSED),
            "goes": TaskProcess(id="goes", pid=2, status=RUNNING),
        }


@pytest.fixture
def details(tmp_path: Path) -> DetailsReader:
    runs, containerd = RunRecordStore(tmp_path), Containerd()
    runs.record_start("runs", RunRecord(pid=1, started_at="2026-01-01T12:00:00Z"))

    async def inspect(container_id: str) -> ContainerState:
        return STATES[container_id]

    async def list_all() -> list[ContainerState]:
        return list(STATES.values())

    networks = SimpleNamespace(
        addresses=SimpleNamespace(get=lambda _: {}), ports=SimpleNamespace(list_bindings=lambda _: (GIVEN,))
    )
    return DetailsReader(
        cast("Any", containerd),
        runs,
        cast("Any", networks),
        cast("Any", None),
        cast("Any", containerd),
        inspect=inspect,
        list_states=list_all,
        get_health=lambda _: Health(),
    )


async def test_one_that_is_being_removed_is_shown_no_more(details: DetailsReader) -> None:
    assert {one.state.id: one.paused for one in await details.list_all()} == {"runs": True, "made": False}


async def test_the_port_that_the_node_chose_is_shown(details: DetailsReader) -> None:
    assert {one.ports for one in await details.list_all()} == {(GIVEN,)}
