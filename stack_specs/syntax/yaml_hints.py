"""Diagnosis of YAML syntax errors.

The parser reports what it expected, but rarely the actual mistake. These heuristics only inspect files that
have already failed to parse, so they never reject a file themselves.
"""

import re
import unicodedata
from collections.abc import Iterator
from typing import NamedTuple

from yaml import MarkedYAMLError, YAMLError
from yaml._yaml import CParser
from yaml.reader import ReaderError
from yaml.tokens import ScalarToken

from stack_specs.syntax.yaml_text import decode_yaml

ENCODING_HINT = "save the file as UTF-8"
_UNICODE_SPACE = "[\u00a0\u1680\u2000-\u200b\u202f\u205f\u2060\u3000\ufeff]"
"""Invisible or space-like characters other than space and tab, typically pasted from web pages."""
_MISPLACED_UNICODE_SPACE = re.compile(
    rf"\s*?({_UNICODE_SPACE})|\s*-({_UNICODE_SPACE})|\s*(?:- +)*[\w.-]+:({_UNICODE_SPACE})"
)
"""A Unicode space at the start of a line, or after a dash or colon."""
_CONFLICT_MARKER = re.compile(r"(<{7}|>{7})( |$)|={7}$")
_CONTROL_CHAR = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")
"""Control characters that YAML forbids."""
_SMART_QUOTES = "“”„‟‘’‚‛«»"
"""Typographic quotes, as inserted by word processors."""
_KEY = r"(?:\"[^\"]*\"|'[^']*'|[\w.-]+)"
"""A plain or quoted mapping key."""
_VALUE = re.compile(rf"\s*(?:- +)*(?:{_KEY}:(?: +|$))?(?P<value>.*)", re.DOTALL)
"""Captures a line's value and comment."""
_MISSING_SPACE = re.compile(r"\s*(?:- +)*([\w.-]+):([^\s:/]\S*)\s*")
"""`key:value` without a space after the colon. Does not match URLs such as http://host."""
_ESCAPE_ERRORS = ("unknown escape character", "hexdecimal")
"""Substrings of the parser's messages for invalid escapes."""


class Diagnosis(NamedTuple):
    """The line, cause and remedy of a syntax error."""

    line: int | None
    """None if the parser reported no position."""
    problem: str
    remedy: str


# -- parser errors -------------------------------------------------------------------------------------------
def diagnose_yaml_error(source: bytes, error: YAMLError) -> Diagnosis:
    """Return the most likely cause of a parser error."""
    try:
        text = decode_yaml(source)
    except ReaderError as decode_error:
        line = source.count(b"\n", 0, decode_error.position) + 1
        return Diagnosis(line, f"invalid {decode_error.encoding.upper()}", ENCODING_HINT)
    # Scan the whole file for content that is never valid YAML before examining the error position.
    if control := _CONTROL_CHAR.search(text):
        return _diagnose_control_char(text, control)
    lines = re.split(r"[\r\n]", text)  # YAML also ends a line at a lone CR
    for number, line_text in enumerate(lines, 1):
        if _CONFLICT_MARKER.match(line_text):
            problem = "unresolved merge conflict marker"
            return Diagnosis(number, problem, "resolve the conflict and remove the markers")
    for number, line_text in enumerate(lines, 1):
        if line_text.startswith("```"):
            return Diagnosis(number, "Markdown code fence is not valid YAML", "remove the line")
    if not isinstance(error, MarkedYAMLError) or error.problem_mark is None:
        return Diagnosis(None, f"invalid YAML: {error}".splitlines()[0], "check the syntax")
    # Errors at end of file are reported one line past the last.
    line_index = min(error.problem_mark.line, len(source.splitlines()) - 1)
    return (
        _diagnose_whitespace(lines, line_index)
        or _diagnose_quoting(source, text, error)
        or _diagnose_line(lines, line_index, error)
        or _describe_parser_error(error, line_index)
    )


# -- common typos --------------------------------------------------------------------------------------------
def find_unicode_space(text: str) -> str | None:
    """Return the Unicode name of a space-like character at the line's start or after its dash or colon."""
    match = _MISPLACED_UNICODE_SPACE.match(text)
    if not match:
        return None
    return unicodedata.name(match[1] or match[2] or match[3]).lower()


