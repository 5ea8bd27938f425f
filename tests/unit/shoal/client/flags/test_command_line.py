"""The promise: --args and --entrypoint are divided as Docker's client divides them; the words are those that
it posts.
"""

import pytest

from shoal.client.flags import swarm
from shoal.client.flags.values import split_command
from shoal_common.api.cluster_settings import CLUSTER_SETTINGS, SettingKind


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("sh -c 'exit 7'", ["sh", "-c", "exit 7"]),
        ("a # c", ["a"]),
        ("a#b '#' \\# x", ["a#b", "#", "#", "x"]),
        ("# x\ny", ["y"]),
        ('"\\n" "a\\"b" "\\\\"', ["n", 'a"b', "\\"]),
        ("'a\\b' a\\ b", ["a\\b", "a b"]),
        ("a \"\" ''", ["a", "", ""]),
        ("a\"b c\"d'e'", ["ab cde"]),
        ("a\tb\r\nc\\\nd", ["a", "b", "c\nd"]),
        ("$HOME `x`;|&é", ["$HOME", "`x`;|&é"]),
        ("  ", []),
    ],
)
def test_a_command_is_divided(text: str, words: list[str]) -> None:
    assert split_command(text) == words


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("a\\", "after escape character"),
        ('"a', "closing quote"),
        ("'a\\", "closing quote"),
        ('"a\\', "after escape character"),
    ],
)
def test_what_has_no_end_is_refused(text: str, said: str) -> None:
    with pytest.raises(ValueError, match=said):
        split_command(text)


def test_every_flag_of_the_swarm_changes_its_spec():
    plain = {
        setting.flag_name for setting in CLUSTER_SETTINGS.values() if setting.kind is not SettingKind.OTHER
    }
    special = {
        "allow-host-path",
        "forbid-host-path",
        "dns-adopt",
        "notify",
        "notify-rm",
        "log-driver",
        "log-opt",
    }
    assert {flag.name for flag in swarm.SETTINGS} == plain | special | swarm._SPEC_FIELDS.keys()
