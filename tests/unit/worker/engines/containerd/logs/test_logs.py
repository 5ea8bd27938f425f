"""What containers say is kept byte for byte, and read back as the lines that Docker makes of it."""

import fcntl
import os
import resource
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from shoal_common.api.specs import LogDriver
from worker.engines.containerd.logs.driver import parse_log_retention
from worker.engines.containerd.logs.reader import MAX_LINE_SIZE, ROTATION_GAP_MESSAGE, LineSplitter, LogReader
from worker.engines.containerd.logs.recorder import Recorder
from worker.engines.containerd.logs.segments import STDERR, STDOUT, LogRotation, data_file, list_segments
from worker.interfaces import EngineError, LogLine

BOTH = (STDOUT, STDERR)
SECOND = 1_000_000_000


class Talk:
    """A log into which the test says something, second by second."""

    def __init__(self, folder: Path, keeps: LogRotation) -> None:
        self.folder = folder
        self.seconds = 0
        self.reuses_connections = keeps
        self.open_stream, self.mouth = os.pipe2(os.O_NONBLOCK)
        self.recorder = self.another()

    def another(self) -> Recorder:
        return Recorder(self.folder, self.reuses_connections, now=lambda: self.seconds * SECOND)

    def print_line(self, *texts: bytes, by: int = STDOUT) -> None:
        for text in texts:
            self.seconds += 1
            os.write(self.mouth, text)
            assert self.recorder.drain(self.open_stream, by)

    def close(self) -> None:
        self.recorder.close()
        os.close(self.open_stream)
        os.close(self.mouth)


@pytest.fixture
def talk(tmp_path: Path) -> Iterator[Talk]:
    talk = Talk(tmp_path / "log", LogRotation())
    yield talk
    talk.close()


def read(talk: Talk, *, sources: Sequence[int] = BOTH, since: int = 0, tail: int = -1) -> list[LogLine]:
    reader = LogReader(talk.folder, streams=sources, since=since * SECOND, tail=tail)
    try:
        return list(reader.read_last(10**9 if tail < 0 else tail, include_partial=True))
    finally:
        reader.close()


def texts(lines: Sequence[LogLine]) -> list[bytes]:
    return [line.line for line in lines]


def test_both_streams_come_back_in_their_order_with_their_times(talk: Talk) -> None:
    talk.print_line(b"one\ntwo\n")
    talk.print_line(b"oh\n", by=STDERR)
    talk.print_line(b"\x00\xff\r\n", b"end")
    assert [(line.source, line.timestamp // SECOND, line.line) for line in read(talk)] == [
        (STDOUT, 1, b"one\n"),
        (STDOUT, 1, b"two\n"),
        (STDERR, 2, b"oh\n"),
        (STDOUT, 3, b"\x00\xff\r\n"),
        (STDOUT, 4, b"end"),
    ]
    assert texts(read(talk, sources=(STDERR,))) == [b"oh\n"]


def test_a_line_may_come_in_parts_with_the_other_stream_between(talk: Talk) -> None:
    talk.print_line(b"be")
    talk.print_line(b"oh\n", by=STDERR)
    talk.print_line(b"gin\n")
    assert texts(read(talk)) == [b"oh\n", b"begin\n"]
    assert [texts(read(talk, tail=tail)) for tail in (0, 1, 2)] == [[], [b"begin\n"], [b"oh\n", b"begin\n"]]
    assert texts(read(talk, since=3)) == [b"begin\n"]


@pytest.mark.parametrize("tail", [0, 1, 2, 5, 30, 100])
def test_the_last_lines_are_whole_wherever_the_log_was_cut(tmp_path: Path, tail: int) -> None:
    talk = Talk(tmp_path / "log", LogRotation(segment_bytes=64))
    for number in range(30):
        talk.print_line(b"a" * (1 + number % 7), b"line %d\n" % number)
        talk.print_line(b"error %d\n" % number, by=STDERR)
    expected = [
        line
        for number in range(30)
        for line in (b"a" * (1 + number % 7) + b"line %d\n" % number, b"error %d\n" % number)
    ]
    assert len(list_segments(talk.folder)) > 5
    assert texts(read(talk, tail=tail)) == expected[len(expected) - min(tail, len(expected)) :]
    assert texts(read(talk, tail=tail, sources=(STDERR,))) == expected[1::2][30 - min(tail, 30) :]
    talk.close()


def test_old_segments_go_and_a_reader_that_was_slow_goes_on_with_what_is_left(tmp_path: Path) -> None:
    talk = Talk(tmp_path / "log", LogRotation(segment_bytes=10, segments=3))
    talk.print_line(b"begin 1234\n")
    reader = LogReader(talk.folder, streams=BOTH)
    talk.print_line(*(b"line %06d\n" % number for number in range(9)))
    assert len(list_segments(talk.folder)) == 3
    found = []
    while reader.has_more():
        found += texts(reader.read() or ())
    assert found == [b"begin 1234\n", ROTATION_GAP_MESSAGE, b"line 000007\n", b"line 000008\n"]
    reader.close()
    talk.close()


def test_a_reader_finds_what_is_said_later(talk: Talk) -> None:
    reader = LogReader(talk.folder, streams=BOTH)
    assert not reader.has_more()
    for text in (b"one\n", b"two\n"):
        talk.print_line(text)
        assert reader.has_more()
        assert texts(reader.read() or ()) == [text]
        assert (reader.has_more(), reader.read()) == (False, None)
    reader.close()


def test_who_talks_with_a_program_hears_what_has_no_newline_yet(talk: Talk) -> None:
    reader = LogReader(talk.folder, streams=BOTH, split_lines=False)
    talk.print_line(b"name: ")
    assert texts(reader.read() or ()) == [b"name: "]
    assert reader.flush() == []
    reader.close()


def test_whoever_goes_on_after_a_kill_has_nothing_to_repair(talk: Talk) -> None:
    """The times of a piece may be there without it, or cut off."""
    talk.print_line(b"one\n")
    talk.seconds += 5
    talk.recorder._write_index_entry(STDERR)
    with (talk.folder / "00000001.times").open("ab") as times:
        times.write(b"\x01\x02\x03")
    talk.recorder = talk.another()
    talk.print_line(b"two\n")
    assert [(line.source, line.timestamp // SECOND, line.line) for line in read(talk)] == [
        (STDOUT, 1, b"one\n"),
        (STDOUT, 7, b"two\n"),
    ]


def test_a_full_disk_costs_words_and_holds_up_nobody(talk: Talk) -> None:
    _, hard = limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, hard))
    try:
        talk.print_line(b"lost\n")
        assert not talk.recorder.drain(talk.open_stream, STDOUT)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    talk.print_line(b"kept\n")
    assert (talk.recorder.dropped_bytes, texts(read(talk))) == (5, [b"kept\n"])


