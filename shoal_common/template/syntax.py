"""Single-pass parser for Go templates. No I/O. See `evaluate` for execution."""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Mapping, Sequence
from typing import NamedTuple

from shoal_common.template.printing import ESCAPES


class TemplateError(Exception):
    """Template parse or execution error. Messages follow Go's, with a line number for syntax errors."""

    def __init__(self, message: str, *, line: int = 1) -> None:
        super().__init__(f"template: :{line}: {message}")


class Text(NamedTuple):
    text: str


class Field(NamedTuple):
    """Field access: .A.B, $.A, $x.A or (pipeline).A. `base` is None for dot."""

    base: Variable | Pipeline | None
    path: tuple[str, ...]
    source: str


class Variable(NamedTuple):
    name: str


class Literal(NamedTuple):
    value: str | int | float | bool | None


class FunctionName(NamedTuple):
    name: str


class Command(NamedTuple):
    """One stage of a pipeline: a value, or a function or method with its arguments."""

    operands: tuple[Operand, ...]


class Pipeline(NamedTuple):
    commands: tuple[Command, ...]
    variables: tuple[str, ...] = ()
    is_assignment: bool = False


class Output(NamedTuple):
    pipeline: Pipeline


class Branch(NamedTuple):
    """An `if`, `with` or `range` action."""

    keyword: str
    pipeline: Pipeline
    body: tuple[Node, ...]
    else_body: tuple[Node, ...]


class Jump(NamedTuple):
    """A `break` or `continue` action."""

    keyword: str


class Include(NamedTuple):
    """A `{{template "name" pipeline}}` action."""

    name: str
    pipeline: Pipeline | None


Operand = Field | Variable | Literal | FunctionName | Pipeline
Node = Text | Output | Branch | Jump | Include


class ParsedTemplate(NamedTuple):
    """Top-level nodes of a template, and the named templates that it defines."""

    nodes: tuple[Node, ...]
    templates: Mapping[str, tuple[Node, ...]]


# Order matters: `.5` is a number, but `.A` is a field.
_TOKEN = re.compile(
    r"""(?:
      (?P<string>"(?:\\.|[^"\\\n])*"|`[^`]*`)
    | (?P<char>'(?:\\[0-7]{3}|\\x[0-9a-fA-F]{2}|\\u[0-9a-fA-F]{4}|\\.|[^'\\\n])')
    | (?P<number>[-+]?(?:0[xX][0-9a-fA-F_]+|0[oO][0-7_]+|0[bB][01_]+|(?:\d[\d_]*)?\.?\d[\d_]*
        (?:[eE][-+]?\d+)?))
    | (?P<field>(?:\.[^\W\d]\w*)+|\.)
    | (?P<variable>\$\w*)
    | (?P<word>[^\W\d]\w*)
    | (?P<sign>:=|=|\||\(|\)|,)
    )""",
    re.VERBOSE,
)
_SPACE = " \t\r\n"
_ESCAPE = re.compile(r"\\([abfnrtv\\'\"]|[0-7]{3}|x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|.)")
_SIMPLE_ESCAPES = {"'": "'", **{escape[1]: character for character, escape in ESCAPES.items()}}
_CONSTANTS: Mapping[str, bool | None] = {"true": True, "false": False, "nil": None}


class _Token(NamedTuple):
    kind: str
    text: str
    is_adjacent: bool  # no preceding whitespace, so a field chains onto the previous token


_Action = tuple[_Token, ...]


def parse_template(text: str, *, function_names: Container[str]) -> ParsedTemplate:
    """Parse a template that may call the given functions. Raises TemplateError."""
    try:
        return _Parser(list(_lex(text)), function_names).parse()
    except RecursionError:
        raise TemplateError("exceeded maximum nesting depth") from None


