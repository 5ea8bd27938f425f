"""`docker attach` for tasks on containerd.

containerd has no attach operation: the shim writes a process's output to its log and reads its input from a
pipe. Output is therefore tailed from the log, from the beginning with `logs`, and input is written to the
pipe. Several clients can attach at the same time.
"""

from collections.abc import Sequence
from contextlib import aclosing

from node_agent.containerd_api.attached_client import AttachedClient
from node_agent.containerd_api.containers import ContainerHandlers, require_running
from node_agent.containerd_api.detach_keys import DetachKeyScanner, parse_detach_keys
from node_agent.docker_api.http.hijack import MULTIPLEXED_STREAM, RAW_STREAM
from node_agent.docker_api.http.messages import ApiRequest, HijackedResponse, Query, Response, json_response
from node_agent.docker_api.http.routing import Route
from shoal_common.aio.byte_stream import ByteStream
from shoal_common.aio.supervise import wait_first
from shoal_common.api.errors import Conflict
from shoal_common.api.services.start_on_attach import START_ON_ATTACH
from worker.engines.containerd.details import ContainerDetails
from worker.engines.containerd.engine import ContainerdEngine
from worker.engines.containerd.logs.segments import STDERR, STDOUT


class AttachHandlers:
    """Handlers for the attach and resize endpoints."""

    def __init__(self, engine: ContainerdEngine, containers: ContainerHandlers) -> None:
        self._engine, self._containers = engine, containers

    def routes(self) -> Sequence[Route]:
        return [
            Route("POST", "/containers/{id}/attach", self._containers.with_container(self.attach)),
            Route("POST", "/containers/{id}/resize", self._containers.with_container(self.resize)),
        ]

    async def attach(self, request: ApiRequest, container: ContainerDetails) -> Response:
        """Attach the client to the container's main process."""
        query, keys = request.query, parse_detach_keys(request.query.get("detachKeys"))
        starts_on_attach = container.state.created_only and START_ON_ATTACH in container.state.labels
        is_first_attach = (
            starts_on_attach
            and query.get_bool("stream")
            and container.state.id not in self._engine.attach_manager.direct_streams
        )
        if query.get_bool("stream") and not is_first_attach:
            require_running(container)

        self._engine.log_event(container.state.id, "attach")

        async def relay(stream: ByteStream) -> None:
            client = AttachedClient(stream, DetachKeyScanner(keys) if container.tty else None)
            if is_first_attach:
                with self._engine.attach_manager.connect(
                    container.state.id, terminal=container.tty
                ) as streams:
                    await wait_first(lambda: streams.relay(client), client.has_left.wait)
                return
            await wait_first(
                lambda: self._copy_output(container, client, query),
                lambda: self._copy_input(container, client, query),
            )

        # Older clients detect multiplexing through `inspect`; newer ones use the content type.
        is_framed = not container.tty and request.version >= (1, 42)
        return HijackedResponse(
            handle_stream=relay, content_type=MULTIPLEXED_STREAM if is_framed else RAW_STREAM
        )

    async def _copy_output(self, container: ContainerDetails, client: AttachedClient, query: Query) -> None:
        """Copy the requested output streams to the client."""
        sources = {
            source for source, name in ((STDOUT, "stdout"), (STDERR, "stderr")) if query.get_bool(name)
        }
        output = self._engine.attach_manager.stream_output(
            container.state.id, from_start=query.get_bool("logs"), follow=query.get_bool("stream")
        )
        # Close the log files even if the client disconnects mid-stream.
        async with aclosing(output):
            async for chunk in output:
                if chunk.source in sources:
                    await client.write_output(chunk.source, chunk.line)

    async def _copy_input(self, container: ContainerDetails, client: AttachedClient, query: Query) -> None:
        """Copy the client's input to stdin until the client detaches.

        A client that has closed its input still receives output.
        """
        if container.stdin and query.get_bool("stdin"):
            with self._engine.attach_manager.open_stdin(container.state.id) as write_stdin:
                while data := await client.read():
                    await write_stdin(data)
        else:
            # Detach keys work even without stdin.
            while await client.read():
                pass
        await client.has_left.wait()

    async def resize(self, request: ApiRequest, container: ContainerDetails) -> Response:
        """Resize the container's TTY.

        Clients call this after attaching and whenever their window size changes.
        """
        require_running(container)
        if not container.tty:
            raise Conflict(
                f"container {container.state.id} does not have a TTY",
                code="no_tty",
                container=container.state.id,
            )
        await self._engine.attach_manager.resize(
            container.state.id, request.query.get_int("h"), request.query.get_int("w")
        )
        return json_response({})
