"""Fake daemon that serves a synthetic swarm through the subset of the API that the console uses.

Tests can trigger behavior that is hard to get from a real daemon: a thousand task changes per second,
unresponsiveness, or rejected requests. To run one manually, use `python -m testkit.console.scripted_daemon large`.
"""

import asyncio
import json
import sys
import tempfile
import time
from collections import deque
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from aiohttp import web

from testkit.console.fake_api_data import LISTS, FakeApiData, Json, busy_day, large, shop

_LABEL_PREFIX = "com.docker.swarm."


class ScriptedDaemon:
    """Request handlers of the fake daemon. `asked` records the method, path and body of each write request."""

    def __init__(self, swarm: FakeApiData) -> None:
        self.swarm = swarm
        self.asked: list[tuple[str, str, Any]] = []
        self.refusal = ""
        """Error message returned for every write request. If empty, writes succeed."""
        self.silent = False
        self.person: Json = {"Name": "root", "Administrator": True, "Teams": []}
        self.task_list_gate = asyncio.Event()
        """Task list requests block while this event is cleared."""
        self.task_list_gate.set()
        self._subscribers: set[asyncio.Queue[Json]] = set()
        self._event_history: deque[Json] = deque(maxlen=10_000)

    def application(self) -> web.Application:
        app = web.Application()
        app.router.add_get("/events", self._stream_events)
        app.router.add_get("/{path:.*}", self._handle_read)
        app.router.add_route("*", "/{path:.*}", self._handle_write)
        return app

    async def _handle_read(self, request: web.Request) -> web.Response:
        headers = {"Shoal-Index": str(self.swarm.index)}
        match request.path.strip("/").split("/"):
            case ["shoal", *path] if (report := self._build_report(path)) is not None:
                return web.json_response(report)
            case ["info"]:
                return web.json_response(
                    {"Name": "m1", "Swarm": {"LocalNodeState": "active", "ControlAvailable": True}}
                )
            case ["version"]:
                return web.json_response({"ApiVersion": "1.51"})
            case [kind] if kind in LISTS:
                if kind == "tasks":
                    await self.task_list_gate.wait()
                return web.json_response(list(self.swarm.objects[kind].values()), headers=headers)
            case [kind, name] if kind in LISTS and name in self.swarm.objects[kind]:
                return web.json_response(self.swarm.objects[kind][name], headers=headers)
        return web.json_response({"message": f"there is no {request.path} here"}, status=404)

    def _build_report(self, path: list[str]) -> object:
        """Return the answer to a route below `/shoal/`, or None if there is no such route."""
        match path:
            case ["whoami"]:
                return self.person
            case ["status"]:
                return {"Leader": True, "Troubles": self.swarm.troubles}
            case ["timeline"]:
                return {"Manager": "m1", "Entries": [], "Missing": []}
            case ["usage"]:
                return {"Nodes": [], "Tasks": []}
            case ["stacks"]:
                return []
            case ["stacks", name, "file"]:
                return {"Name": name, "Text": "", "Written": True, "Variables": {}, "Differences": []}
            case ["services" | "nodes", _, "load"] | ["load"]:
                return busy_day(next(iter(self.swarm.objects["services"])), now=self.swarm.now)
            case ["services", _, "why"]:
                return {"Tasks": [], "Reasons": []}
            case ["services", name, "history"]:
                return [self.swarm.objects["services"][name]]
            case ["stacks", _, "variables"]:
                return {"Variables": [], "Environments": {}}
            case ["progress"]:
                return {"Services": [*map(self._count_tasks, self.swarm.objects["services"].values())]}
            case ["nodes", _, "drain" | "preview"]:
                return {"Tasks": [], "Services": []}
            case _:
                return None

    def _count_tasks(self, service: Json) -> Json:
        versions = service.get("Shoal", {}).get("SpecVersions", ())
        tasks = self.swarm.objects["tasks"].values()
        own = [
            task for task in tasks if (task["ServiceID"], task["DesiredState"]) == (service["ID"], "running")
        ]
        updated = [task for task in own if task["Shoal"].get("SpecVersion") in versions]
        healthy = sum(bool(task["Shoal"].get("Ready")) for task in updated)
        return {"ID": service["ID"], "Desired": len(own), "Updated": len(updated), "Healthy": healthy}

    async def _handle_write(self, request: web.Request) -> web.Response:
        body = await request.text()
        if request.path == "/shoal/stacks/check":  # read-only despite the method
            return web.json_response([])
        if request.path.endswith("/file") and request.path.startswith("/shoal/services/"):
            return web.json_response({})
        self.asked.append((request.method, request.path_qs, json.loads(body) if body else None))
        if self.refusal:
            return web.json_response({"message": self.refusal}, status=409)
        return web.json_response({})

    async def _stream_events(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "application/json"})
        await response.prepare(request)
        queue: asyncio.Queue[Json] = asyncio.Queue()
        after = int(request.query.get("after", self.swarm.index))
        for event in self._event_history:
            if int(event["Actor"]["Attributes"]["index"]) > after:
                queue.put_nowait(event)
        self._subscribers.add(queue)
        try:
            while True:
                events = [] if self.silent else [self._keepalive_event()]
                try:
                    async with asyncio.timeout(1):
                        events = [await queue.get()]
                except TimeoutError:
                    pass
                while not queue.empty():
                    events.append(queue.get_nowait())
                await response.write(b"".join(json.dumps(event).encode() + b"\n" for event in events))
        except ConnectionError:
            return response
        finally:
            self._subscribers.discard(queue)

    def _keepalive_event(self) -> Json:
        return self._make_event("swarm", "alive", "swarm", {"leader": "m1"})

    def _make_event(self, kind: str, action: str, actor: str, attributes: Json) -> Json:
        now = time.time_ns()
        event_actor = {"ID": actor, "Attributes": {**attributes, "index": str(self.swarm.index)}}
        return {
            "Type": kind,
            "Action": action,
            "Actor": event_actor,
            "scope": "swarm",
            "time": now // 10**9,
            "timeNano": now,
        }

    def _publish(self, event: Json) -> None:
        self._event_history.append(event)
        for queue in self._subscribers:
            queue.put_nowait(event)

    def change_task(self, task: Json, state: str, *, ready: bool = True, **attributes: str) -> None:
        """Set a task's state and publish the event. `attributes` may include desired, reason and exitCode."""
        service = self.swarm.objects["services"][task["ServiceID"]]["Spec"]["Name"]
        self.swarm.index += 1
        old_state, task["Status"]["State"] = task["Status"]["State"], state
        task["Shoal"]["Ready"], task["DesiredState"] = (
            ready and state == "running",
            attributes.pop("desired", task["DesiredState"]),
        )
        event_attributes = {
            "name": f"{service}.{task.get('Slot') or task.get('NodeID')}.{task['ID']}",
            f"{_LABEL_PREFIX}service.id": task["ServiceID"],
            f"{_LABEL_PREFIX}service.name": service,
            f"{_LABEL_PREFIX}node.id": task.get("NodeID", ""),
            "state.old": old_state,
            "state.new": state,
            "desiredstate.new": task["DesiredState"],
            "ready.new": str(task["Shoal"]["Ready"]).lower(),
            **attributes,
        }
        self._publish(self._make_event("task", "update", task["ID"], event_attributes))

    def loop(self) -> asyncio.AbstractEventLoop:
        """Return the running event loop, so that scripts can schedule callbacks."""
        return asyncio.get_running_loop()

    def remove(self, kind: str, row: Json) -> None:
        """Remove an object and publish the event."""
        self.swarm.index += 1
        del self.swarm.objects[kind][row["ID"]]
        self._publish(self._make_event(kind.removesuffix("s"), "remove", row["ID"], {}))

    def change(self, kind: str, row: Json) -> None:
        """Publish an update event, which makes the page refetch the object."""
        self.swarm.index += 1
        self._publish(self._make_event(kind.removesuffix("s"), "update", row["ID"], {}))


@asynccontextmanager
async def serve_daemon(daemon: ScriptedDaemon, socket: Path) -> AsyncIterator[None]:
    """Serve the daemon's API on a Unix socket for the duration of the block."""
    runner = web.AppRunner(
        daemon.application(), access_log=None, shutdown_timeout=0.1, handler_cancellation=True
    )
    await runner.setup()
    try:
        await web.UnixSite(runner, str(socket)).start()
        yield
    finally:
        await runner.cleanup()


async def _main(arguments: Iterable[str]) -> None:
    scenarios = {"shop": shop, "large": large}
    options = set(arguments)
    swarm = next((scenarios[option] for option in options if option in scenarios), shop)(
        now=time.time(), well="well" in options
    )
    with tempfile.TemporaryDirectory() as directory:
        socket = Path(directory) / "shoal.sock"
        async with serve_daemon(ScriptedDaemon(swarm), socket):
            print(f"shoal -H unix://{socket} console", flush=True)
            await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1:]))
