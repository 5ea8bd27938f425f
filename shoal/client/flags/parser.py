"""Command-line parser compatible with Go's pflag, which the Docker CLI uses.

    --publish 80:80   --publish=80:80   -p 80:80   -p80:80
    -it                                  two boolean flags
    --detach web                         a boolean flag and an argument
    --detach=false                       a boolean flag set to false

The common Python parsers cannot accept both of the last two forms. Flags are declared as data, so that help,
shell completion and the console share the same tables.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Literal, NamedTuple

from shoal.client.errors import TypographicDash, UsageError
from shoal.client.flags import values


# -- flag definitions ----------------------------------------------------------------------------------------
class FlagType(NamedTuple):
    """A flag's value type: its placeholder in help output and its parser.

    `parse` raises ValueError with the reason. If `is_boolean` is set, omitting the value means true.
    """

    metavar: str
    parse: Callable[[str], Any] = str
    repeatable: bool = False
    is_boolean: bool = False
    flatten: bool = False  # one value can expand to several, as in 80-82:80-82
    check_count: Callable[[int], None] | None = None  # raises ValueError if those are too many


_TYPOGRAPHIC_DASHES = "\u2010\u2011\u2012\u2013\u2014\u2015\u2212"
"""Unicode hyphens, dashes and minus sign, which appear in pasted text but not on keyboards."""

SWITCH = FlagType("", values.parse_bool, is_boolean=True)
TEXT = FlagType("string")
LIST = FlagType("list", repeatable=True)
COMMA_LIST = FlagType("strings", values.split_fields, repeatable=True, flatten=True)
MAP = FlagType("map", repeatable=True)
INT = FlagType("int", values.parse_int)
UINT = FlagType("uint", values.parse_uint)
COUNT = FlagType("uint", values.parse_count)
FLOAT = FlagType("float", values.parse_float32)
DURATION = FlagType("duration", values.parse_duration_flag)
POSITIVE_DURATION = FlagType("duration", values.parse_nonnegative_duration)
LONG_DURATION = FlagType("duration", values.parse_duration_seconds)
TEXT_DURATION = FlagType("duration", values.add_default_unit)
"""A duration that stays text, because labels and stack files share its parser."""
SECONDS = FlagType("duration", values.parse_seconds)
TIME_LIMIT = FlagType("duration", values.parse_time_limit)
BYTES = FlagType("bytes", values.parse_size)
SWAP_BYTES = FlagType("bytes", lambda text: -1 if text == "-1" else values.parse_size(text))
DECIMAL = FlagType("decimal", values.parse_nano_cpus)
COMMAND = FlagType("command", values.split_command)


class Flag(NamedTuple):
    """A flag definition. `default` is for help output only; unset flags are absent from `Flags`."""

    name: str
    kind: FlagType
    help: str
    short: str = ""
    default: str = ""
    hidden: bool = False
    complete: str = ""  # completion source: service, node, file, or choices separated by |
    config_key: str = ""  # key in Docker's config.json that supplies the default
    env_var: str = ""  # environment variable that supplies the default; overrides config.json
    group: str = ""  # help section heading; empty for the first section
    aliases: tuple[str, ...] = ()  # other accepted long names; omitted from help and completion
    is_required: bool = False

    @property
    def display_name(self) -> str:
        if self.short:
            return f"-{self.short}, --{self.name}"
        return f"--{self.name}"


class UnknownFlag(UsageError):
    """An unrecognized flag. `name` has no dashes, and is a single letter for a short flag.

    Commands catch this to suggest an alternative, such as --mount for `service create --volume`.
    """

    def __init__(self, message: str, name: str) -> None:
        super().__init__(message, code=125)
        self.name = name


# -- parse results -------------------------------------------------------------------------------------------
class Flags:
    """Values of the flags that were explicitly set, keyed by name and never by alias.

    Callers supply defaults, because an unset flag often means "leave unchanged".
    """

    def __init__(self, flag_values: Mapping[str, Any]) -> None:
        self._values = dict(flag_values)

    def __contains__(self, name: str) -> bool:
        return name in self._values

    def has_any(self, *names: str) -> bool:
        """Return True if any of the named flags is set, regardless of value."""
        return any(name in self._values for name in names)

    def with_value(self, name: str, value: Any) -> Flags:
        """Return a copy with `name` set to `value`."""
        return Flags({**self._values, name: value})

    def names(self) -> Iterable[str]:
        return self._values.keys()

    def is_enabled(self, name: str) -> bool:
        """Return True if a boolean flag is set, and not as --NAME=false."""
        return bool(self._values.get(name, False))

    def text(self, name: str, default: str = "") -> str:
        return str(self._values.get(name, default))

    def number(self, name: str) -> int | None:
        """Return the flag's integer value, or None if it is unset."""
        value = self._values.get(name)
        return None if value is None else int(value)

    def get_list(self, name: str) -> list[Any]:
        """Return all values of a repeatable flag, in command-line order."""
        return list(self._values.get(name, ()))

    def value(self, name: str, default: Any = None) -> Any:
        return self._values.get(name, default)


