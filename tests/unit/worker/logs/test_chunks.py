"""Lines of a log become what a client reads, long ones whole; and a log that is opened again continues where
its reader was.
"""

import pytest

from shoal_common.api.assignment import LogChunk, LogFormat
from shoal_common.formats.docker_logs import SYSTEM_ERROR, encode_log_frame
from worker.interfaces import LogLine
from worker.logs.chunks import (
    MAX_LINE_BYTES,
    TARGET_CHUNK_BYTES,
    AssembledLine,
    LineAssembler,
    LogCursor,
    MatchFilter,
    ResumeFilter,
    encode_formatted_chunks,
)

SECOND = 1_700_000_000 * 10**9
STAMP = b"2023-11-14T22:13:20.000000007Z "
PIECE = b"x" * (16 << 10)


def line(text: bytes, at: int = 7, source: int = 1) -> LogLine:
    return LogLine(source=source, timestamp=SECOND + at, line=text)


def chunks(*batches: list[LogLine], form: LogFormat | None = None, context: str = "") -> list[LogChunk]:
    """Of lines that come batch by batch, and then no more."""
    whole, place, found = LineAssembler(), LogCursor(), list[LogChunk]()
    for lines in batches:
        found += encode_formatted_chunks(
            whole.add(lines),
            stream="s",
            task_id="t",
            log_format=form or LogFormat(),
            prefix=context,
            lines=lines,
            cursor=place,
        )
        place = place.advance(lines)
    return [
        *found,
        *encode_formatted_chunks(
            whole.flush(), stream="s", task_id="t", log_format=form or LogFormat(), prefix=context
        ),
    ]


def test_many_lines_are_one_chunk_with_the_bytes_for_the_client() -> None:
    (chunk,) = chunks(
        [line(b"one\n"), line(b"two\n", source=2)], form=LogFormat(timestamps=True), context="task=t"
    )
    assert chunk.content == encode_log_frame(1, STAMP + b"task=t one\n") + encode_log_frame(
        2, STAMP + b"task=t two\n"
    )
    assert (chunk.formatted, chunk.timestamp, chunk.seen) == (True, SECOND + 7, 2)


def test_a_terminal_s_text_has_no_frames() -> None:
    (chunk,) = chunks([line(b"one\r\n"), line(b"two\r\n")], form=LogFormat(framed=False))
    assert chunk.content == b"one\r\ntwo\r\n"


def test_a_long_line_is_one_and_what_others_say_meanwhile_is_beside_it() -> None:
    other, whole = chunks([line(PIECE), line(PIECE)], [line(b"oops\n", 8, source=2)], [line(b"end\n", 9)])
    assert (other.content, other.seen) == (encode_log_frame(2, b"oops\n"), 0)
    assert (whole.content, whole.timestamp, whole.seen) == (
        encode_log_frame(1, PIECE * 2 + b"end\n"),
        SECOND + 9,
        1,
    )


def test_a_reader_goes_on_before_a_line_that_has_begun() -> None:
    """Or the line would come without its beginning."""
    first, rest = chunks([line(b"a\n", 1), line(b"b\n", 2), line(PIECE, 3), line(b"oops\n", 4, source=2)])
    assert (first.content[-5:], first.timestamp, first.seen) == (b"oops\n", SECOND + 2, 1)
    assert (rest.content, rest.seen) == (encode_log_frame(1, PIECE), 0)


def test_a_line_without_an_end_is_kept_no_longer_than_there_is_room_or_a_log() -> None:
    assert [len(chunk.content) for chunk in chunks([line(PIECE)] * (MAX_LINE_BYTES // len(PIECE) + 1))] == [
        8 + MAX_LINE_BYTES,
        8 + len(PIECE),
    ]


def test_chunks_have_a_size_and_each_says_where_its_reader_is() -> None:
    text = b"y" * (TARGET_CHUNK_BYTES // 2) + b"\n"
    first, second = chunks([line(text, 1), line(text, 2), line(text, 2)])
    assert [(chunk.timestamp, chunk.seen) for chunk in (first, second)] == [(SECOND + 2, 1), (SECOND + 2, 2)]


def test_what_is_missing_is_said_at_its_place() -> None:
    lines = [line(b"a\n"), line(b"lost\n", source=SYSTEM_ERROR), line(b"b\n")]
    before, gap, after = chunks(lines)
    assert gap == LogChunk(stream="s", task_id="t", source=2, error="lost")
    assert (before.content[-2:], after.content[-2:]) == (b"a\n", b"b\n")


def test_a_place_counts_the_lines_of_its_time() -> None:
    place = LogCursor().advance([line(b"a\n", 1), line(b"b\n", 2)])
    assert place == LogCursor(SECOND + 2, 1)
    assert place.advance(
        [line(b"c\n", 2), line(b"d\n", 2), line(b"lost\n", 3, source=SYSTEM_ERROR)]
    ) == LogCursor(SECOND + 2, 3)
    assert place.advance([]) == place


LOG = [line(b"a\n", 1), line(b"b\n", 2), line(b"c\n", 2), line(b"d\n", 3)]


@pytest.mark.parametrize(
    ("place", "log", "new", "is_torn"),
    [
        (LogCursor(), LOG, LOG, False),
        (LogCursor(SECOND + 2, 1), LOG, LOG[2:], False),
        (LogCursor(SECOND + 2, 2), LOG, LOG[3:], False),
        (LogCursor(SECOND + 3, 1), LOG, [], False),
        (LogCursor(SECOND + 2, 2), LOG[3:], LOG[3:], True),
        (LogCursor(SECOND + 2, 0), LOG, LOG[1:], False),
    ],
)
def test_a_log_that_is_opened_again_goes_on_behind_its_reader(
    place: LogCursor, log: list[LogLine], new: list[LogLine], is_torn: bool
) -> None:
    together, apart = ResumeFilter(place), ResumeFilter(place)
    assert list(together.skip_delivered(log)) == new
    assert [one for each in log for one in apart.skip_delivered([each])] == new
    assert (together.has_gap, apart.has_gap) == (is_torn, is_torn)


def test_lines_around_a_match_come_once_and_across_batches() -> None:
    lines = [AssembledLine(LogLine(source=1, timestamp=at, line=b"%d" % at), at + 1) for at in range(12)]
    chosen = MatchFilter(2)
    first = chosen.select(lines[:4], {0})
    second = chosen.select(lines[4:], {1, 2, 7})  # the lines 5, 6 and 11
    assert [whole.line.timestamp for whole in (*first, *second)] == [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11]
    assert [whole.line.timestamp for whole in MatchFilter(0).select(lines, {3})] == [3]
    assert [whole.line.timestamp for whole in MatchFilter(1).select(lines, {0, 5})] == [0, 1, 4, 5, 6]
