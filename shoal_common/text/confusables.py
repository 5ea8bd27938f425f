"""Detection of Unicode look-alike characters in pasted text.

Web pages and editors substitute no-break spaces, zero-width spaces, and typographic quotes and dashes for
ASCII. These are valid in free text, so this module never modifies or rejects them. Callers use it to warn
about commands, names and options.
"""

import re
lazy import unicodedata

_SPACES = "\u00a0\u1680\u2000-\u200a\u202f\u205f\u3000"
_INVISIBLE = "\u00ad\u200b\u2060\ufeff"
_QUOTES = "\u00ab\u00bb\u2018-\u201f"
_DASHES = "\u2010-\u2015\u2212"
_SPACE_OR_INVISIBLE = f"[{_SPACES}{_INVISIBLE}]"
_BOUNDARY_PUNCTUATION = f"(?:^|(?<= ))[{_DASHES}{_QUOTES}]|[{_QUOTES}](?:$|(?= ))"
"""Matches a dash at the start of a word, or a quote at either end."""


def find_confusable(text: str) -> str:
    """Describe the first confusable character in a name or command, or return "" if there is none.

    Example: `a no-break space (U+00A0)`.
    """
    if text.isascii():
        return ""
    return _describe_match(re.search(f"{_SPACE_OR_INVISIBLE}|{_BOUNDARY_PUNCTUATION}", text))


def find_confusable_at_edges(text: str) -> str:
    """Describe a leading or trailing non-ASCII space or invisible character, or return "".

    Interior characters are ignored because they may be intentional.
    """
    if text.isascii():
        return ""
    return _describe_match(re.search(f"^{_SPACE_OR_INVISIBLE}|{_SPACE_OR_INVISIBLE}$", text))


def _describe_match(match: re.Match[str] | None) -> str:
    if match is None:
        return ""
    name = unicodedata.name(match[0]).lower()
    article = "an" if name[0] in "aeio" else "a"
    return f"{article} {name} (U+{ord(match[0]):04X})"
