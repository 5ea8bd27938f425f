"""A node whose containerd is away still says what it is: clients ask for that before they show the swarm."""

import json
from types import SimpleNamespace
from typing import Any, cast

from node_agent.containerd_api.system import SystemHandlers
from shoal_common.aio.clock import ManualClock
from worker.interfaces import EngineUnavailable


class Away:
    runtimes = SimpleNamespace(default_runtime="runc", binaries={})

    async def info(self) -> object:
        raise EngineUnavailable("containerd does not answer")


async def test_a_node_without_its_containerd_is_described() -> None:
    said = json.loads((await SystemHandlers(cast("Any", Away()), ManualClock()).info(cast("Any", None))).body)
    assert (said["NCPU"] > 0, said["Warnings"]) == (True, ["WARNING: containerd does not answer"])
