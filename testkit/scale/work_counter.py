"""Counts the work that Shoal's own functions do, which unlike time does not depend on the machine's load.

python -m testkit.scale.work_counter OUTPUT ARGUMENT...     runs `shoal`, and saves its line counts as JSON
"""

import json
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

_ROOT = f"{Path(__file__).parents[2]}/"
_EXCLUDED = (f"{_ROOT}.", f"{_ROOT}test")
_RESUMABLE = CO_GENERATOR | CO_COROUTINE | CO_ASYNC_GENERATOR


def _is_product(code: CodeType) -> bool:
    return code.co_filename.startswith(_ROOT) and not code.co_filename.startswith(_EXCLUDED)


def _get_name(code: CodeType) -> str:
    return f"{code.co_filename.removeprefix(_ROOT)}:{code.co_qualname}"


@contextmanager
def count_calls() -> Iterator[Counter[str]]:
    """Count this thread's calls by function.

    Python versions differ in whether a comprehension is a call, and in the events of resuming or closing a
    generator. So comprehensions are ignored, and a generator or coroutine counts once.
    """
    counts, started = Counter[str](), set[FrameType]()

    def record(frame: FrameType, event: str, _: object) -> None:
        code = frame.f_code
        if (
            event == "call"
            and _is_product(code)
            and not code.co_name.endswith("comp>")
            and frame not in started
        ):
            counts[_get_name(code)] += 1
            if code.co_flags & _RESUMABLE:
                started.add(frame)

    sys.setprofile(record)
    try:
        yield counts
    finally:
        sys.setprofile(None)


@contextmanager
def count_steps() -> Iterator[Counter[str]]:
    """Count this thread's calls and loop iterations by function. This also sees a scan that calls nothing."""
    monitoring, thread = sys.monitoring, threading.get_ident()
    tool, events = monitoring.PROFILER_ID, monitoring.events
    counts = Counter[str]()

    def record(code: CodeType, *_: int) -> object:
        if not _is_product(code):
            return monitoring.DISABLE
        if threading.get_ident() == thread:
            counts[_get_name(code)] += 1
        return None

    monitoring.use_tool_id(tool, __name__)
    try:
        for event in (events.PY_START, events.JUMP):
            monitoring.register_callback(tool, event, record)
        monitoring.set_events(tool, events.PY_START | events.JUMP)
        yield counts
    finally:
        monitoring.free_tool_id(tool)


def find_superlinear(small: Counter[str], large: Counter[str], *, factor: int) -> dict[str, tuple[int, int]]:
    """Return the functions whose counts grew much more than the input did. Caches make small counts vary."""
    return {
        name: (small[name], count) for name, count in large.items() if count > 2 * factor * small[name] + 200
    }


def _run_cli(output: Path) -> None:
    from shoal.cli.main import main  # noqa: PLC0415 - only in the subprocess

    lines = Counter[CodeType]()

    def count(frame: FrameType, _event: str, _: object) -> Any:
        lines[frame.f_code] += 1
        return count

    def trace(frame: FrameType, _event: str, _: object) -> Any:
        return count if _is_product(frame.f_code) else None

    threading.settrace(trace)
    sys.settrace(trace)
    try:
        main()
    finally:
        sys.settrace(None)
        counts = Counter[str]()
        for code, number in list(lines.items()):
            counts[_get_name(code)] += number
        output.write_text(json.dumps(counts))


if __name__ == "__main__":
    _run_cli(Path(sys.argv.pop(1)))
