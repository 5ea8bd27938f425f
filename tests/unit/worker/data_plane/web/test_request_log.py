"""Parsing and sampling of HAProxy's log lines."""

from hypothesis import given
from hypothesis import strategies as st

from worker.data_plane.web.request_log import (
    LINES_PER_SECOND,
    MAX_BURST_LINES,
    RequestSampler,
    parse_request_line,
)

NOW = 1_700_000_000 * 10**9


def line(status=500, path=b"/a", milliseconds=3):
    return b"30001 %d %d 3 %d -- - 192.0.2.1 GET app %b\n" % (status, NOW // 1000, milliseconds, path)


def sample(sampler, content, at=0):
    return sampler.sample(content, {30001: "s"}, verbose=frozenset("s"), at=at)


@given(st.binary().filter(lambda path: b"\n" not in path))
def test_a_path_is_one_printable_word_without_its_query(path):
    text = parse_request_line(line(path=b"/" + path + b"?a=secret").rstrip()).text
    assert text.isascii()
    assert text.isprintable()
    assert (text.count(" "), text.count("="), "secret" in text) == (4, 2, b"secret" in path)


def test_failures_take_precedence_once_the_burst_is_used_up():
    sampler = RequestSampler()
    assert not sample(sampler, line(200) * MAX_BURST_LINES).skipped
    batch = sample(sampler, line(200) * 500 + line(), at=1)
    assert (len(batch.lines["s"]), batch.skipped) == (LINES_PER_SECOND, {"s"})
    assert sampler.get_failing_paths("s", now=NOW) == {"/a": 1}
    assert sampler.get_failing_paths("s", now=NOW + 61 * 10**9) == {}


def test_a_request_to_the_previous_owner_of_a_port_is_not_logged():
    sampler = RequestSampler()
    sampler.exclude_earlier_requests("s", now=NOW - 10**9)
    batch = sample(sampler, line(path=b"/theirs", milliseconds=2000) + line(path=b"/ours"))
    assert [text.split()[2] for _, text in batch.lines["s"]] == ["app/ours"]
