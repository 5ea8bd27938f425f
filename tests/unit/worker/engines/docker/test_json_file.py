"""What Docker's driver `json-file` has written is read as the API would send it."""

import gzip
from pathlib import Path

from worker.engines.docker.json_file import read_last_lines
from worker.interfaces import LogLine

AT = 1_700_000_000 * 10**9


def entry(text: str, stream: str = "stdout", fraction: str = "") -> bytes:
    return f'{{"log":"{text}\\n","stream":"{stream}","time":"2023-11-14T22:13:20{fraction}Z"}}\n'.encode()


def texts(path: Path, count: int = 1000) -> list[bytes]:
    return [line.line for lines in read_last_lines(path, count) for line in lines]


def test_a_line_has_its_time_stream_and_text(tmp_path: Path) -> None:
    path = tmp_path / "c-json.log"
    path.write_bytes(entry("a\\u00e9", "stderr", ".05") + b"\0\0\0\n" + entry("b") + b'{"log":"torn')
    assert [*next(read_last_lines(path, 9))] == [
        LogLine(source=2, timestamp=AT + 50_000_000, line="aé\n".encode()),
        LogLine(source=1, timestamp=AT, line=b"b\n"),
    ]


def test_rotated_files_come_first(tmp_path: Path) -> None:
    path = tmp_path / "c-json.log"
    path.write_bytes(entry("4"))
    (tmp_path / "c-json.log.1").write_bytes(entry("3"))
    (tmp_path / "c-json.log.2.gz").write_bytes(gzip.compress(entry("1") + entry("2")))
    assert texts(path) == [b"1\n", b"2\n", b"3\n", b"4\n"]


def test_of_a_huge_log_only_the_end_is_read(tmp_path: Path) -> None:
    path = tmp_path / "c-json.log"
    path.write_bytes(b"".join(entry(str(number)) for number in range(50_000)))
    found = [int(text) for text in texts(path, 100)]
    assert found == list(range(found[0], 50_000))
    assert 100 <= len(found) < 20_000
