"""Display width of text in terminal columns.

CJK characters and emoji take two columns, and combining marks take none. Counting characters instead would
misalign tables and let redrawn lines wrap.
"""

import re
lazy import unicodedata


def display_width(text: str) -> int:
    """Return the number of terminal columns that `text` occupies."""
    return len(text) if text.isascii() else sum(map(_char_width, text))


def truncate_to_width(text: str, max_width: int, *, ellipsis: str = "…") -> str:
    """Truncate `text` to `max_width` columns, including the ellipsis."""
    if display_width(text) <= max_width:
        return text
    available, width = max_width - len(ellipsis), 0
    for index, character in enumerate(text):
        width += _char_width(character)
        if width > available:
            return text[:index] + ellipsis
    return text


def wrap_to_width(text: str, max_width: int, *, indent: int = 0) -> list[str]:
    """Break `text` into lines of at most `max_width` columns, at spaces if possible, and indent the rest."""
    lines, margin = [], " " * min(indent, max_width // 2)
    while display_width(text) > max_width > 3:
        end = len(truncate_to_width(text, max_width, ellipsis=""))
        if (space := text.rfind(" ", 0, end + 1)) > len(margin):
            end = space
        lines.append(text[:end].rstrip())
        text = margin + text[end:].lstrip()
    return [*lines, text]


def split_words(text: str, *, keep_code: bool = False) -> list[str]:
    """Split `text` before spaces and after the commas of a list. Each part keeps its leading spaces."""
    code = "`[^`]*`|" if keep_code else ""
    return re.findall(rf"(?<! ) *(?:(?:{code}[^ ,]|,(?=\d))+,*|,+)", text)


def wrap_words(text: str, max_width: int, *, indent: int = 0, keep_code: bool = True) -> list[str]:
    """Break `text` into lines. Further lines have its indentation, plus `indent`. A width of 0 is unlimited.

    A word is never broken, nor with `keep_code` a `command in backticks`, so that it can be copied. If it is
    too long, it gets a line of its own.
    """
    if not max_width or display_width(text) <= max_width:
        return [text]
    margin = " " * (len(text) - len(text.lstrip(" ")) + indent)
    lines: list[str] = []
    for word in split_words(text, keep_code=keep_code):
        if lines and display_width(lines[-1] + word) <= max_width:
            lines[-1] += word
        else:
            lines.append(margin + word.lstrip(" ") if lines else word)
    return lines or [""]


def wrap_prose(message: str, max_width: int) -> str:
    """Wrap the sentences of a message. Indented lines, tables and commands stay whole, to be copied."""
    lines = []
    for line in message.split("\n"):
        if line.startswith(" ") or "  " in line or "\t" in line or display_width(line) <= max_width:
            lines.append(line)
            continue
        # A command without backticks extends to the end of its line.
        prose, *command = re.split(r"(?:^|(?<=:) )(?=(?:shoald?|docker|sudo) [^`]*$)", line, maxsplit=1)
        lines += (
            [*wrap_words(prose, max_width, indent=2), *(f"  {one}" for one in command)] if prose else command
        )
    return "\n".join(lines)


def _char_width(character: str) -> int:
    if unicodedata.combining(character):
        return 0
    return 2 if unicodedata.east_asian_width(character) in "WF" else 1