# -- lexer ---------------------------------------------------------------------------------------------------
def _lex(text: str) -> Iterator[str | _Action]:
    """Yield literal text, trimmed for `{{-` and `-}}`, and the tokens of each action."""
    position, trims_start = 0, False
    while (start := text.find("{{", position)) >= 0:
        action_start = start + 2
        # A trim marker requires whitespace after the hyphen: `{{-3}}` is a number.
        trims_end = text.startswith("-", action_start) and text[action_start + 1 : action_start + 2] in tuple(
            _SPACE
        )
        plain = text[position:start]
        if trims_start:
            plain = plain.lstrip(_SPACE)
        if trims_end:
            plain = plain.rstrip(_SPACE)
            action_start += 2
        if plain:
            yield plain
        tokens, position, trims_start = _lex_action(text, action_start)
        if tokens is not None:
            yield tokens
    rest = text[position:].lstrip(_SPACE) if trims_start else text[position:]
    if rest:
        yield rest


def _lex_action(text: str, position: int) -> tuple[_Action | None, int, bool]:
    """Tokenize an action and return (tokens, end position, has trim marker).

    `tokens` is None for a comment.
    """
    if text.startswith("/*", position):
        return None, *_skip_comment(text, position)
    tokens: list[_Token] = []
    while (delimiter := _match_right_delimiter(text, position)) is None:
        previous_end = position
        while text[position : position + 1] in tuple(_SPACE):
            position += 1
        match = _TOKEN.match(text, position)
        if match is None:
            raise _syntax_error(text, position, _describe_unexpected(text, position))
        is_adjacent = previous_end == position and bool(tokens)
        tokens.append(_Token(match.lastgroup or "", match[0], is_adjacent))
        position = match.end()
    return tuple(tokens), *delimiter


def _skip_comment(text: str, start: int) -> tuple[int, bool]:
    """Skip a comment action and return (end position, has trim marker)."""
    end = text.find("*/", start)
    if end < 0:
        raise _syntax_error(text, start, "unclosed comment")
    delimiter = _match_right_delimiter(text, end + 2)
    if delimiter is None:
        raise _syntax_error(text, start, "comment ends before closing delimiter")
    return delimiter


def _match_right_delimiter(text: str, position: int) -> tuple[int, bool] | None:
    """Match `}}` or `-}}` after optional whitespace. Return (end position, has trim marker), or None."""
    end = position
    while text[end : end + 1] in tuple(_SPACE):
        end += 1
    if text.startswith("-}}", end) and end > position:
        return end + 3, True
    if text.startswith("}}", end):
        return end + 2, False
    return None


def _describe_unexpected(text: str, position: int) -> str:
    character = text[position : position + 1]
    if not character:
        return "unclosed action"
    if character in "\"'`":
        return "unterminated quoted string"
    if character == "}":
        return f"bad character U+007D {character!r}"
    return f"unexpected {character!r} in action"


def _syntax_error(text: str, position: int, message: str) -> TemplateError:
    return TemplateError(message, line=text.count("\n", 0, position) + 1)


