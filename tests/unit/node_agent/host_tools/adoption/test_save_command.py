"""Users who can open a saved swarm see what is in it, without secrets; all others get an error of one line."""

from collections.abc import Sequence
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from node_agent.config import Config
from node_agent.host_tools.adoption.command import adopt
from node_agent.host_tools.adoption.export_file import encrypt_with_passphrase
from node_agent.host_tools.adoption.old_swarm import OldSwarm
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("adoption_errors")

SWARM = OldSwarm(
    taken_at=1_800_000_000 * 10**9,
    info={"ServerVersion": "28.5.2"},
    swarm={"ID": "c1", "JoinTokens": {"Manager": "SWMTKN-hidden"}},
    nodes=[{"Description": {"Hostname": "m1"}}],
    services=[
        {"ID": "s1", "Spec": {"Name": "web", "TaskTemplate": {"ContainerSpec": {"Env": ["KEY=hidden"]}}}}
    ],
    tasks=[{"ServiceID": "s1", "Status": {"State": state}} for state in ("running", "running", "shutdown")],
    networks=[{"Name": "ingress"}, {"Name": "host"}],
    secrets=[{"ID": "1", "Spec": {"Name": "db"}}, {"ID": "2", "Spec": {"Name": "torn"}}],
    secrets_data={"1": b"hidden"},
    registry_auths={"s1": "hidden"},
    unlock_key="SWMKEY-hidden",
    warnings=["the data of secret torn is missing"],
)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    made = tmp_path_factory.mktemp("saved")
    (made / "saved").write_bytes(encrypt_with_passphrase(SWARM, "open", cost=2))
    for name, content in {"right": "open\n", "wrong": "shut\n", "empty": "\n"}.items():
        (made / name).write_text(content)
    return made


def run(*arguments: str) -> Result:
    return CliRunner().invoke(adopt, arguments, obj=Config())


def inspect(folder: Path, passphrase: str, *flags: str) -> Result:
    return run("inspect", str(folder / "saved"), "--passphrase-file", str(folder / passphrase), *flags)


@pytest.mark.parametrize(
    ("flags", "shown"),
    [
        (
            (),
            [
                "Services: 1: web (2 running)",
                "Secrets: 2: db (6 bytes), torn (no data)",
                "Networks: 1: ingress",
                "Unlock key",
                "Missing: the data",
            ],
        ),
        (("--format", "json"), ['"Services":{"web":2}', '"Secrets":{"db":6,"torn":null}', '"IsLocked":true']),
    ],
)
def test_it_is_shown_without_its_secrets(folder: Path, flags: Sequence[str], shown: Sequence[str]) -> None:
    done = inspect(folder, "right", *flags)
    assert (done.exit_code, [words for words in shown if words not in done.output]) == (0, [])
    assert "hidden" not in done.output


@pytest.mark.parametrize(
    "passphrase",
    [
        "wrong",
        "empty",
        "nowhere",
    ],
)
def test_without_its_passphrase_there_is_one_line(folder: Path, passphrase: str) -> None:
    done = inspect(folder, passphrase)
    assert (done.exit_code, done.output.count("\n")) == (1, 1)
    GOLDEN.check(f"passphrase: {passphrase}", done.output.replace(str(folder), "DIR"))


def test_where_nobody_can_be_asked_a_file_is(folder: Path) -> None:
    assert "--passphrase-file FILE" in run("inspect", str(folder / "saved")).output


@pytest.mark.timeout(20)
def test_a_file_without_an_end_is_refused_at_its_beginning() -> None:
    GOLDEN.check("not an archive", run("inspect", "/dev/zero").output)