def test_a_file_system_that_cannot_splice_is_written_to(talk: Talk) -> None:
    """As a file cannot that is open for appending."""
    fcntl.fcntl(talk.recorder._data_fd, fcntl.F_SETFL, os.O_APPEND)
    talk.print_line(b"one\n", b"two\n")
    assert (talk.recorder.dropped_bytes, texts(read(talk))) == (0, [b"one\n", b"two\n"])


def test_a_log_goes_on_when_its_folder_was_taken_away(tmp_path: Path) -> None:
    talk = Talk(tmp_path / "log", LogRotation(segment_bytes=4))
    shutil.rmtree(talk.folder)
    talk.print_line(b"one\n", b"two\n")
    assert texts(read(talk)) == [b"two\n"]
    talk.close()


def test_a_removed_log_is_empty(tmp_path: Path) -> None:
    reader = LogReader(tmp_path / "none", streams=BOTH, tail=5)
    assert (reader.has_more(), reader.read(), reader.flush()) == (False, None, [])


@pytest.mark.parametrize(
    ("said", "sizes"),
    [
        ([b"x" * 40_000 + b"\n"], [MAX_LINE_SIZE, MAX_LINE_SIZE, 40_001 - 2 * MAX_LINE_SIZE]),
        (
            [b"x" * 10_000, b"x" * 10_000, b"x" * 20_000, b"\n"],
            [MAX_LINE_SIZE, MAX_LINE_SIZE, 40_001 - 2 * MAX_LINE_SIZE],
        ),
        ([b"x" * MAX_LINE_SIZE + b"\n"], [MAX_LINE_SIZE, 1]),
        ([b"x" * (MAX_LINE_SIZE - 1) + b"\n"], [MAX_LINE_SIZE]),
    ],
)
def test_long_lines_come_in_the_pieces_that_docker_makes(said: list[bytes], sizes: list[int]) -> None:
    lines = LineSplitter(STDOUT)
    assert [len(line.line) for text in said for line in lines.feed(1, text)] == sizes


@pytest.mark.parametrize(
    ("driver", "expected"),
    [
        (None, LogRotation(segment_bytes=100_000_000 // 8, segments=8)),
        (LogDriver(name="none"), None),
        (LogDriver(name="json-file"), LogRotation()),
        (
            LogDriver(name="json-file", options={"max-size": "10K", "max-file": "3", "tag": "x"}),
            LogRotation(segment_bytes=3750, segments=8),
        ),
        (
            LogDriver(name="json-file", options={"max-size": "1.5g"}),
            LogRotation(segment_bytes=16 << 20, segments=90),
        ),
        (
            LogDriver(name="json-file", options={"max-size": "10MiB"}),
            LogRotation(segment_bytes=1_250_000, segments=8),
        ),
    ],
)
def test_dockers_options_say_how_much_is_kept(driver: LogDriver | None, expected: LogRotation | None) -> None:
    assert parse_log_retention(driver) == expected


@pytest.mark.parametrize(
    ("name", "options", "words"),
    [
        ("syslog", {}, "'syslog'"),
        ("local", {"max-size": "much"}, "'much' for log opt max-size"),
        ("local", {"max-size": "0.1"}, "'0.1' for log opt max-size"),
        ("local", {"max-file": "0"}, "'0' for log opt max-file"),
        ("json-file", {"colour": "red"}, "unknown log opt 'colour'"),
    ],
)
def test_what_there_is_not_is_refused(name: str, options: dict[str, str], words: str) -> None:
    with pytest.raises(EngineError, match=words):
        parse_log_retention(LogDriver(name=name, options=options))


def test_the_data_of_a_segment_is_what_was_said(talk: Talk) -> None:
    talk.print_line(b"a\xff\x00", b"b\n")
    assert data_file(talk.folder, 1).read_bytes() == b"a\xff\x00b\n"
