"""The promise: `service create` and `service update` post what the stock docker CLI posts for the same words,
and refuse what it refuses.

The tables under data/ hold lines of commands and the specs that docker CLI 28 made of them;
integration/clients/cli_recorder.py writes them.
"""

import json
from pathlib import Path
from typing import Any

import pytest

from shoal.cli.commands.services.service_create import create, read_file
from shoal.cli.commands.services.service_update import update
from shoal.cli.framework.command import Command
from shoal.client.connection.client import Client
from shoal.client.connection.endpoint import parse_endpoint
from shoal.client.errors import CliError
from shoal.client.flags.parser import parse_args
from shoal.client.images import digests
from shoal.client.services import create_spec, resolve_names, update_spec
from shoal.client.services.create_spec import ResolvedIds
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")
DATA = Path(__file__).parents[1] / "data"
ROOT = Path(__file__).parents[5]
NETWORKS = {"front": "netfront000000000000000000", "back": "netback0000000000000000000"}
SECRETS = {"s1": "secret1aaaaaaaaaaaaaaaaaa", "s2": "secret2aaaaaaaaaaaaaaaaaa"}
CONFIGS = {
    "c1": "config1aaaaaaaaaaaaaaaaaa",
    "c2": "config2aaaaaaaaaaaaaaaaaa",
    "cred": "configcredaaaaaaaaaaaaaa",
}
ENV = {"FROM_ENV": "yes"}


class Known(dict[str, str]):
    """The networks that exist; another is refused as the daemon refuses it."""

    def __missing__(self, key: str) -> str:
        raise CliError(f"network {key} not found")


KNOWN = ResolvedIds(networks=Known(NETWORKS), secrets=SECRETS, configs=CONFIGS)


def table(name: str) -> dict[str, Any]:
    return json.loads((DATA / f"{name}.json").read_text())  # type: ignore[no-any-return]


def rows(name: str) -> list[Any]:
    return [pytest.param(row, id=" ".join(row["line"])[:80]) for row in table(name)["rows"]]


def clean(value: Any, *, keep: bool = False) -> Any:
    if isinstance(value, dict):
        cleaned = {
            key: clean(item, keep=key in {"Labels", "Options", "DriverOpts", "Sysctls", "Mode"})
            for key, item in value.items()
        }
        empty = {"TTY": False, "ReadOnly": False, "TargetPort": 0}  # what Go leaves out
        kept = {key: item for key, item in cleaned.items() if key not in empty or item != empty[key]}
        return {key: item for key, item in kept.items() if keep or item not in (None, "", [], {})}
    return [clean(item) for item in value] if isinstance(value, list) else value


def in_any_order(spec: Any) -> Any:
    """Docker's CLI puts these out in the order of a Go map, which differs from run to run; mounts it re-sorts
    even when none changed.
    """
    container = (spec.get("TaskTemplate") or {}).get("ContainerSpec") or {}
    lists = [
        (container, "Secrets"),
        (container, "Configs"),
        (container, "Env"),
        (container, "Mounts"),
        (spec.get("EndpointSpec") or {}, "Ports"),
    ]
    for owner, member in lists:
        if isinstance(owner.get(member), list):
            owner[member] = sorted(owner[member], key=lambda one: json.dumps(one, sort_keys=True))
    return spec


def flags_of(command: Command, line: list[str], *, interspersed: bool) -> Any:
    return parse_args(line, command.flags, interspersed=interspersed)