# -- parser --------------------------------------------------------------------------------------------------
class _Parser:
    """Recursive descent parser over the lexer's output."""

    def __init__(self, items: Sequence[str | _Action], function_names: Container[str]) -> None:
        self._items, self._function_names, self._position = items, function_names, 0
        self._templates: dict[str, tuple[Node, ...]] = {}
        self._variables = ["$"]

    def parse(self) -> ParsedTemplate:
        nodes, terminator = self._parse_nodes()
        if terminator:
            raise TemplateError(f"unexpected {{{{{terminator[0].text}}}}}")
        return ParsedTemplate(nodes, self._templates)

    def _parse_nodes(self) -> tuple[tuple[Node, ...], _Action]:
        """Parse up to the next `end` or `else`, and return the nodes and the terminating action."""
        nodes: list[Node] = []
        scope_start = len(self._variables)
        while self._position < len(self._items):
            item = self._items[self._position]
            self._position += 1
            if isinstance(item, str):
                nodes.append(Text(item))
                continue
            keyword = item[0].text if item and item[0].kind == "word" else ""
            if keyword in {"end", "else"}:
                # Variables go out of scope at the end of the block.
                del self._variables[scope_start:]
                return tuple(nodes), item
            nodes += self._parse_action(keyword, item)
        return tuple(nodes), ()

    def _parse_action(self, keyword: str, action: _Action) -> list[Node]:
        match keyword:
            case "if" | "with" | "range":
                return [self._parse_branch(keyword, action[1:])]
            case "break" | "continue":
                return [Jump(keyword)]
            case "define":
                name = self._parse_template_name(keyword, action)
                self._templates[name] = self._parse_body()
                return []
            # As in Go, `block` defines a template and executes it in place.
            case "block":
                name = self._parse_template_name(keyword, action)
                self._templates[name] = self._parse_body()
                return [Include(name, self._parse_pipeline(action[2:]))]
            case "template":
                name = self._parse_template_name(keyword, action)
                return [Include(name, self._parse_pipeline(action[2:]) if len(action) > 2 else None)]
            case _:
                return [Output(self._parse_pipeline(action))]

    def _parse_template_name(self, keyword: str, action: _Action) -> str:
        if len(action) < 2 or action[1].kind != "string":
            raise TemplateError(f"missing name in {keyword} clause")
        return go_unquote(action[1].text)

    def _parse_body(self) -> tuple[Node, ...]:
        body, terminator = self._parse_nodes()
        if not terminator or terminator[0].text != "end":
            raise TemplateError("unexpected EOF" if not terminator else "unexpected {{else}}")
        return body

    def _parse_branch(self, keyword: str, condition: _Action) -> Branch:
        scope_start = len(self._variables)
        pipeline = self._parse_pipeline(condition)
        body, end = self._parse_nodes()
        if not end:
            raise TemplateError("unexpected EOF")
        else_body: tuple[Node, ...] = ()
        if end[0].text == "else" and len(end) > 1:
            # The nested branch consumes the shared `end`.
            self._validate_else_chain(keyword, end[1].text)
            else_body = (self._parse_branch(end[1].text, end[2:]),)
        elif end[0].text == "else":
            else_body = self._parse_body()
        del self._variables[scope_start:]
        return Branch(keyword, pipeline, body, else_body)

    def _validate_else_chain(self, keyword: str, next_keyword: str) -> None:
        """Allow only `else if` after `if`, and `else with` after `with`."""
        if next_keyword == keyword != "range":
            return
        if next_keyword in {"if", "with", "range"}:
            raise TemplateError(f"unexpected <{next_keyword}> in input")
        raise TemplateError(f'unexpected "{next_keyword}" in else')

    def _parse_pipeline(self, tokens: _Action) -> Pipeline:
        pipeline, position = self._parse_pipeline_at(tokens, 0)
        if position < len(tokens):
            raise TemplateError(f"unexpected {tokens[position].text!r} in action")
        return pipeline

    def _parse_pipeline_at(self, tokens: _Action, position: int) -> tuple[Pipeline, int]:
        variables, is_assignment, position = self._parse_declaration(tokens, position)
        commands: list[Command] = []
        operands: list[Operand] = []
        while position < len(tokens) and tokens[position].text != ")":
            if tokens[position].text == "|" and tokens[position].kind == "sign":
                commands.append(_build_command(operands, is_first=not commands))
                operands, position = [], position + 1
                continue
            operand, position = self._parse_operand(tokens, position)
            operands.append(operand)
        commands.append(_build_command(operands, is_first=not commands))
        # Declare last: a variable is not in scope in its own initializer.
        if not is_assignment:
            self._variables += variables
        return Pipeline(tuple(commands), variables, is_assignment), position

    def _parse_declaration(self, tokens: _Action, position: int) -> tuple[tuple[str, ...], bool, int]:
        """Parse a leading `:=` or `=` clause and return (variables, is_assignment, position of the value)."""
        lookahead = [token.text for token in tokens[position : position + 4]]
        if len(lookahead) >= 2 and tokens[position].kind == "variable" and lookahead[1] in {":=", "="}:
            if lookahead[1] == "=":
                self._resolve_variable(lookahead[0])
            return (lookahead[0],), lookahead[1] == "=", position + 2
        # `range` can declare two variables: the key and the element.
        if len(lookahead) == 4 and lookahead[1] == "," and lookahead[3] in {":=", "="}:
            return (lookahead[0], lookahead[2]), lookahead[3] == "=", position + 4
        return (), False, position

    def _parse_operand(self, tokens: _Action, position: int) -> tuple[Operand, int]:
        token = tokens[position]
        match token.kind:
            case "sign" if token.text == "(":
                inner, position = self._parse_pipeline_at(tokens, position + 1)
                if position >= len(tokens):
                    raise TemplateError("unclosed left paren")
                return _parse_field_chain(inner, tokens, position + 1)
            case "sign":
                raise TemplateError(f"unexpected {token.text!r} in operand")
            case "variable":
                return _parse_field_chain(self._resolve_variable(token.text), tokens, position + 1)
            case "field":
                return Field(None, tuple(filter(None, token.text.split("."))), token.text), position + 1
            case "word" if token.text not in _CONSTANTS:
                if token.text not in self._function_names:
                    raise TemplateError(f'function "{token.text}" not defined')
                return FunctionName(token.text), position + 1
            case _:
                return Literal(_parse_literal(token)), position + 1

    def _resolve_variable(self, name: str) -> Variable:
        if name not in self._variables:
            raise TemplateError(f'undefined variable "{name}"')
        return Variable(name)


