"""Questions that take yes or no for an answer, and the --yes flag that answers them.

Every such question goes through `ask`. `Command.run` copies --yes to the session, so a command only has to
list `YES` among its flags. A test finds the commands that can ask, and checks that they do.
"""

from shoal.cli.output import wrap_for
from shoal.client.errors import CliError
from shoal.client.flags.parser import SWITCH, Flag
from shoal.client.util.files import MAX_LINE_BYTES
lazy from shoal.cli.session import Session

YES = Flag("yes", SWITCH, "Answer yes instead of prompting", short="y")


def ask(session: Session, question: str, *, choices: str = "[y/N]") -> bool:
    """Return True if the user answers yes, or has passed --yes. The answer may come from a pipe."""
    if session.assume_yes:
        return True
    session.out.write(wrap_for(session.out, f"{question} {choices}") + " ")
    session.out.flush()
    answer = session.stdin.readline(MAX_LINE_BYTES).strip().lower()
    session.close()  # the connection may have timed out during the prompt
    return answer in (b"y", b"yes")


def has_keyboard(session: Session) -> bool:
    return session.is_terminal and session.stdin.isatty()


def explain_refusal(session: Session, message: str, flag: str = "--yes") -> str:
    """Add the flag that skips the prompt to `message`, unless a person has just declined."""
    return message if has_keyboard(session) else f"{message}; use {flag} to confirm"


def confirm_destructive_action(
    session: Session,
    warning: str,
    question: str,
    *,
    non_interactive_hint: str = "use --yes to confirm",
    accepts_yes: bool = True,
) -> None:
    """Prompt before an irreversible change. Raises CliError if declined, or if there is no terminal.

    Clear `accepts_yes` if the question is whether the command has the right target at all. Someone who
    approves a command's changes in advance has not approved making them to other data.
    """
    if session.assume_yes and not accepts_yes:
        raise CliError(f"{warning}; --yes does not confirm this: {non_interactive_hint}")
    if not (session.assume_yes or session.is_terminal):
        raise CliError(f"{warning}; {non_interactive_hint}")
    if not ask(session, f"{warning}. {question}"):
        raise CliError("canceled: no changes were made")
