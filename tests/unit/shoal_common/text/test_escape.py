"""The promise: what others wrote is read as they wrote it, and is never obeyed."""

import pytest

from shoal_common.text.escape import escape_control_chars, truncate_preserving_urls


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("plain Grüße 日本 ✅ a\u00a0b 👩\u200d🚀", "plain Grüße 日本 ✅ a\u00a0b 👩\u200d🚀"),
        ("\x1b[31mred\x07", "\\x1b[31mred\\x07"),
        ("a\r\nb\tc", "a\\r\\nb\\tc"),
        ("\x7f\x9b2J", "\\u007f\\u009b2J"),
        ("\u202egnp.exe\u2066\u200f\u2028", "\\u202egnp.exe\\u2066\\u200f\\u2028"),
        ("\udcff", "\\udcff"),
    ],
)
def test_what_steers_a_terminal_is_written_out(text: str, shown: str) -> None:
    assert escape_control_chars(text) == shown


def test_what_is_meant_may_stay() -> None:
    assert escape_control_chars("a\n\tb\r\x1b", keep="\n\t") == "a\n\tb\\r\\x1b"


@pytest.mark.parametrize(
    ("text", "most", "short"),
    [
        ("short", 5, "short"),
        ("a long text", 6, "a lon…"),
        ("see https://a.test/b?c=d now, and so on", 10, "see… https://a.test/b?c=d"),
        ("see https://a.test/b?c=d now, and so on", 30, "see https://a.test/b?c=d now,…"),
        ("a long text before https://a.test/b", 7, "a long… https://a.test/b"),
    ],
)
def test_a_text_is_shortened_without_cutting_a_link(text: str, most: int, short: str) -> None:
    assert truncate_preserving_urls(text, most) == short
