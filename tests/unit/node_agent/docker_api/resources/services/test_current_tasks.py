"""`/tasks?current=1` omits history, and leaves a client the same task in each slot."""

from unittest.mock import AsyncMock, MagicMock

import msgspec

from node_agent.docker_api.http.messages import Query
from node_agent.docker_api.resources.services.tasks import TaskHandlers
from shoal.deploy.deployed import select_current_tasks
from shoal_common.api.specs import RestartPolicy
from shoal_common.api.states import TaskState
from tests.unit.manager.orchestrator.conftest import World, web


async def list_tasks(world, query):
    handlers = TaskHandlers(MagicMock(read=AsyncMock(return_value=world.now)))
    return msgspec.json.decode((await handlers.list(MagicMock(query=Query(query)))).body)


async def test_only_a_slot_without_an_active_task_keeps_its_history():
    world, policy = World(), RestartPolicy(condition="none")
    world.create(web("a", 2, restart_policy=policy))
    world.settle()
    world.update(web("b", 2, restart_policy=policy))
    world.wait(30)
    world.report(next(task.id for task in world.running() if task.slot == 2), TaskState.COMPLETE)
    world.settle()

    everything, current = await list_tasks(world, "brief=1"), await list_tasks(world, "brief=1&current=1")
    assert len(everything) == 4
    assert sorted((task["Slot"], task["Status"]["State"]) for task in current) == [
        (1, "running"),
        (2, "complete"),
        (2, "shutdown"),
    ]
    services = [{"ID": "s1", "Spec": {}}]
    expected, selected = (select_current_tasks(tasks, services) for tasks in (everything, current))
    assert sorted(selected, key=str) == sorted(expected, key=str)
