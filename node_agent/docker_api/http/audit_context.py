"""Identity of the current request's client, for the audit log (`shoal audit`).

Audit entries are written far below the handlers, so the actor is passed in a context variable. Each
connection runs in a separate asyncio task and therefore has its own value.
"""

from contextvars import ContextVar

AUDIT_ACTOR: ContextVar[str] = ContextVar("asker", default="")
"""Empty for changes that the daemon initiates."""
TEAM_USER: ContextVar[str] = ContextVar("team_user", default="")
"""The user whom the teams gateway authenticated. Empty on the administrative addresses."""


def parse_actor_name(actor: str) -> str:
    """Extract `ann` from `ann from 10.0.0.9 on m1`. User names contain no spaces."""
    return actor.partition(" on ")[0].partition(" from ")[0]


def format_actor(name: str, address: str) -> str:
    """Return the user name, followed by the client address if known."""
    return f"{name} from {address}" if address else name
