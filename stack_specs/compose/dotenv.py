"""Parser for Compose-style env files: `.env`, `env_file` and `label_file`.

    # a comment
    export NAME=value # a comment     `export` and surrounding spaces are stripped
    NAME: value                       a colon is also accepted
    GREETING="Hello $NAME"            double quotes: variables, escapes and newlines
    PRICE='$5'                        single quotes: literal
    HOME                              inherited from the environment, if set

Stacks parse these files differently and treat quotes as part of the value (`stack_specs.syntax.envfile`).
"""

import re
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Callable, Mapping
from functools import partial

from shoal_common.text.decoding import decode_text
from stack_specs.compose.interpolation import InterpolationError, Lookup, substitute
from stack_specs.syntax.encrypted_files import reject_encrypted_env_file
from stack_specs.syntax.limits import SizeBudget

UnsetCallback = Callable[[str, str], None]
"""Called with the variable being defined and the unset variable that its value refers to."""

_SPACE = r"[ \t\v\f\x85\xa0]"
"""Whitespace other than a line end. Unlike in Compose, a lone CR also ends a line."""
_BLANKS_AND_COMMENTS = re.compile(r"(?:\s+|#[^\r\n]*)*+")
_NAME = re.compile(rf"(?:export{_SPACE}+)?(?P<name>[^=:\r\n]*)(?P<end>[=:\r\n]|$){_SPACE}*")
_REST_OF_LINE = re.compile(r"[^\r\n]*")
_VALID_NAME = re.compile(r"[\w.\[\]-]*")
_QUOTED = {
    quote: re.compile(rf"{quote}([^{quote}\\]*(?:\\.[^{quote}\\]*)*){quote}", re.DOTALL) for quote in "'\""
}
"""By opening quote. Matching a run of characters at once keeps the memory use low."""
_ESCAPE = re.compile(r"\\(?:([abfnrtv$\"\\])|0([0-7]{1,3}))")
"""Escape sequences in double quotes. Unknown ones keep their backslash."""
_ESCAPE_VALUES = {
    "a": "\a",
    "b": "\b",
    "f": "\f",
    "n": "\n",
    "r": "\r",
    "t": "\t",
    "v": "\v",
    "$": "$$",  # stays escaped for the interpolation that follows
    '"': '"',
    "\\": "\\",
}


class StoredFile(bytes):
    """The content of a file that the cluster stores. Shoal 1.5.0 stored env files in UTF-16, too."""


def decode_dotenv(source: bytes) -> str:
    """Return the text with LF line endings. Raises ValueError."""
    if isinstance(source, StoredFile) and source.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
        source = source.decode("utf-16").encode()
    return decode_text(source).replace("\r\n", "\n")


def parse_dotenv(
    source: bytes, lookup: Lookup, inherited: Mapping[str, str], warn: UnsetCallback, budget: SizeBudget
) -> dict[str, str]:
    """Parse an env file. Raises ValueError with the line number and a hint.

    `lookup` reads the environment, which takes precedence during interpolation. `inherited` holds the
    variables of earlier files.
    """
    budget.charge_env_file(source)
    reject_encrypted_env_file(source)
    text = decode_dotenv(source)
    if "\n" not in text.rstrip("\n"):
        text = text.replace("\r", "\n")  # for quoted values and line numbers
    variables = dict(inherited)

    def look_up(name: str) -> str | None:
        value = lookup(name)
        if value is None:
            value = variables.get(name)
        budget.charge(len(value or ""))
        return value

    # Iterate by variable rather than by line, because quoted values can span lines.
    end = _skip_pattern(_BLANKS_AND_COMMENTS, text, 0)
    while end < len(text):
        start = end
        try:
            name, has_value, end = _parse_name(text, end)
            value: str | None
            if has_value:
                value, end = _parse_value(text, end, look_up, partial(warn, name))
            else:
                value = lookup(name)
                budget.charge(len(value or ""))
        except ValueError as error:
            raise ValueError(f"line {text.count(chr(10), 0, start) + 1}: {error}") from error
        if name and value is not None:  # skip separator lines such as "====="
            variables[name] = value
        end = _skip_pattern(_BLANKS_AND_COMMENTS, text, end)
    return variables


def format_dotenv(variables: Mapping[str, str]) -> str:
    """Return an env file with exactly these values, in the plainest form, which other parsers accept too."""
    return "".join(f"{name}={_quote(value)}\n" for name, value in variables.items())


def _quote(value: str) -> str:
    if not re.search(r"""[\s$#'"]""", value):
        return value
    if not re.search(r"['\\\r\n]", value):
        return f"'{value}'"
    escaped = re.sub(r'[\\"$]', r"\\\g<0>", value).replace("\n", r"\n").replace("\r", r"\r")
    return f'"{escaped}"'


def _skip_pattern(pattern: re.Pattern[str], text: str, start: int) -> int:
    """Return the offset just past a match at `start`. The pattern must match the empty string."""
    match = pattern.match(text, start)
    return match.end() if match else start


def _parse_name(text: str, start: int) -> tuple[str, bool, int]:
    """Return the name at `start`, whether a value follows, and the value's offset."""
    match = _NAME.match(text, start)
    if match is None:
        raise ValueError("missing variable name; expected NAME=value")
    name = match["name"].strip()
    if not _VALID_NAME.fullmatch(name):
        # The line is not quoted, because it may be a part of a private key.
        raise ValueError(
            "invalid variable name; expected NAME=value. If the line continues a value, put that whole value "
            "in double quotes"
        )
    return name, match["end"] in ("=", ":"), match.end()


def _parse_value(text: str, start: int, lookup: Lookup, warn: Callable[[str], None]) -> tuple[str, int]:
    """Return the value at `start` and its end offset."""
    if text[start : start + 1] in ("'", '"'):
        quoted = _QUOTED[text[start]].match(text, start)
        if quoted is None:
            raise ValueError(f"unterminated quoted value; add the closing {text[start]}")
        return _expand_quoted(quoted[1], text[start], lookup, warn), quoted.end()
    line = text[start : _skip_pattern(_REST_OF_LINE, text, start)]
    # `#` only starts a comment after a space, so passwords and colors can contain it.
    value, _, _ = line.partition(" #")
    return _expand_variables(value.rstrip(), lookup, warn), start + len(line)


def _expand_quoted(text: str, quote: str, lookup: Lookup, warn: Callable[[str], None]) -> str:
    """Expand a quoted value. Single quotes only support escaping the quote itself."""
    text = text.replace("\\" + quote, quote)
    if quote == "'":
        return text
    return _expand_variables(_ESCAPE.sub(_decode_escape, text), lookup, warn)


def _decode_escape(escape: re.Match[str]) -> str:
    return _ESCAPE_VALUES[escape[1]] if escape[1] else chr(int(escape[2], 8))


def _expand_variables(value: str, lookup: Lookup, warn: Callable[[str], None]) -> str:
    """Interpolate a value. Unset variables expand to ""."""
    try:
        return substitute(value, lookup, warn)
    except InterpolationError as error:
        raise ValueError(str(error)) from error
