"""Every command and flag in Docker Compose's help is accepted, or rejected by name with an alternative."""

import re
import subprocess

import pytest

from integration.apps.rig import COMPOSE
from integration.compose.scenarios import OWN_COMMANDS, OWN_FLAGS
from shoal.cli.commands.projects.project import group
from shoal.cli.framework.command import resolve_command
from shoal.cli.project.rejected_flags import find_alternative
from shoal.client.flags.parser import UnknownFlag
from shoal_common.text.suggestion import fill_template

pytestmark = pytest.mark.skipif(
    not COMPOSE.exists(), reason="needs Docker Compose (packaging/engines.sh compose)"
)
_FLAG = re.compile(r"(?m)^ {2,6}(?:-(\w), )?--([\w-]+)( \w+)?")


def read_help(*words: str) -> str:
    return subprocess.check_output((COMPOSE, "--host", "unix:///dev/null", *words, "--help"), text=True)


def assert_rejected(name: str, flag: str, words: list[str]) -> None:
    call = resolve_command(group, "shoal project", words)
    with pytest.raises(UnknownFlag) as raised:
        call.command.parse(call.args)
    assert (alternative := find_alternative(name, flag)), f"add `{name} {flag}` to rejected_flags.py"
    assert flag in raised.value.message
    assert fill_template(alternative) in raised.value.message


def test_each_flag_is_accepted_or_has_an_alternative() -> None:
    overview = read_help()
    names = {*re.findall(r"(?m)^  ([a-z]+) ", overview)}
    assert names == group.entries.keys() - OWN_COMMANDS | group.hints.keys()
    for name in sorted(names - group.hints.keys()):
        own = {word: flag for flag in group.find(name).flags for word in (flag.name, *flag.aliases)}
        for _, long, _ in _FLAG.findall(overview):
            assert long in {flag.name for flag in group.flags}
            if long not in own:
                assert_rejected(name, long, [f"--{long}", name])
        for short, long, value in _FLAG.findall(read_help(name)):
            assert long not in OWN_FLAGS.get(name, ())
            if long in own:
                assert short in ("", own[long].short), (name, long)
                assert own[long].kind.is_boolean == (not value), (name, long)
                continue
            assert_rejected(name, long, [name, f"--{long}"])
            if short:
                assert_rejected(name, short, [name, f"-{short}"])