@pytest.fixture(autouse=True)
def _where_the_tables_were_made(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    for name, value in ENV.items():
        monkeypatch.setenv(name, value)


@pytest.mark.parametrize("row", rows("service_create"))
def test_create_posts_what_docker_posts(row: dict[str, Any]) -> None:
    def made() -> Any:
        parsed = flags_of(create, row["line"], interspersed=False)
        image, *args = parsed.args
        spec = create_spec.build_service_spec(
            parsed.flags, image, args, resolved_ids=KNOWN, read=read_file, env=ENV
        )
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = digests.with_default_tag(image)
        return spec

    check(row, made)


@pytest.mark.slow
@pytest.mark.parametrize("row", rows("service_update"))
def test_update_posts_what_docker_posts(row: dict[str, Any]) -> None:
    base = table("service_update")["bases"][row["base"]]

    def made() -> Any:
        parsed = flags_of(update, row["line"], interspersed=True)
        if parsed.flags.is_enabled("rollback"):
            raise CliError("other flags may not be combined with --rollback")
        spec = update_spec.apply_update_flags(base, parsed.flags, resolved_ids=KNOWN)
        if "image" in parsed.flags:
            spec["TaskTemplate"]["ContainerSpec"]["Image"] = digests.with_default_tag(
                parsed.flags.text("image")
            )
        return spec

    check(row, made)


@pytest.mark.parametrize(
    ("line", "remaining"),
    [
        ("--publish-rm 8081:80", [8080]),
        ("--publish-rm published=8081,target=80", [8080]),
        ("--publish-rm 8082:80", [8080, 8081]),
        ("--publish-rm 80", []),
        ("--publish-rm 80 --publish-add 8080:80", [8080]),
    ],
)
def test_an_update_removes_only_the_ports_that_it_names(line: str, remaining: list[int]) -> None:
    base = {"EndpointSpec": {"Ports": [{"PublishedPort": port, "TargetPort": 80} for port in (8080, 8081)]}}
    flags = flags_of(update, [*line.split(), "web"], interspersed=True).flags
    spec = update_spec.apply_update_flags(base, flags, resolved_ids=KNOWN)
    assert [port["PublishedPort"] for port in spec["EndpointSpec"]["Ports"]] == remaining


def test_an_assigned_port_can_be_removed_by_its_number() -> None:
    assert (
        update_spec.merge_ports([{"TargetPort": 80}], [], [{"PublishedPort": 30000, "TargetPort": 80}]) == []
    )


def test_a_mount_that_one_update_removes_and_adds_is_replaced() -> None:
    old, new = ({"Source": source, "Target": "/data"} for source in ("old", "new"))
    assert update_spec.merge_mounts([old], [new], ["/data"]) == [new]


def test_options_for_no_logging_driver_are_told_to_do_nothing() -> None:
    """As with Docker, which says nothing of it."""
    told = [
        create_spec.get_ignored_flag_warning(flags_of(create, [*words, "busybox"], interspersed=False).flags)
        for words in (["--log-opt", "a=b"], [])
    ]
    assert "--log-opt" in told[0]
    assert "--log-driver" in told[0]
    assert told[1] == ""
    assert not create_spec.get_ignored_flag_warning(
        flags_of(create, ["--log-driver", "x", "--log-opt", "a=b", "busybox"], interspersed=False).flags
    )


def check(row: dict[str, Any], made: Any) -> None:
    if "refused" in row:
        with pytest.raises(CliError) as refused:
            made()
        assert refused.value.code == row["code"]
    else:
        assert in_any_order(clean(made())) == in_any_order(row["spec"])


def test_a_count_that_only_looks_like_one_is_refused_in_words() -> None:
    with GOLDEN.raises(CliError, "generic resource with a name"):
        create_spec.parse_generic_resources(["gpu=²"])


IN_USE: dict[str, Any] = {
    "Labels": {"l": "1"},
    "TaskTemplate": {
        "ContainerSpec": {
            "Env": ["A=1"],
            "Mounts": [{"Target": "/v"}],
            "Secrets": [{"SecretID": SECRETS["s1"], "SecretName": "s1", "File": {"Name": "s1"}}],
        }
    },
}


@pytest.mark.parametrize(
    ("line", "idle"),
    [
        ("--label-rm l --env-rm A --mount-rm /v --secret-rm s1", []),
        ("--label-rm L --env-rm A --env-rm B", [("label-rm", "L"), ("env-rm", "B")]),
        ("--mount-rm /w --env-add B=1", [("mount-rm", "/w")]),
        ("--web-rm app.example.org", []),
    ],
)
def test_an_update_says_what_it_could_not_remove(line: str, idle: list[tuple[str, str]]) -> None:
    flags = parse_args(line.split(), update.flags).flags
    assert [*update_spec.find_noop_removals(IN_USE, flags, resolved_ids=KNOWN)] == idle


@pytest.mark.parametrize("word", ["s1", SECRETS["s1"], "absent"])
def test_a_secret_is_removed_by_name_or_id_or_refused(word: str) -> None:
    class Daemon(Client):
        def get(self, path: str, *_: object, **__: object) -> Any:
            raise CliError(f"{path} not found")

    flags, container = (
        parse_args(["--secret-rm", word], update.flags).flags,
        IN_USE["TaskTemplate"]["ContainerSpec"],
    )
    if word == "absent":
        with pytest.raises(CliError, match="/secrets/absent not found"):
            resolve_names.resolve_removal_names(Daemon(parse_endpoint("/x")), flags, container)
    else:
        found = resolve_names.resolve_removal_names(Daemon(parse_endpoint("/x")), flags, container)
        assert (
            update_spec.apply_update_flags(IN_USE, found, resolved_ids=KNOWN)["TaskTemplate"][
                "ContainerSpec"
            ]["Secrets"]
            == []
        )
