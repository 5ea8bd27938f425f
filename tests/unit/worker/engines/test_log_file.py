"""An engine's log fills no disk, however long the engine runs."""

from pathlib import Path

from testkit.assertions import GoldenTable
from worker.engines.launcher import read_last_log_line, truncate_log

GOLDEN = GoldenTable("engine_log")


def test_the_newest_lines_stay_and_the_engine_writes_on(tmp_path: Path) -> None:
    log = tmp_path / "dockerd.log"
    with log.open("ab", buffering=0) as engine:
        engine.write(b"".join(b"line %03d\n" % number for number in range(100)))
        assert not truncate_log(log, max_size=900, retained_size=40)
        engine.write(b"line 100\n")
        assert truncate_log(log, max_size=900, retained_size=40)
        engine.write(b"line 101\n")
    assert log.read_text().split("\n") == ["line 097", "line 098", "line 099", "line 100", "line 101", ""]


def test_the_last_words_are_found_without_reading_all_of_it(tmp_path: Path) -> None:
    log = tmp_path / "dockerd.log"
    GOLDEN.check("missing", read_last_log_line(log))
    log.touch()
    GOLDEN.check("empty", read_last_log_line(log))
    log.write_bytes(b"a" * 100_000 + b"\nfailed to start daemon: caf\xe9\n")
    assert read_last_log_line(log) == "failed to start daemon: caf\ufffd"
