"""Managers of this release and the previous one forward requests to each other, and drop what they don't know.

`commands.txt` has the requests of the previous release.
"""

from pathlib import Path

from tests.formats.commands import members

(RECORD,) = Path(__file__).parent.glob("*/commands.txt")
PREVIOUS = {name: set(known) for name, *known in map(str.split, RECORD.read_text().splitlines())}
ADDED: dict[str, str] = {
    "Extensions egress": "neither admitted nor forwarded below level 20",
    "Extensions secret_env": "neither admitted nor forwarded below level 20",
    "command-grants": "gated by `check_grants_supported`",
    "Team grants": "empty until that gate opens, and `PutTeam` ignores it",
    "Extensions web_http2": "rejected below level 20; an older leader drops it, and its proxy offers HTTP/2",
    "Extensions web_visit": "rejected below level 20; an older leader drops it, and visits no site",
    "command-1 run": "sent only at LEVEL_3_0",
    "command-2 run": "as for command-1",
    "command-3 run": "as for command-1",
    "command-90": "sent only for a run that one of these has begun",
    "Extensions web_open_port": "neither admitted nor forwarded below level 20",
    "command-32 no_undo": "an older leader keeps the replaced data where it can, which is safe",
    "command-60 host_paths": "gated: the manager that receives the request checks it with a dry run",
    "command-61 host_paths": "as for command-60",
    "command-70 source": "only for checks, which the manager that receives the request makes in a dry run",
    "command-70 source_volumes": "as for its source",
    "command-70 no_undo": "as for command-32",
}
"""Each new command (`command-TAG`) or member (`TYPE MEMBER`), and why an older leader cannot mishandle it."""


def test_every_request_of_the_previous_release_is_understood() -> None:
    current = members()
    assert {
        name: lost for name, known in PREVIOUS.items() if (lost := known - current.get(name, set()))
    } == {}


def test_every_addition_is_gated_or_safe_to_ignore() -> None:
    current = members()
    commands = {name for name in current.keys() - PREVIOUS.keys() if name.startswith("command-")}
    fields = {f"{name} {new}" for name, known in PREVIOUS.items() for new in current.get(name, set()) - known}
    assert commands | fields == ADDED.keys()
