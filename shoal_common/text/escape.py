"""Escaping of untrusted text that could control a terminal, or hide or reorder output. No I/O."""

import re

_NAMED_ESCAPES = {"\n": "\\n", "\r": "\\r", "\t": "\\t"}
_UNSAFE_CHARS = (
    "[\x00-\x1f\x7f-\x9f\ud800-\udfff"  # control characters, lone surrogates
    "\u00ad\u200b\u2060\ufeff"  # zero-width characters
    # bidirectional controls, line and paragraph separators
    "\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]"
)
"""Not precompiled, because most commands never use it."""

_SGR_SEQUENCE = "(\x1b\\[[0-9;:]*m)"


def escape_control_chars(text: str, *, keep: str = "", allow_colors: bool = False) -> str:
    r"""Replace control characters with escapes (\\x1b, \\u202e), except for those in `keep`.

    Newlines are escaped too, so one line stays one line. `allow_colors` preserves ANSI SGR sequences.
    """
    if text.isprintable():
        return text
    if allow_colors and "\x1b" in text:
        # Odd-numbered segments are SGR sequences.
        segments = re.split(_SGR_SEQUENCE, text)
        segments[::2] = [escape_control_chars(segment, keep=keep) for segment in segments[::2]]
        return "".join(segments)
    return re.sub(_UNSAFE_CHARS, lambda match: match[0] if match[0] in keep else _escape_char(match[0]), text)


def truncate_preserving_urls(text: str, max_length: int) -> str:
    """Truncate text to `max_length` characters, then append in full any URLs that were cut off.

    A partial URL is useless, so the result may exceed `max_length`.
    """
    if len(text) <= max_length:
        return text
    end, cut_urls = max_length - 1, list[str]()
    for url in re.finditer(r"https?://\S+", text):
        if url.end() > end:
            end = min(end, url.start())
            cut_urls.append(url[0])
    return " ".join([f"{text[:end].rstrip()}…", *cut_urls])


def _escape_char(character: str) -> str:
    code = ord(character)
    return _NAMED_ESCAPES.get(character) or (f"\\x{code:02x}" if code < 0x20 else f"\\u{code:04x}")
