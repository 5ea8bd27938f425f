"""Docker's filters and moments, as their users write them."""

import pytest

from node_agent.docker_api.http.filters import Filters
from node_agent.docker_api.http.timestamps import MAX_TIMESTAMP, parse_timestamp
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.specs import SECOND
from shoal_common.text.timestamps import format_unix_timestamp
from testkit.assertions import raises_code


def test_both_spellings_of_filters_are_read() -> None:
    for text in ('{"label":{"a=b":true},"name":{"x":true}}', '{"label":["a=b"],"name":["x"]}'):
        filters = Filters.parse(text)
        assert filters.get("label") == ("a=b",)
        assert "name" in filters
    assert not Filters.parse("")
    assert not Filters.parse("null")
    assert not Filters.parse('{"name":null,"id":{},"label":[]}')
    assert Filters.parse(Filters({"a": ["b", "c"]}).encode()).get("a") == ("b", "c")


@pytest.mark.parametrize("text", ["{", "[]", '"x"', '{"a":1}', '{"a":{"b":true}', '{"a":[1]}', "\x00"])
def test_malformed_filters_are_refused(text: str) -> None:
    with raises_code(InvalidArgument, "invalid_value", field="filters"):
        Filters.parse(text)


def test_unknown_filters_are_refused_by_name() -> None:
    with raises_code(InvalidArgument, "invalid_filter", filter="nme"):
        Filters.parse('{"nme":{"x":true}}', allowed=("name",))


def test_an_absent_filter_matches_everything() -> None:
    none = Filters()
    assert none.matches_exact("a", "x")
    assert none.matches_prefix("a", "x")
    assert none.matches_pattern("a", "x")
    assert none.matches_labels({})
    assert not none.is_excluded({"a": "b"})


def test_values_match_exactly_by_prefix_or_anywhere() -> None:
    filters = Filters({"id": ["abc"], "name": ["we", "^db$"]})
    assert filters.matches_prefix("id", "abcdef")
    assert not filters.matches_prefix("id", "xabc")
    assert not filters.matches_exact("id", "abcdef")
    assert filters.matches_pattern("name", "a-web")
    assert filters.matches_pattern("name", "db")
    assert not filters.matches_pattern("name", "dbx")


@pytest.mark.parametrize("pattern", ["(", "a{9999999999}", "(" * 5000 + ")" * 4999])
def test_a_name_that_is_no_pattern_stands_for_itself(pattern: str) -> None:
    assert not Filters({"name": [pattern]}).matches_pattern("name", "x")
    assert Filters({"name": [pattern]}).matches_pattern("name", f"x{pattern}")


@pytest.mark.timeout(60)
@pytest.mark.parametrize("pattern", ["(.*)*x", "^(a|aa)+$", "^([a-z]+_?)*$", ".*" * 30 + "x"])
def test_no_pattern_backtracks(pattern):
    assert not Filters({"name": [pattern]}).matches_pattern("name", "a" * 62 + "1")


def test_patterns_have_dockers_syntax():
    assert Filters({"name": [r"(?i)^[[:alpha:]]+\.\d\z"]}).matches_pattern("name", "Web.1")


def test_all_labels_asked_for_must_be_there() -> None:
    filters = Filters({"label": ["a", "b=c"]})
    assert filters.matches_labels({"a": "", "b": "c"})
    assert not filters.matches_labels({"a": "", "b": "d"})
    assert not filters.matches_labels(None)


def test_prune_spares_what_has_all_of_the_labels_named() -> None:
    filters = Filters({"label!": ["a", "b"]})
    assert filters.is_excluded({"a": "", "b": ""})
    assert not filters.is_excluded({"a": ""})


def test_truth_values_are_checked() -> None:
    assert Filters({"dangling": ["1"]}).get_bool("dangling", default=False)
    assert not Filters({"dangling": ["false"]}).get_bool("dangling", default=True)
    assert Filters().get_bool("dangling", default=True)
    with raises_code(InvalidArgument, "invalid_filter", filter="dangling"):
        Filters({"dangling": ["maybe"]}).get_bool("dangling", default=False)


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("1700000000", 1_700_000_000 * SECOND),
        ("1700000000.5", 1_700_000_000 * SECOND + SECOND // 2),
        ("1700000000.000000001", 1_700_000_000 * SECOND + 1),
        ("10m", 1_000_000 * SECOND - 600 * SECOND),
        ("1h30m", 1_000_000 * SECOND - 5400 * SECOND),
        ("1.5s", 1_000_000 * SECOND - 3 * SECOND // 2),
        ("2023-11-14T22:13:20Z", 1_700_000_000 * SECOND),
        ("2023-11-14T22:13:20.123456789Z", 1_700_000_000 * SECOND + 123_456_789),
        ("2023-11-14T23:13:20+01:00", 1_700_000_000 * SECOND),
        ("2023-11-14T22:13:20", 1_700_000_000 * SECOND),
        ("2023-11-14", 1_699_920_000 * SECOND),
        ("-10m", 1_000_600 * SECOND),
        ("+5", 5 * SECOND),
        ("1.0000000019", SECOND + 1),
        ("0001-01-01T00:00:00Z", 0),
        ("-62135596800.000000000", 0),
        ("-0.5", 0),
        ("2999-01-01", MAX_TIMESTAMP),
        ("253402300800", MAX_TIMESTAMP),
        ("9" * 40, MAX_TIMESTAMP),
        ("9" * 40 + "h", 0),
        ("-" + "9" * 40 + "h", MAX_TIMESTAMP),
    ],
)
def test_a_moment_is_read_in_each_of_dockers_forms(text: str, meant: int) -> None:
    assert parse_timestamp(text, now=1_000_000 * SECOND) == meant


@pytest.mark.parametrize(
    "text",
    ["", "yesterday", "--5", "1e3", ".5", "٣", "9" * 400, "2023-13-01", "2023-11-14T25:00Z", "5 m", "1.2.3"],
)
def test_what_is_no_moment_is_refused(text: str) -> None:
    with raises_code(InvalidArgument, "invalid_value", field="since"):
        parse_timestamp(text, now=0)


def test_a_moment_is_told_to_the_engine_to_the_nanosecond() -> None:
    assert format_unix_timestamp(1_700_000_000 * SECOND + 7) == "1700000000.000000007"
