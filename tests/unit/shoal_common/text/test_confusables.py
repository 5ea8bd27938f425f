"""Copied characters are named in names and commands, and text in any language is left alone."""

import pytest

from shoal_common.text.confusables import find_confusable, find_confusable_at_edges


@pytest.mark.parametrize(
    ("text", "odd"),
    [
        ("nginx\u00a0-g", "a no-break space (U+00A0)"),
        ("a\u202fb", "a narrow no-break space (U+202F)"),
        ("a\u2007b", "a figure space (U+2007)"),
        ("web\u200b", "a zero width space (U+200B)"),
        ("\ufeffA", "a zero width no-break space (U+FEFF)"),
        ("pass\u00adword", "a soft hyphen (U+00AD)"),
        ("\u2013name", "an en dash (U+2013)"),
        ("run \u2014detach", "an em dash (U+2014)"),
        ("\u201cweb\u201d", "a left double quotation mark (U+201C)"),
        ("plain -g 'x'", ""),
        ("2019\u20132024", ""),
        ("it\u2019s", ""),
        ("\u0645\u06cc\u200c\u062e\u0648\u0627\u0647\u0645 \U0001f469\u200d\U0001f4bb \u00fc", ""),
    ],
)
def test_what_is_odd_in_a_name(text: str, odd: str) -> None:
    assert find_confusable(text) == odd


def test_within_a_value_blanks_may_be_meant() -> None:
    assert find_confusable_at_edges("5\u00a0\u20ac") == ""
    assert find_confusable_at_edges("secret\u00a0").startswith("a no-break space")
