"""Finds the `shoal` and `shoald` commands that a text or the source code recommends, and parses them."""

import ast
import re
import shlex
from functools import cache
from pathlib import Path
from typing import NamedTuple

import click

from node_agent.main import main as shoald
from shoal.cli import main as cli
from shoal.cli.framework.command import Command, resolve_command
from shoal.client.errors import UsageError
from shoal.client.flags.parser import TEXT, parse_args
from shoal_common.text.suggestion import Suggestion

ROOT = Path(__file__).parents[2]
PACKAGES = ("manager", "node_agent", "shoal", "shoal_common", "stack_specs", "worker")
COMPUTED = "COMPUTED"
"""Stands for an expression in an f-string."""
SHELL_WORD = "WORD"
"""Stands for an expression that is quoted for the shell."""
_QUOTED = re.compile(r"`(shoald? [^`]+)`?")
_BARE = re.compile(
    r"(?:^|[:(] ?|\s{2}|\n|\b(?:run|type|see|with|then|or) |&& )(shoald? [a-z-].*?)(?=[;)`\n]|[,.:] | says | \(|  | &&| \||\.?$)"
)
_IN_SCRIPT = re.compile(r"[`\"](shoald? [^`\"]+)")


class Shape(NamedTuple):
    """A command without its values: `volume rm` with `--node`."""

    path: str
    flags: tuple[str, ...]

    def __str__(self):
        return " ".join((self.path, *(f"--{flag}" for flag in self.flags)))


def commands_in(text):
    """Return the commands in backquotes, and those that start a line or follow a colon."""
    bare = _BARE.findall(_QUOTED.sub("`", text))
    return [*_QUOTED.findall(text), *filter(_starts_with_command, bare)]


def _starts_with_command(text):
    """Tell a command from a sentence about the program, such as "shoald did not start"."""
    program, word, *_ = text.split()
    commands = cli.COMMANDS if program == "shoal" else shoald.list_commands(click.Context(shoald))
    return word in commands or word.startswith("--")


def _text_of(part):
    match part:
        case ast.Constant(value=text):
            return text
        case ast.FormattedValue(value=ast.Call(func=ast.Name(id="quote") | ast.Attribute(attr="quote"))):
            return SHELL_WORD
    return COMPUTED


def _word_of(argument):
    if isinstance(argument, ast.Constant):
        return argument.value
    return COMPUTED if isinstance(argument, ast.Starred) else SHELL_WORD


def _suggestions(tree):
    for node in ast.walk(tree):
        match node:
            case ast.Call(func=ast.Name(id="Suggestion"), args=[ast.Constant(value=command), *arguments]):
                project = SHELL_WORD if node.keywords else ""
                yield node.lineno, Suggestion(command, *map(_word_of, arguments), project=project)
    for line, text in _strings(tree):
        yield from ((line, Suggestion(command)) for command in re.findall("`<([a-z].*?)>`", text))


