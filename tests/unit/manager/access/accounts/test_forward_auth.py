"""A ticket and a pass are worth nothing to others, elsewhere, or after the session."""

import pytest
from msgspec.structs import replace

from manager.access.accounts.forward_auth import TICKET_TTL, issue_ticket, redeem_ticket, verify_pass
from shoal_common.api.access.accounts import DAY, Session
from shoal_common.api.access.teams import Teams, Token, hash_token

NOW = 50 * DAY
WIKI = "wiki.example.org"
SESSION = Token(
    id="s1",
    user="ann",
    digest=hash_token("token"),
    expires_at=NOW + DAY,
    session=Session(used_at=NOW),
)
OTHER = replace(SESSION, id="s2", user="bob", digest=hash_token("another"))
PROGRAM = replace(SESSION, id="p1", session=None)
TEAMS = Teams(tokens=(PROGRAM, OTHER, SESSION))
TICKET = issue_ticket(SESSION, WIKI, hash_token("random"), NOW)


def test_a_ticket_gives_a_pass_by_which_the_person_is_known_at_this_name_only() -> None:
    shown = redeem_ticket(TEAMS, TICKET, WIKI, "random", NOW + 1)
    assert verify_pass(TEAMS, shown, WIKI, NOW) == SESSION
    assert verify_pass(TEAMS, shown, "mail.example.org", NOW) is None
    assert verify_pass(TEAMS, shown.replace("s1", "s2"), WIKI, NOW) is None
    assert verify_pass(TEAMS, TICKET, WIKI, NOW) is None


@pytest.mark.parametrize(
    ("ticket", "host", "secret", "later"),
    [
        (TICKET, WIKI, "random", TICKET_TTL),
        (TICKET, WIKI, "other browser", 1),
        (TICKET, WIKI, hash_token("random"), 1),
        (TICKET, "mail.example.org", "random", 1),
        (TICKET.replace("s1", "s2"), WIKI, "random", 1),
        (TICKET.replace("s1", "p1"), WIKI, "random", 1),
        (TICKET.replace(str(NOW + TICKET_TTL), str(NOW + DAY)), WIKI, "random", 1),
        ("", WIKI, "random", 1),
        ("s1.x.é", WIKI, "random", 1),
    ],
)
def test_a_ticket_is_refused(ticket: str, host: str, secret: str, later: int) -> None:
    assert redeem_ticket(TEAMS, ticket, host, secret, NOW + later) == ""


def test_a_pass_ends_with_the_session() -> None:
    shown = redeem_ticket(TEAMS, TICKET, WIKI, "random", NOW)
    assert verify_pass(replace(TEAMS, tokens=(OTHER,)), shown, WIKI, NOW) is None
    assert verify_pass(TEAMS, shown, WIKI, NOW + DAY) is None
