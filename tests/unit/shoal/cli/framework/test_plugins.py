"""The promise: plugins of Docker's client run as commands of ours, and talk to the daemon that was asked
for.
"""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from shoal.cli.main import run
from shoal.client.connection.endpoint import TlsConfig, parse_endpoint
from shoal.client.errors import CliError
from shoal.client.plugins import build_plugin_argv, build_plugin_env
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")
ROOT = Path(__file__).resolve().parents[5]
PLUGIN = f"""#!{Path(sys.executable).resolve()}
import json, os, sys
print(json.dumps([sys.argv[1:], os.environ.get("DOCKER_CLI_PLUGIN_ORIGINAL_CLI_COMMAND", ""), os.environ.get("DOCKER_HOST")]))
sys.exit(7)
"""


def typed(config_dir: Path, *words: str) -> tuple[int, str]:
    """A process of its own, since it becomes the plugin."""
    line = [
        sys.executable,
        "-c",
        "from shoal.cli.main import main; main()",
        "--config",
        str(config_dir),
        "-H",
        "/x.sock",
        *words,
    ]
    done = subprocess.run(
        line, cwd=ROOT, capture_output=True, timeout=60, check=False, env={"DOCKER_HOST": "tcp://elsewhere:1"}
    )
    return done.returncode, done.stdout.decode() + done.stderr.decode()


@pytest.mark.parametrize(
    ("words", "handed"),
    [
        (("compose", "-f", "a b.yml", "up"), ("compose", "-f", "a b.yml", "up")),
        (("help", "compose"), ("compose", "--help")),
        (("build", "--secret", "id=x", "-q", "."), ("buildx", "build", "--secret", "id=x", "--quiet", ".")),
    ],
)
def test_a_plugin_gets_what_was_typed_and_our_daemon(
    words: tuple[str, ...], handed: tuple[str, ...], tmp_path: Path
) -> None:
    program = tmp_path / "elsewhere" / f"docker-{handed[0]}"
    program.parent.mkdir()
    program.write_text(PLUGIN)
    program.chmod(0o755)
    (tmp_path / "config.json").write_text(json.dumps({"cliPluginsExtraDirs": [str(program.parent)]}))
    code, said = typed(tmp_path, *words)
    arguments, caller, host = json.loads(said)
    assert code == 7
    assert arguments == ["--config", str(tmp_path), "--host", "unix:///x.sock", *handed]
    assert caller
    assert host is None


def test_the_plugin_shows_the_same_certificates() -> None:
    daemon = parse_endpoint("tcp://host:1", tls=TlsConfig("ca", "cert", "key", verify=True))
    assert build_plugin_argv("p", "c", daemon, ["compose"])[5:] == [
        "--tlsverify",
        "--tlscacert",
        "ca",
        "--tlscert",
        "cert",
        "--tlskey",
        "key",
        "compose",
    ]
    anonymous = daemon._replace(tls=TlsConfig("ca", "", "", verify=False))
    assert build_plugin_argv("p", "c", anonymous, ["compose"])[5:] == [
        "--tls",
        "--tlscacert",
        "ca",
        "compose",
    ]


def test_the_daemon_on_the_command_line_is_the_only_one() -> None:
    assert build_plugin_env({"DOCKER_CONTEXT": "a", "HOME": "/"}, "shoal") == {
        "HOME": "/",
        "DOCKER_CLI_PLUGIN_ORIGINAL_CLI_COMMAND": "shoal",
    }


@pytest.mark.parametrize(
    "words",
    [
        ("compose", "up"),
        ("build", "--push", "."),
        ("checkpoint", "ls"),
    ],
)
def test_a_missing_plugin_is_said_with_its_package(
    words: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shoal.client.plugins.SYSTEM_PLUGIN_DIRS", ())
    with pytest.raises(CliError) as refused:
        run(["--config", str(tmp_path), *words])
    GOLDEN.check(f"missing plugin: {' '.join(words)}", refused.value.message)
    assert ("shoal up" in refused.value.message) == (words[0] == "compose")


@pytest.mark.parametrize(
    ("words", "instead"),
    [
        (("compose", "up", "-d"), "shoal up -d"),
        (("compose", "-f", "a b.yml", "ps"), "shoal project -f 'a b.yml' ps"),
        (("compose",), "shoal up"),
    ],
)
def test_without_the_plugin_people_read_what_to_type(
    words: tuple[str, ...], instead: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shoal.client.plugins.SYSTEM_PLUGIN_DIRS", ())
    with pytest.raises(CliError, match=f"`{re.escape(instead)}`$"):
        run(["--config", str(tmp_path), *words])