@cache
def _parse_sources():
    paths = sorted(path for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
    return [
        (path.relative_to(ROOT), [*_strings(tree := ast.parse(source))], [*_suggestions(tree)])
        for path in paths
        if re.search(r"shoald? |Suggestion|`<", source := path.read_text())
        # The examples of the help pages are shell command lines, which integration/clients/test_examples.py runs.
        and not path.match("shoal/cli/framework/examples.py")
    ]


def suggestions_in_source():
    """Return the location and value of each `Suggestion`."""
    return [(f"{path}:{line}", value) for path, _, values in _parse_sources() for line, value in values]


def plain_commands_in_source():
    """Return the location and text of each command that the Python source has as plain text."""
    return [
        (f"{path}:{line}", command)
        for path, strings, _ in _parse_sources()
        for line, text in strings
        for command in commands_in(text)
    ]


def _strings(node):
    """Yield the line and text of each string below a node, except docstrings."""
    match node:
        case ast.Expr(value=ast.Constant()):
            pass
        case ast.Constant(value=str(text)):
            yield node.lineno, text
        case ast.JoinedStr(values=parts):
            yield node.lineno, "".join(map(_text_of, parts))
        case _:
            for child in ast.iter_child_nodes(node):
                yield from _strings(child)


def iter_typed_strings(node):
    """Yield the strings below a node, except docstrings and expected messages, which only quote commands."""
    match node:
        case ast.Expr(value=ast.Constant()):
            pass
        case ast.Constant(value=str(text)) if not re.search(r"shoald? ", text):
            yield text
        case _:
            for child in ast.iter_child_nodes(node):
                yield from iter_typed_strings(child)


@cache
def recommended_in_source():
    """Return the location and text of each command in a string of the product's Python and JavaScript."""
    found = [(location, str(value)) for location, value in suggestions_in_source()]
    found += plain_commands_in_source()
    for path in sorted((ROOT / "shoal" / "console" / "page").rglob("*.js")):
        for line, text in enumerate(path.read_text().splitlines(), 1):
            if not text.lstrip().startswith(("/", "*")):
                commands = _IN_SCRIPT.findall(re.sub(r"\$\{.*?\}", COMPUTED, text))
                found += [(f"{path.relative_to(ROOT)}:{line}", command) for command in commands]
    return found


def _is_placeholder(word):
    return COMPUTED in word or word == "..." or bool(re.search(r"\b[A-Z]{2,}", word))


def parse(command):
    """Check a command with the real grammar and return its shape. Raises Usage.

    A command without any argument may only name the command or flag, so its arguments are not counted.
    """
    program, *words = shlex.split(command)
    if program == "shoald":
        return _parse_daemon(words)
    words = cli._parse_global_flags(cli.RootCommand(), words).args
    if words[:2] == ("swarm", "adopt"):  # the CLI hands these over
        return _parse_daemon(words[1:])
    call = resolve_command(cli.RootCommand(), program, words)
    if not isinstance(call.command, Command):
        if call.args and call.args[0] != "--help" and not _is_placeholder(call.args[0]):
            raise UsageError(f"unknown command {call.args[0]}")
        return Shape(call.path, ())
    # A placeholder is no valid duration or number, so such flags only have to take a value.
    has_placeholders = any(map(_is_placeholder, call.args))
    flags = [
        flag._replace(kind=TEXT) if has_placeholders and not flag.kind.is_boolean else flag
        for flag in call.command.flags
    ]
    arguments = call.args
    if len(arguments) == 1 and any(
        f"--{flag.name}" in arguments and not flag.kind.is_boolean for flag in flags
    ):
        return Shape(call.path, (arguments[0].removeprefix("--"),))
    parsed = parse_args(arguments, flags, interspersed=call.command._interspersed)
    if parsed.args and COMPUTED not in parsed.args:  # an expression may stand for several words
        arity = call.command.arity
        arity.check(len(parsed.args) + (arity.replaced_by in parsed.flags), call.path)
    return Shape(call.path, tuple(sorted(parsed.flags.names())))


def _parse_daemon(words):
    command, path, flags = shoald, "shoald", []
    while words:
        word, *words = words
        if word.startswith("-"):
            name, has_value, _ = word.partition("=")
            option = next((one for one in command.params if name in (*one.opts, *one.secondary_opts)), None)
            if option is None and name != "--help":
                raise UsageError(f"unknown flag {name}")
            flags.append(name.lstrip("-"))
            if option is not None and not option.is_flag and not has_value:
                words = words[1:]
        elif isinstance(command, click.Group) and not _is_placeholder(word):
            command, path = command.get_command(click.Context(command), word), f"{path} {word}"
            if command is None:
                raise UsageError(f"unknown command {word}")
    return Shape(path, tuple(sorted(flags)))


def docker_commands_in_source():
    """Return the location of each string that names one of the Docker CLI's swarm commands."""
    paths = sorted(path for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
    return [
        f"{path.relative_to(ROOT)}:{line}"
        for path in paths
        if "docker " in (source := path.read_text())
        for line, text in _strings(ast.parse(source))
        if re.search(r"(^|`)docker (swarm|node|service|stack|secret|config) ", text)
    ]