type Interspersed = bool | Literal["after-first"]


class ParsedArguments(NamedTuple):
    """A command line parsed into flags and positional arguments."""

    flags: Flags
    args: tuple[str, ...]


# -- parsing -------------------------------------------------------------------------------------------------
def parse_args(
    argv: Sequence[str],
    flags: Iterable[Flag],
    *,
    interspersed: Interspersed = True,
    is_lenient: bool = False,
) -> ParsedArguments:
    """Parse `argv` into flags and positional arguments. Raises UsageError for an unknown flag or invalid
    value.

    Flag parsing stops at `--`, or at the first positional argument if `interspersed` is False, or at the
    second if it is "after-first". `is_lenient` skips the flags that would raise.
    """
    by_name, by_short = _index_flags(flags)
    flag_values: dict[str, Any] = {}
    args: list[str] = []
    remaining_args, skipped = list(argv), (UsageError,) if is_lenient else ()
    while remaining_args:
        arg = remaining_args.pop(0)
        if arg == "--":
            args += remaining_args
            break
        if arg.startswith("--"):
            with suppress(*skipped):
                _parse_long_flag(arg, remaining_args, by_name, flag_values)
        elif arg.startswith("-") and arg != "-":
            with suppress(*skipped):
                _parse_short_flags(arg, remaining_args, by_short, flag_values)
        else:
            # This includes a lone dash, which usually means stdin.
            _reject_typographic_dash(arg)
            args.append(arg)
            if not interspersed or (interspersed == "after-first" and len(args) > 1):
                args += remaining_args
                break
    return ParsedArguments(Flags(flag_values), tuple(args))


def _reject_typographic_dash(arg: str) -> None:
    """Reject an argument that starts with a typographic dash.

    Web pages and word processors convert `--` to a long dash. A pasted flag would otherwise be parsed as a
    positional argument and cause a misleading error.
    """
    if len(arg) > 1 and arg[0] in _TYPOGRAPHIC_DASHES:
        name = arg.lstrip(_TYPOGRAPHIC_DASHES + "-")
        suggestion = f"--{name}" if len(name.partition("=")[0]) > 1 else f"-{name}"
        raise TypographicDash(
            f"invalid argument {arg}: starts with a typographic dash. Did you mean {suggestion}?", code=125
        )


def _index_flags(flags: Iterable[Flag]) -> tuple[dict[str, Flag], dict[str, Flag]]:
    by_name = {name: flag for flag in flags for name in (flag.name, *flag.aliases)}
    return by_name, {flag.short: flag for flag in by_name.values() if flag.short}


def _parse_long_flag(
    arg: str, remaining_args: list[str], by_name: Mapping[str, Flag], flag_values: dict[str, Any]
) -> None:
    """Parse --NAME, --NAME=VALUE or --NAME VALUE."""
    name, equals, value = arg[2:].partition("=")
    flag = by_name.get(name)
    if not name:
        raise UsageError(f"bad flag syntax: {arg}", code=125)
    if flag is None:
        raise UnknownFlag(f"unknown flag: --{name}", name)
    if not equals:
        if flag.kind.is_boolean:
            value = "true"
        elif remaining_args:
            value = remaining_args.pop(0)
        else:
            raise UsageError(f"flag needs an argument: --{flag.name}", code=125)
    _store_value(flag, value, flag_values)


def _parse_short_flags(
    arg: str, remaining_args: list[str], by_short: Mapping[str, Flag], flag_values: dict[str, Any]
) -> None:
    """Parse a group of short flags: -it, -p80:80 or -p=80:80.

    The last flag can take the next argument as its value: -itp 80:80.
    """
    letters = arg[1:]
    while letters:
        letter, letters = letters[0], letters[1:]
        flag = by_short.get(letter)
        if flag is None:
            raise UnknownFlag(f"unknown shorthand flag: '{letter}' in {arg}", letter)
        if letters.startswith("="):
            _store_value(flag, letters[1:], flag_values)
            return
        if flag.kind.is_boolean:
            _store_value(flag, "true", flag_values)
            continue
        if not letters and not remaining_args:
            raise UsageError(f"flag needs an argument: '{letter}' in {arg}", code=125)
        _store_value(flag, letters or remaining_args.pop(0), flag_values)
        return


def _store_value(flag: Flag, text: str, flag_values: dict[str, Any]) -> None:
    """Parse and store a flag value. Repeatable flags accumulate; otherwise the last value wins."""
    try:
        value = flag.kind.parse(text)
        if flag.kind.check_count is not None:
            flag.kind.check_count(len(flag_values.get(flag.name, ())) + len(value))
    except ValueError as error:
        raise UsageError(
            f'invalid argument "{text}" for "{flag.display_name}" flag: {error}', code=125
        ) from None
    if not flag.kind.repeatable:
        flag_values[flag.name] = value
    elif flag.kind.flatten:
        flag_values.setdefault(flag.name, []).extend(value)
    else:
        flag_values.setdefault(flag.name, []).append(value)
