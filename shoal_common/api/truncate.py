"""Truncation of client input that is echoed in errors and logs.

Applied to every error that the daemon returns.
"""

import re

MAX_WORD_LENGTH = 256
MAX_MESSAGE_LENGTH = 1_500
"""In characters. gRPC limits error messages to 16 KiB, and an encoded character can take nine bytes."""
_LONG_WORD = re.compile(rf"\S{{{MAX_WORD_LENGTH + 1},}}")


def truncate_message(text: str, *, max_length: int = MAX_MESSAGE_LENGTH) -> str:
    """Elide the middle of overlong words and messages. The end is kept because it often has the fix."""
    if len(text) <= MAX_WORD_LENGTH:
        return text
    text = _LONG_WORD.sub(lambda match: _elide_middle(match[0], MAX_WORD_LENGTH), text)
    return text if len(text) <= max_length else _elide_middle(text, max_length)


def _elide_middle(text: str, max_length: int) -> str:
    marker = f"...({len(text)} characters)..."
    budget = max_length - len(marker)
    return text[: budget * 3 // 4] + marker + text[len(text) - budget // 4 :]
