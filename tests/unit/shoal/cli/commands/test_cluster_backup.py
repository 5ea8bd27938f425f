"""`cluster backup enable` asks about host paths only if somebody can answer."""

import io
from types import SimpleNamespace

import pytest

from shoal.cli.commands.cluster import cluster_backup
from shoal.client.flags.parser import parse_args

STATUS = {"Repository": "/r", "Schedule": "", "VerifySchedule": "", "Volumes": [], "NotCovered": {}}


class Keyboard(io.BytesIO):
    def isatty(self):
        return True


@pytest.mark.parametrize(
    ("stdin", "flags", "choices"),
    [
        (Keyboard(b"y\n\n"), (), {"/srv/notes": True, "/srv/media": False}),
        (io.BytesIO(b"y\ny\n"), (), {}),
        (io.BytesIO(), ("--yes",), {"/srv/notes": True, "/srv/media": True}),
        (Keyboard(b"y\n"), ("--skip-host-path", "/srv/notes/"), {"/srv/notes": False, "/srv/media": True}),
    ],
    ids=["terminal", "script", "yes", "flag"],
)
def test_answers_and_flags_become_the_clusters_choices(tmp_path, stdin, flags, choices):
    stored = {}

    def post(_, body, query):
        if not query.get("dryRun"):
            stored.update(body["HostPaths"])
        return {
            "UndecidedPaths": [path for path in ("/srv/notes", "/srv/media") if path not in body["HostPaths"]]
        }

    session = SimpleNamespace(
        client=SimpleNamespace(get=lambda _: {"ID": "c1", **STATUS}, post=post),
        stdin=stdin,
        out=io.StringIO(),
        is_terminal=True,
        assume_yes=False,
        close=print,
        print_line=print,
        print_text=print,
        report_warnings=print,
    )
    command = cluster_backup.group.find("enable")
    words = ("/r", "--detach", "--recovery-file", str(tmp_path / "recovery"), *flags)
    command.handler(session, parse_args(words, command.flags))
    assert stored == choices
