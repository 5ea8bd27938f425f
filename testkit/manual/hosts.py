"""The table of the daemon's settings."""

import re

import click
import msgspec

from node_agent.config import Config
from node_agent.main import main as shoald
from testkit.manual.tables import format_table

_DEFAULT_IN_HELP = re.compile(r" \(default: (.+)\)$")


def format_settings() -> str:
    options = {option.name: option for option in shoald.params if isinstance(option, click.Option)}
    rows = []
    for field in msgspec.structs.fields(Config):
        option = options[field.name]
        description = option.help or ""
        in_help = _DEFAULT_IN_HELP.search(description)
        flag = max(option.opts, key=len)
        rows.append(
            (
                f"`{field.encode_name}`" + ("" if flag == f"--{field.encode_name}" else f" (`{flag}`)"),
                _format_default(field.default) or (in_help[1] if in_help else ""),
                _DEFAULT_IN_HELP.sub("", description),
            )
        )
    return format_table(("Key", "Default", "Description"), rows)


def _format_default(value: object) -> str:
    match value:
        case bool():
            return f"`{str(value).lower()}`"
        case tuple():
            return ", ".join(map(_format_default, value))
        case str() | int() if value:
            return f"`{value}`"
        case _:
            return ""