def suggest_collection_fix(value: str) -> str:
    """Return a hint for a string where a list or mapping is expected, or "" if the cause is unclear."""
    if char_name := find_unicode_space(value):
        return f"replace the {char_name} with a regular space"
    first = next(iter(value.split(maxsplit=1)), "")
    if joined := _MISSING_SPACE.fullmatch(first):
        return f"add a space after the colon: `{joined[1]}: {joined[2]}`"
    if first != "-" and first.startswith(("-", "–", "—", "•")):
        return "start each item with an ASCII hyphen and a space: `- item`"
    return ""


def strip_unicode_spaces(text: str) -> str:
    """Strip whitespace and invisible characters from both ends."""
    return re.sub(rf"^(?:\s|{_UNICODE_SPACE})+|(?:\s|{_UNICODE_SPACE})+$", "", text)


def suggest_plain_quotes(text: str) -> str:
    """Return a hint if a rejected value starts with a typographic quote, else ""."""
    if text[:1] and text[0] in _SMART_QUOTES:
        return "replace the curly quotes with straight quotes"
    return ""


def quote_yaml_string(value: str) -> str:
    if '"' not in value and "\\" not in value:
        return f'"{value}"'
    doubled = value.replace("'", "''")
    return f"'{doubled}'"


# -- heuristics, in the order applied ------------------------------------------------------------------------
def _diagnose_control_char(text: str, control: re.Match[str]) -> Diagnosis:
    """Diagnose a control character. NUL usually indicates UTF-16."""
    line = text.count("\n", 0, control.start()) + 1
    if control[0] == "\0":
        return Diagnosis(line, "unexpected NUL character (the file may be UTF-16)", ENCODING_HINT)
    return Diagnosis(
        line,
        f"invalid control character U+{ord(control[0]):04X}",
        "remove it, or use an escape sequence in a double-quoted string",
    )


def _diagnose_whitespace(lines: list[str], line_index: int) -> Diagnosis | None:
    """Diagnose a tab or Unicode space on the error line or the previous one.

    Most editors do not show these characters, and the parser reports an unrelated error.
    """
    if re.match(r" *\t", lines[line_index]):
        return Diagnosis(line_index + 1, "tabs are not allowed in indentation", "indent with spaces")
    for number in (line_index, _find_previous_line(lines, line_index)):
        if char_name := find_unicode_space(lines[number]):
            return Diagnosis(
                number + 1,
                f"{char_name} is not valid YAML whitespace",
                "replace it with a regular space",
            )
    return None


def _find_previous_line(lines: list[str], line_index: int) -> int:
    """Return the index of the previous non-blank, non-comment line, or `line_index` if there is none."""
    for number in range(line_index - 1, -1, -1):
        line = lines[number].strip()
        if line and not line.startswith("#"):
            return number
    return line_index


def _diagnose_quoting(source: bytes, text: str, error: MarkedYAMLError) -> Diagnosis | None:
    """Diagnose an unclosed or prematurely closed quote, or an invalid backslash escape in double quotes.

    image: 'nginx           the parser reads to the end of the file
    title: "a" and b        text follows the closing quote
    """
    is_within_quotes = error.context is not None and "quoted scalar" in error.context
    # An invalid escape is reported at its own position, an unclosed quote where it opens.
    if is_within_quotes and error.problem and error.context_mark is not None:
        if any(escape in error.problem for escape in _ESCAPE_ERRORS):
            line = error.problem_mark.line + 1 if error.problem_mark else None
            problem = "invalid escape sequence in double-quoted string"
            return Diagnosis(
                line, problem, "use single quotes for values with backslashes, such as Windows paths"
            )
        line = error.context_mark.line + 1
        return Diagnosis(line, "unterminated quoted string", "add the closing quote")

    # The error may also directly follow a complete quoted scalar.
    end = error.problem_mark.index if error.problem_mark is not None else 0
    for token in _iter_quoted_scalars(source):
        assert token.start_mark is not None
        assert token.end_mark is not None
        # Skip scalars that end after the error or are not adjacent to it.
        if token.end_mark.index > end or text[token.end_mark.index : end].strip(" "):
            continue
        first, last = token.start_mark.line + 1, token.end_mark.line + 1
        if first != last:
            problem = f"quoted string is not closed until line {last}"
            return Diagnosis(first, problem, "add a closing quote at the end of the value")
        remedy = "quote the entire value, and escape single quotes by doubling them"
        return Diagnosis(first, "unexpected text after closing quote", remedy)
    return None


