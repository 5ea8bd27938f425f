"""Build progress output: streams each step's log, and prints completed steps with their duration.

BuildKit runs steps in parallel, so their logs interleave. The step name is printed as a heading whenever the
output switches to another step.
"""

import base64
from collections.abc import Iterable, Iterator
from typing import Any, TextIO

from shoal.client.builder.buildkit_trace import BuildLog, BuildStep, parse_trace
from shoal.client.connection.client import Json
from shoal.client.errors import CliError
from shoal_common.text.escape import escape_control_chars

TRACE_MESSAGE_ID, IMAGE_ID_MESSAGE_ID = "moby.buildkit.trace", "moby.image.id"
INTERNAL_STEP_PREFIXES = ("[internal]", "copy /context", "exporting", "writing image", "naming to")
"""BuildKit's internal steps, which are shown only if they fail."""


class BuildDisplay:
    """Writes the progress of one build."""

    def __init__(self, out: TextIO) -> None:
        self._out = out
        self._names: dict[str, str] = {}
        self._done: set[str] = set()
        self._current_step = ""
        """Digest of the step that last wrote output."""
        self.image_id = ""
        """ID of the built image."""

    def show(self, report: BuildStep | BuildLog) -> None:
        """Display a status update. BuildKit reports a completed step repeatedly, but it is shown once."""
        if isinstance(report, BuildLog):
            self._write_log(report)
        else:
            self._names[report.digest] = report.name
            if report.ended is not None and report.digest not in self._done:
                self._done.add(report.digest)
                self._write_completed(report)
        self._out.flush()

    def _write_log(self, report: BuildLog) -> None:
        """Write a step's log output, preceded by its name if another step wrote last."""
        if self._current_step != report.step:
            self._current_step = report.step
            self._out.write(escape_control_chars(self._names.get(report.step, "")) + "\n")
        # Progress bars use carriage returns to redraw a line.
        for line in report.text.replace("\r\n", "\n").replace("\r", "\n").removesuffix("\n").split("\n"):
            self._out.write("  " + escape_control_chars(line, keep="\t", allow_colors=True) + "\n")

    def _write_completed(self, step: BuildStep) -> None:
        """Write a completed step's line, with its duration or failure."""
        if step.error:
            self._out.write(escape_control_chars(f"{step.name}  FAILED") + "\n")
        elif not step.name.startswith(INTERNAL_STEP_PREFIXES):
            if step.started is None or step.ended is None:
                duration = ""
            else:
                duration = f"{step.ended - step.started:.1f} s"
            self._out.write(
                escape_control_chars(f"{step.name}  {'cached' if step.is_cached else duration}") + "\n"
            )
        # This line interrupts the log, so repeat the heading before further output.
        self._current_step = ""


def display_trace_messages(messages: Iterable[Json], display: BuildDisplay) -> Iterator[Json]:
    """Display BuildKit trace messages and yield all others. Raises CliError for a malformed trace.

    The engine embeds BuildKit's status as `aux` messages in the classic builder's JSON stream.
    """
    for message in messages:
        aux: Any = message.get("aux")
        if message.get("id") == TRACE_MESSAGE_ID:
            try:
                for report in parse_trace(base64.b64decode(aux)):
                    display.show(report)
            except ValueError as error:
                raise CliError(f"cannot decode build progress from the engine: {error}") from error
        elif message.get("id") == IMAGE_ID_MESSAGE_ID:
            display.image_id = str(aux["ID"])
        else:
            yield message
