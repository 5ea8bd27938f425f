"""Case-insensitive rewriting of `grep -E` patterns.

The API has no ignore-case option, so each letter is expanded to a bracket expression with both cases.
"""

import re

_TOKEN = re.compile(
    r"\\."  # an escape sequence, such as \w
    r"|(\[\^?)(\]?(?:\[[:.=].{0,32}?[:.=]\]|[^\]])*)(\]?)"  # a bracket expression, which may start with ]
    r"|.",
    re.DOTALL,
)
_BRACKET_ITEM = re.compile(r"\[[:.=].{0,32}?[:.=]\]|.-.|.", re.DOTALL)
"""An item in a bracket expression: a class such as [:alpha:], a range or a single character."""


def make_case_insensitive(pattern: str) -> str:
    """Return an equivalent pattern that matches letters in either case."""
    return _TOKEN.sub(_expand_token, pattern)


def _expand_token(token: re.Match[str]) -> str:
    opening, items, text = token[1], token[2], token[0]
    if opening:
        return f"{opening}{_expand_bracket_items(items)}{token[3]}"
    swapped = _swap_case(text)
    return f"[{text}{swapped}]" if swapped and len(text) == 1 else text


def _expand_bracket_items(items: str) -> str:
    """Add the opposite case of each letter and range in a bracket expression."""
    expanded = list[str]()
    hyphen = ""
    for item in _BRACKET_ITEM.findall(items):
        if item == "-":
            hyphen = item  # a literal hyphen must come last
        elif item in ("[:upper:]", "[:lower:]"):
            expanded.append("[:alpha:]")
        else:
            expanded += (item, _swap_case(item))
    return "".join(expanded) + hyphen


def _swap_case(text: str) -> str:
    """Return a letter or letter range in the opposite case, or "" for any other input."""
    swapped = text.swapcase()
    letters = text.replace("-", "")
    # Skip letters whose uppercase form has two characters, such as ß.
    if swapped == text or len(swapped) != len(text) or not letters.isalpha():
        return ""
    return swapped
