"""Log chunks for fake managers, encoded as a node encodes them."""

from manager.streams.logs.selection import LogRequest
from shoal_common.api.assignment import LogChunk
from shoal_common.api.objects import Task
from shoal_common.formats.docker_logs import format_log_context
from worker.interfaces import LogLine
from worker.logs.chunks import LineAssembler, encode_formatted_chunks


def build_log_chunk(request: LogRequest, task: Task, line: bytes, timestamp: int = 0) -> LogChunk:
    """Return the chunk for one complete line of the task's stdout."""
    context = format_log_context(node_id=task.node_id, service_id=task.service_id, task_id=task.id)
    (chunk,) = encode_formatted_chunks(
        LineAssembler().add([LogLine(source=1, timestamp=timestamp, line=line)]),
        stream="",
        task_id=task.id,
        log_format=request.format,
        prefix=context if request.details else "",
    )
    return chunk
