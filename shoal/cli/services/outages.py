"""Confirmation of a change that the managers expect to take a stateful service down."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TypeVar

from shoal.cli.prompts import YES, confirm_destructive_action
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import ApiError
from shoal.client.flags.parser import Flags
from shoal_common.text.escape import escape_control_chars

T = TypeVar("T")


def send_confirmed(
    session: Session, flags: Flags, send: Callable[[Mapping[str, str]], T], service: Json = None
) -> T:
    """Send a change to a stack or to `service`, asking first if it would cause an outage. Raises CliError.

    `send` receives additional query parameters.
    """
    is_stateless = service is not None and not (service.get("Shoal") or {}).get("Stateful")
    if is_stateless or flags.is_enabled(YES.name):
        return send({})
    try:
        return send({"rejectOutage": "1"})
    except ApiError as error:
        if error.error_code != "confirmation_required":
            raise
        warning = escape_control_chars(error.cause)
    confirm_destructive_action(
        session, warning, "Scale down anyway?", non_interactive_hint="use --yes to scale down anyway"
    )
    return send({})
