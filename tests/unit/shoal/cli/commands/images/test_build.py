"""What a build is given to read, and what is understood of what it tells.

Pure, but for the folders that are packed.
"""

import base64
import io
import tarfile
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.client.builder.buildkit_trace import parse_trace
from shoal.client.builder.context import prepare_build_context
from shoal.client.builder.dockerignore import IgnoreMatcher
from shoal.client.builder.progress import BuildDisplay, display_trace_messages
from shoal.client.errors import CliError
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")
TOLD = (
    "Cm8KR3NoYTI1NjpkYmNmZTJlNjczMDkxMjNkMGM5ZWEwNDNkOTcwOGUzMDlhMWRiZmNiM2NjNmU0NWY2M2M5YWU4OWZlMzljZDM5GiRbaW50ZXJuYWxdIGxvYWQgcmVtb3RlIGJ1aW"
    "xkIGNvbnRleHQ="
)
"""From a dockerd 20.10."""


@pytest.mark.parametrize(
    ("lines", "out", "kept"),
    [
        (["*.log"], ["a.log"], ["sub/a.log", "a.logs"]),
        (["**/*.log"], ["a.log", "sub/deep/a.log"], ["log"]),
        (["node_modules/"], ["node_modules", "node_modules/x/y"], ["a/node_modules"]),
        (["/top", "./two/"], ["top/x", "two"], ["sub/top"]),
        (["a?c", "[a-c].txt"], ["abc", "b.txt"], ["a/c", "d.txt"]),
        (["[[]id].html"], ["[id].html"], ["id.html"]),
        (["*", "!keep", "keep/not"], ["other", "keep/not/x"], ["keep", "keep/yes"]),
        (["# comment", "", "a/**/z"], ["a/z", "a/b/c/z"], ["b/z"]),
        ([r"a\*b"], ["a*b"], ["axb"]),
    ],
)
def test_patterns_leave_out_what_they_say(lines: list[str], out: list[str], kept: list[str]) -> None:
    ignored = IgnoreMatcher(lines)
    assert [path for path in out if not ignored.is_excluded(path)] == []
    assert [path for path in kept if ignored.is_excluded(path)] == []


@pytest.mark.parametrize("line", ["[b-a]", "[^]", "[a"])
def test_a_pattern_that_is_none_is_refused(line: str) -> None:
    with pytest.raises(ValueError, match="syntax error in pattern"):
        IgnoreMatcher([line])


@pytest.mark.slow
@given(st.lists(st.text("ab*?/!.[]\\-# ", max_size=8), max_size=4), st.text("ab./-", max_size=8))
def test_any_pattern_is_read_or_refused(lines: list[str], path: str) -> None:
    try:
        ignored = IgnoreMatcher(lines)
    except ValueError:
        return
    ignored.is_excluded(path)


def names(archive: object) -> list[str]:
    with tarfile.open(fileobj=io.BytesIO(b"".join(archive))) as found:  # type: ignore[arg-type]
        return sorted(found.getnames())


def test_a_folder_is_sent_without_what_is_ignored_and_with_its_dockerfile(tmp_path: Path) -> None:
    for name in ("Dockerfile", "a.txt", "big/x", "big/keep/y"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("FROM x")
    (tmp_path / ".dockerignore").write_text("big\nDockerfile\n!big/keep\n")
    context = prepare_build_context(str(tmp_path), "", io.BytesIO())
    assert context.dockerfile == "Dockerfile"
    assert names(context.archive) == [
        ".",
        "./.dockerignore",
        "./Dockerfile",
        "./a.txt",
        "./big",
        "./big/keep",
        "./big/keep/y",
    ]
    outside = prepare_build_context(str(tmp_path / "big"), str(tmp_path / "Dockerfile"), io.BytesIO())
    assert outside.dockerfile in names(outside.archive)


def test_a_dockerfile_or_an_archive_may_be_piped_in(tmp_path: Path) -> None:
    alone = prepare_build_context("-", "", io.BytesIO(b"FROM x\n"))
    assert names(alone.archive) == ["Dockerfile"]
    (tmp_path / "f").write_text("")
    packed = b"".join(prepare_build_context(str(tmp_path), "-", io.BytesIO(b"FROM y")).archive or ())
    assert b"".join(prepare_build_context("-", "", io.BytesIO(packed)).archive or ()) == packed
    assert (
        prepare_build_context("https://example.com/x.git", "", io.BytesIO()).remote
        == "https://example.com/x.git"
    )
    with GOLDEN.raises(CliError, "build: empty standard input"):
        prepare_build_context("-", "", io.BytesIO())


def test_a_trace_is_read_and_one_that_is_none_is_refused() -> None:
    (step,) = parse_trace(base64.b64decode(TOLD))
    assert step[1:] == ("[internal] load remote build context", False, None, None, "")
    with GOLDEN.raises(CliError, "build: malformed trace"):
        list(
            display_trace_messages(
                [{"id": "moby.buildkit.trace", "aux": base64.b64encode(b"\xff\xff").decode()}],
                BuildDisplay(io.StringIO()),
            )
        )


@given(st.binary(max_size=80))
def test_no_trace_does_harm(message: bytes) -> None:
    with suppress(ValueError):
        list(parse_trace(message))


def _member(number: int, content: bytes) -> bytes:
    return bytes([number << 3 | 2, len(content)]) + content


def test_steps_are_told_with_what_they_write_and_how_they_ended() -> None:
    began, ended = _member(5, b"\x08\x01"), _member(6, b"\x08\x03")
    step = _member(1, b"d1") + _member(3, b"[2/2] RUN make")
    told = [
        _member(1, step + began),
        _member(3, _member(1, b"d1") + _member(4, b"one\r\ntwo\n")),
        _member(1, step + began + ended),
    ]
    told.append(
        _member(1, _member(1, b"d2") + _member(3, b"[3/3] RUN x") + ended + _member(7, b"exit code: 1"))
    )
    out = io.StringIO()
    rest = display_trace_messages(
        ({"id": "moby.buildkit.trace", "aux": base64.b64encode(one).decode()} for one in told),
        BuildDisplay(out),
    )
    assert list(rest) == []
    assert out.getvalue() == "[2/2] RUN make\n  one\n  two\n[2/2] RUN make  2.0 s\n[3/3] RUN x  FAILED\n"
