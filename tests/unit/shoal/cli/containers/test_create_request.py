"""The promise: `run` and `create` ask for the container that the stock docker CLI asks for, and refuse what
it refuses.

The table under data/ holds command lines, and what docker CLI 29 asked for beyond a container without any
flags ("bare").
"""

import json
from pathlib import Path
from typing import Any

import pytest

from integration.clients.cli_recorder import beyond, clean
from shoal.cli.commands.containers.run import create
from shoal.cli.containers.create_request import build_create_request
from shoal.client.errors import CliError
from shoal.client.flags.container import CREATE
from shoal.client.flags.parser import parse_args
from shoal.client.util.files import read_file

ROOT = Path(__file__).parents[5]
TABLE = json.loads((Path(__file__).parents[1] / "data" / "container_create.json").read_text())
UNSAID = (("GwPriority", 0), ("IPPrefixLen", 0), ("GlobalIPv6PrefixLen", 0), ("Count", 0))
"""Zeros that Go writes out."""


def asked(line: list[str]) -> Any:
    parsed = parse_args(line, CREATE, interspersed=False)
    image, *args = parsed.args
    create.arity.check(len(parsed.args), "create")
    return build_create_request(
        parsed.flags, image, args, read=lambda path: read_file(str(ROOT / path)), env={"FROM_ENV": "yes"}
    )


def over(defaults: Any, wanted: Any) -> Any:
    """What the engine makes of a request that leaves its defaults out."""
    if not isinstance(defaults, dict) or not isinstance(wanted, dict):
        return wanted
    return {**defaults, **{key: over(defaults.get(key), value) for key, value in wanted.items()}}


def said(spec: Any) -> Any:
    """Without what says nothing.

    Docker's client gives binds in any order, and a variable that is set twice twice: the last counts.
    """
    if isinstance(spec, dict):
        plain = {key: said(value) for key, value in spec.items() if (key, value) not in UNSAID}
        plain |= {key: sorted(plain[key]) for key in ("Binds",) if key in plain}
        plain |= {
            key: dict(one.partition("=")[::2] for one in plain[key]) for key in ("Env",) if key in plain
        }
        return {key: value for key, value in plain.items() if value != {}}
    return [said(one) for one in spec] if isinstance(spec, list) else spec


@pytest.mark.parametrize("row", [pytest.param(row, id=" ".join(row["line"])[:80]) for row in TABLE["rows"]])
def test_the_request_is_dockers(row: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FROM_ENV", "yes")
    if "refused" in row:
        with pytest.raises(CliError):
            asked(row["line"])
        return
    wanted = json.loads(json.dumps(row["spec"]).replace("/HERE", str(Path.cwd())))
    bare = TABLE["bare"]
    ours = clean(asked(row["line"]))
    ours.pop("MacAddress", None)  # for engines that do not read it with the network
    assert said(beyond(over(bare, ours), bare)) == said(wanted)


def test_every_network_has_its_endpoint_and_the_first_is_the_mode() -> None:
    request = asked(["--network", "front", "--network", "back", "--network-alias", "web", "busybox"])
    assert request["HostConfig"]["NetworkMode"] == "front"
    assert request["NetworkingConfig"]["EndpointsConfig"] == {"front": {"Aliases": ["web"]}, "back": {}}


def test_a_profile_is_sent_whole_and_bare_paths_are_said_by_empty_lists(tmp_path: Path) -> None:
    profile = tmp_path / "seccomp.json"
    profile.write_text('{ "defaultAction": "SCMP_ACT_ALLOW" }')
    host = asked(
        ["--security-opt", f"seccomp={profile}", "--security-opt", "systempaths=unconfined", "busybox"]
    )["HostConfig"]
    assert host["SecurityOpt"] == ['seccomp={"defaultAction":"SCMP_ACT_ALLOW"}']
    assert host["MaskedPaths"] == host["ReadonlyPaths"] == []
    profile.write_text("{")
    with pytest.raises(CliError, match="JSON"):
        asked(["--security-opt", f"seccomp={profile}", "busybox"])
