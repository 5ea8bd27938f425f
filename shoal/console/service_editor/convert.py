"""JSON handlers for the service editor, which shows one line per `service update` option.

The handlers do no I/O. The frontend sends the current service, receives the updated spec and submits it to
the daemon. Options are parsed and validated exactly as in the CLI.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any

from shoal.client.errors import CliError
from shoal.client.flags.service import CREATE, UPDATE
from shoal.client.services import extensions
from shoal.client.services.create_spec import ResolvedIds
from shoal.console.service_editor import fields
from shoal.console.service_editor.fields import InvalidLineError, OptionLine
from shoal.console.service_editor.spec_paths import EDITABLE_OPTIONS

Json = dict[str, Any]
_FLAGS = {name: flag for flag in (*UPDATE, *CREATE) for name in (flag.name, *flag.aliases)}
_OPTION_CHOICES = [
    {
        "option": option,
        "place": fields.get_option_path(option),
        "named": is_named,
        "many": fields.is_repeatable(option),
        "help": _FLAGS[option].help,
        "values": _FLAGS[option].complete,
    }
    for option, is_named in EDITABLE_OPTIONS.items()
]
_GO_ERROR = re.compile(
    r'strconv\.Parse(?P<type>\w+): parsing "(?:(?!strconv\.).)*": '
    r"(?P<cause>invalid syntax|value out of range)"
)


def read_service_fields(payload: Json) -> Json:
    """Return the service's editable lines, its read-only settings and the available options."""
    service = payload["service"]
    return {
        "lines": [line._asdict() for line in fields.list_option_lines(service, payload["networks"])],
        "others": [
            {"place": other.path, "text": other.after} for other in fields.list_read_only_fields(service)
        ],
        "options": _OPTION_CHOICES,
    }


def apply_service_edits(payload: Json) -> Json:
    """Remove the `gone` lines and add the `put` lines. Returns the new spec and whether tasks restart.

    If a line is invalid, returns a `refusal` with its index in `put`.
    """
    service, networks = payload["service"], payload["networks"]
    removed, added = _parse_lines(payload["gone"]), _parse_lines(payload["put"])
    resolved_ids = ResolvedIds(
        networks=_invert_names(networks),
        secrets=_invert_names(payload["secrets"]),
        configs=_invert_names(payload["configs"]),
    )
    try:
        changed = fields.apply_line_changes(
            service, removed, added, networks=networks, resolved_ids=resolved_ids
        )
    except InvalidLineError as error:
        return {"refusal": {"at": error.index, "text": _GO_ERROR.sub(_explain_number, error.message)}}
    except KeyError as missing:
        return {"refusal": {"at": None, "text": f"Network {missing.args[0]} does not exist."}}
    except CliError as error:
        return {"refusal": {"at": None, "text": error.message}}
    return {
        "Spec": changed.spec,
        "Shoal": changed.options,
        "headers": extensions.encode_extensions_header(changed.options),
        "restarts": changed.restarts,
    }


def _explain_number(match: re.Match[str]) -> str:
    """Reword an error that the CLI shares with Docker's."""
    if match["cause"] == "value out of range":
        return "the number is too large"
    return {"Uint": "expected a whole number, 0 or greater", "Int": "expected a whole number"}.get(
        match["type"], "expected true or false" if match["type"] == "Bool" else "expected a number"
    )


def _parse_lines(rows: Sequence[Json]) -> list[OptionLine]:
    return [OptionLine(row["option"], row["name"], row["text"]) for row in rows]


def _invert_names(names: Mapping[str, str]) -> dict[str, str]:
    return {name: object_id for object_id, name in names.items()}