def _iter_quoted_scalars(source: bytes) -> Iterator[ScalarToken]:
    """Yield the quoted scalars that precede the error."""
    parser = CParser(source)
    try:
        while (token := parser.get_token()) is not None:
            if isinstance(token, ScalarToken) and token.style in ("'", '"'):
                yield token
    except YAMLError:
        return


def _diagnose_line(lines: list[str], line_index: int, error: MarkedYAMLError) -> Diagnosis | None:
    """Diagnose mistakes that are visible on the error line or the previous one."""
    parts = _VALUE.fullmatch(lines[line_index])
    value = re.split(r"\s#", parts["value"])[0].rstrip() if parts else ""
    if value and _has_reserved_prefix(value, error.context or ""):
        return Diagnosis(
            line_index + 1,
            f"unquoted string cannot start with {value[0]}",
            f"quote the value: {quote_yaml_string(value)}",
        )
    problem = error.problem or ""
    if "mapping values are not allowed" in problem:
        return _diagnose_colon(lines, line_index, value)
    if "could not find expected ':'" in problem and error.context_mark is not None:
        return Diagnosis(error.context_mark.line + 1, "missing colon after key", "expected `key: value`")
    if "did not find expected key" in problem or "'-' indicator" in problem:
        return Diagnosis(
            line_index + 1, "inconsistent indentation", "align this line with the other entries in its block"
        )
    return None


def _has_reserved_prefix(value: str, context: str) -> bool:
    """Return True if the error was caused by a YAML indicator character at the start of the value.

    image: @registry/web
    hostname: {{.Node.Hostname}}
    """
    match value[0]:
        case "@" | "`" | "%" | ",":
            return True
        case "*" | "&" | "!":
            return any(kind in context for kind in ("alias", "anchor", "tag"))
        case "|" | ">":
            return "block scalar" in context
        case "[" | "{":
            # A value that ends like a flow collection is probably meant to be one.
            return value.startswith("{{") or (value[-1] not in "[]{}," and "flow" not in context)
        case _:
            return value.startswith("? ")


def _diagnose_colon(lines: list[str], line_index: int, value: str) -> Diagnosis:
    """Diagnose an unexpected colon.

    title: Note: read this      a second colon in the value
    image:nginx                 no space after the colon (reported on the next line)
    """
    if value[:1] and value[0] in _SMART_QUOTES:
        return Diagnosis(line_index + 1, "curly quotes are not valid YAML quotes", "use straight quotes")
    # ": " is valid inside quotes and flow collections.
    if ": " in value and value[0] not in "\"'{[":
        return Diagnosis(
            line_index + 1,
            "unquoted string contains a colon followed by a space, which starts a mapping",
            f"quote the value: {quote_yaml_string(value)}",
        )
    previous = _find_previous_line(lines, line_index)
    if missing := _MISSING_SPACE.fullmatch(lines[previous]):
        return Diagnosis(previous + 1, "missing space after colon", f"use `{missing[1]}: {missing[2]}`")
    if ":" not in lines[previous]:
        return Diagnosis(previous + 1, "missing colon after key", "expected `key: value`")
    return Diagnosis(
        line_index + 1,
        f"unexpected indentation: the key on line {previous + 1} already has a value",
        "align this line with the other entries in its block",
    )


def _describe_parser_error(error: MarkedYAMLError, line_index: int) -> Diagnosis:
    """Fall back to the parser's own message."""
    message = error.problem or str(error).splitlines()[0]
    if error.context and error.context_mark is not None:
        message += f" {error.context} starting on line {error.context_mark.line + 1}"
    return Diagnosis(line_index + 1, f"invalid YAML: {message}", "check the syntax")
