"""`/tasks?current=1` omits history, and leaves a client the same task in each slot."""

from operator import itemgetter
from unittest.mock import AsyncMock, MagicMock

import msgspec
from msgspec.structs import replace

from node_agent.docker_api.http.messages import Query
from node_agent.docker_api.resources.services.tasks import TaskHandlers
from shoal.deploy.deployed import select_current_tasks
from shoal_common.api.changes import TaskChange
from shoal_common.api.specs import RestartPolicy
from shoal_common.api.states import TaskState
from shoal_common.text.timestamps import parse_rfc3339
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


async def test_notable_tasks_include_the_history_only_of_a_slot_with_a_failure():
    world = World()
    world.create(web("a", 2))
    world.settle()
    world.update(web("b", 2))
    world.wait(30)

    async def list_ended():
        tasks = await list_tasks(world, "brief=1&notable=1")
        states = sorted((task["Slot"], task["Status"]["State"]) for task in tasks)
        return [item for item in states if item[1] != "running"]

    assert await list_ended() == []
    world.report(next(task.id for task in world.running() if task.slot == 2), TaskState.FAILED)
    world.wait(30)
    assert await list_ended() == [(2, "failed"), (2, "shutdown")]


async def test_a_packed_list_has_the_same_tasks_in_fewer_rows():
    world = World()
    world.create(web("a", 6))
    world.settle()
    failing, warned, *_ = world.running()
    world.report(failing.id, TaskState.FAILED)
    world.do(TaskChange(id=warned.id, status=replace(warned.status, warning="no swap limit")))
    brief, packed = await list_tasks(world, "brief=1"), await list_tasks(world, "brief=1&packed=1")

    def describe(row, task_id, slot, node_id, milliseconds):
        status = row["Status"] | {"Timestamp": milliseconds}
        return row | {"ID": task_id, "Slot": slot, "NodeID": node_id, "Status": status, "Alike": None}

    def unpack(rows):
        for row in rows:
            at = parse_rfc3339(row["Status"]["Timestamp"]) // 1_000_000
            own = row["ID"], row["Slot"], row.get("NodeID"), at
            yield from (describe(row, *fields) for fields in (own, *row.get("Alike", ())))

    assert len(packed) == len(brief) - 3
    assert sorted(unpack(packed), key=itemgetter("ID")) == sorted(unpack(brief), key=itemgetter("ID"))
