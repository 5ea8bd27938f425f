"""Confirmation of a change that the managers expect to take a service down."""

from collections.abc import Callable, Mapping

from shoal.cli.prompts import YES, confirm_destructive_action, has_keyboard
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import ApiError
from shoal.client.flags.parser import Flags
from shoal_common.text.escape import escape_control_chars

_ROLLBACK_QUESTIONS = {
    "database_downgrade": ("rejectDowngrade", "Downgrade it anyway?"),
    "old_secret": ("rejectOldSecrets", "Roll back anyway?"),
}
"""By error code, the query parameter that makes the daemon reject a rollback, and the question to ask."""


def send_confirmed[T](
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


def send_rollback[T](
    session: Session, flags: Flags, send: Callable[[Mapping[str, str]], T], service: Json = None
) -> T:
    """Like `send_confirmed`, but on a terminal, also ask before old secrets or databases are restored."""
    can_ask = has_keyboard(session) and not flags.is_enabled(YES.name)
    questions = dict(_ROLLBACK_QUESTIONS) if can_ask else {}

    def send_guarded(guard: Mapping[str, str]) -> T:
        while True:
            try:
                return send({**guard, **{parameter: "1" for parameter, _ in questions.values()}})
            except ApiError as error:
                if error.error_code not in questions:
                    raise
                _, question = questions.pop(error.error_code)
                confirm_destructive_action(session, escape_control_chars(error.cause), question)

    return send_confirmed(session, flags, send_guarded, service)