def _build_command(operands: Sequence[Operand], *, is_first: bool) -> Command:
    if not operands:
        raise TemplateError("missing value for command")
    if not is_first and isinstance(operands[0], Literal | Variable):
        raise TemplateError("non executable command in pipeline stage 2")
    return Command(tuple(operands))


def _parse_field_chain(base: Variable | Pipeline, tokens: _Action, position: int) -> tuple[Operand, int]:
    # `$x.A` is a field of $x, but `$x .A` is two operands.
    if (
        position < len(tokens)
        and tokens[position].kind == "field"
        and tokens[position].is_adjacent
        and tokens[position].text != "."
    ):
        return Field(base, tuple(tokens[position].text[1:].split(".")), tokens[position].text), position + 1
    return base, position


def _parse_literal(token: _Token) -> str | int | float | bool | None:
    match token.kind:
        case "string":
            return go_unquote(token.text)
        case "char":
            return ord(go_unquote(token.text))
        case "number":
            return _parse_number(token.text.replace("_", ""))
        case _:
            return _CONSTANTS[token.text]


def _parse_number(text: str) -> int | float:
    # A leading zero means octal in Go, but Python's base 0 rejects it.
    base = 8 if re.fullmatch(r"[-+]?0[0-7]+", text) else 0
    try:
        return int(text, base)
    except ValueError:
        if text.lstrip("+-").isdigit():  # invalid octal, such as 08
            raise TemplateError(f"bad number syntax: {text!r}") from None
        return float(text)


def go_unquote(text: str) -> str:
    """Decode a Go string or rune literal."""
    if text[0] == "`":
        return text[1:-1]
    return _ESCAPE.sub(_decode_escape, text[1:-1])


def _decode_escape(match: re.Match[str]) -> str:
    escape = match[1]
    if escape in _SIMPLE_ESCAPES:
        return _SIMPLE_ESCAPES[escape]
    if len(escape) == 1:
        raise TemplateError(f"invalid syntax: {match[0]}")
    if escape.isdigit():
        return chr(int(escape, 8))
    return chr(int(escape[1:], 16))
