"""The promise: names and values mean the same in every locale, and a value that no request could hold is
refused by its name.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from shoal.client.errors import CliError
from shoal.client.util.environment import Environment

LOCALES = ({"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}, {"PYTHONIOENCODING": "latin-1"})


def config(folder: Path, name: str, env: dict[bytes, bytes]) -> subprocess.CompletedProcess[bytes]:
    command = [sys.executable, "-m", "shoal.cli.main", "stack", "config", "-c", str(folder / name)]
    return subprocess.run(
        command,
        capture_output=True,
        env={"PYTHONPATH": str(Path(__file__).parents[5]).encode(), **env},
        check=False,
    )


@pytest.mark.parametrize("locale", LOCALES)
def test_files_and_variables_are_utf8_in_every_locale(locale: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "größe.yml").write_text(
        "services: {web: {image: x, env_file: ä.env, labels: {name: '$NAME', star: ✅}}}", encoding="utf-8"
    )
    (tmp_path / "ä.env").write_text("CITY=Köln", encoding="utf-8")
    env = {name.encode(): value.encode() for name, value in locale.items()}
    done = config(tmp_path, "größe.yml", {**env, b"NAME": "Zoë".encode()})
    assert done.stderr == b""
    assert all(part in done.stdout.decode() for part in ("CITY: Köln", "name: Zoë", "star: ✅"))


def test_a_variable_without_a_value_is_named_beside_the_file(tmp_path: Path) -> None:
    (tmp_path / "stack.yml").write_text("services: {web: {image: x, labels: {name: 'a$NAME'}}}")
    done = config(tmp_path, "stack.yml", {})
    assert b"name: a\n" in done.stdout
    assert done.stderr.startswith(b"variable NAME is not set")


def test_a_value_that_is_not_utf8_is_refused_by_name(tmp_path: Path) -> None:
    (tmp_path / "stack.yml").write_text("services: {web: {image: x, labels: {name: '$NAME'}}}")
    done = config(tmp_path, "stack.yml", {b"NAME": b"Zo\xeb"})
    assert (done.returncode, done.stdout) == (1, b"")
    assert done.stderr.startswith(b"environment variable NAME is not valid UTF-8")


def test_only_a_value_that_is_used_matters() -> None:
    env = Environment({"A": "1", "B": "\udceb"})
    assert (env["A"], env.get("C"), "B" in env, len(env), list(env)) == ("1", None, True, 2, ["A", "B"])
    with pytest.raises(CliError, match=r"\bB\b.*UTF-8"):
        env.get("B")
