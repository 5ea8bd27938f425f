"""Oversized Compose, stack and env files are rejected before they are expanded."""

import json
import tracemalloc

import pytest

from shoal.cli.main import run
from shoal.client.errors import CliError
from shoal.deploy.project import console_deploy
from stack_specs import loader
from stack_specs.errors import StackError
from stack_specs.limits import MAX_FILE_BYTES

HUGE = 256 << 20
"""The size of a sparse file."""
MEGABYTE = "x" * (1 << 20)
WEB = "services: {web: {image: x}}\n"
WITH_ENV_FILE = "services: {web: {image: x, env_file: [a.env]}}\n"
DOUBLING = "V0=xx\n" + "".join(f"V{n + 1}=${{V{n}}}${{V{n}}}\n" for n in range(27))


def repeat_service(body, **others):
    return json.dumps({"services": {**{f"s{n}": {"image": "x", **body} for n in range(100)}, **others}})


BOTH_FORMATS = {
    "file": {"compose.yaml": HUGE},
    "env_file": {"compose.yaml": WITH_ENV_FILE, "a.env": HUGE},
    "env_file_lines": {"compose.yaml": WITH_ENV_FILE, "a.env": "A=1\n" * 200_000},
    "shared_env_file": {
        "compose.yaml": repeat_service({"env_file": ["a.env"]}),
        "a.env": f"#{'x' * 60_000}\n" * 20,
    },
    "aliased_text": {"compose.yaml": f"{WEB}x-a: &a {MEGABYTE}\nx-b: [{'*a,' * 100}]"},
    "aliased_depth": {
        "compose.yaml": f"{WEB}x-0: &a0 []\n" + "".join(f"x-{n + 1}: &a{n + 1} [*a{n}]\n" for n in range(900))
    },
    "references": {"compose.yaml": f"{WEB}x-a: {'$A' * 1_500_000}"},
    "variable": {"compose.yaml": f"{WEB}x-a: {'${BIG}' * 100}"},
    "inherited_variable": {"compose.yaml": repeat_service({"environment": ["BIG"]})},
}
COMPOSE_ONLY = {
    "documents": {"compose.yaml": WEB + "---\n{}\n" * 1000},
    "dotenv": {"compose.yaml": WEB, ".env": HUGE},
    "doubling_dotenv": {"compose.yaml": WEB, ".env": DOUBLING},
    "doubling_env_file": {"compose.yaml": WITH_ENV_FILE, "a.env": DOUBLING},
    "name": {"compose.yaml": f"{WEB}name: {'${BIG}' * 100}"},
    "included_file": {"compose.yaml": "include: [a.yaml]", "a.yaml": HUGE},
    "doubling_includes": {
        "compose.yaml": "include: [0.yaml]",
        **{f"{n}.yaml": f"include: [{n + 1}.yaml, {n + 1}.yaml]" for n in range(11)},
        "11.yaml": WEB,
    },
    "extended_file": {
        "compose.yaml": repeat_service({"extends": {"file": "a.yaml", "service": "a"}}),
        "a.yaml": HUGE,
    },
    "extended_service": {
        "compose.yaml": repeat_service({"extends": "a"}, a={"image": "x", "command": [MEGABYTE]})
    },
}
COMPOSE, STACK = ("project", "config"), ("stack", "config", "-c", "compose.yaml")
CASES = {
    **{f"stack-{name}": (STACK, files) for name, files in BOTH_FORMATS.items()},
    **{f"compose-{name}": (COMPOSE, files) for name, files in {**BOTH_FORMATS, **COMPOSE_ONLY}.items()},
}


def write_files(directory, files):
    for name, content in files.items():
        with (directory / name).open("w") as file:
            file.truncate(content) if isinstance(content, int) else file.write(content)


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_oversized_input_is_rejected(case, tmp_path, monkeypatch):
    command, files = CASES[case]
    write_files(tmp_path, files)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BIG", MEGABYTE)
    tracemalloc.start()
    try:
        with pytest.raises(CliError, match=r"exceeds|more than"):
            run(["--config", str(tmp_path), "-H", str(tmp_path / "no.sock"), *command])
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < HUGE // 2


def test_content_that_is_already_in_memory_has_the_same_limit():
    """The console and Git have their own readers."""
    text = WEB.encode().ljust(MAX_FILE_BYTES)
    assert loader.load(["a"], env={}, read=lambda _: text, working_dir="/").services
    with pytest.raises(StackError, match="4 MiB"):
        loader.load(["a"], env={}, read=lambda _: text + b" ", working_dir="/")
    with pytest.raises(StackError, match="4 MiB"):
        console_deploy.parse_edited_project(WITH_ENV_FILE, "p", {}, lambda _: text + b" ")
