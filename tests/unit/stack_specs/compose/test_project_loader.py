"""The promise: a Compose file means the same here as for Docker's Compose.

Each file in `examples` has the files of a project, and the model that docker-compose 5.5.1 made of them.
"""

import json
import random
import re
from pathlib import Path

import pytest

from stack_specs.compose.files import ProjectOptions
from stack_specs.compose.project_loader import read_project, read_project_name
from stack_specs.errors import FieldError, StackError
from stack_specs.x_shoal import OPTION_KEYS
from testkit.assertions import GoldenTable
from tests.unit.stack_specs.compose.compose_projects import FOLDER, MemoryFiles, project

GOLDEN = GoldenTable("compose_messages")
EXAMPLES = sorted((Path(__file__).parent / "examples").glob("*.txt"))
LARGE = 100_001


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda path: path.stem)
def test_the_model_is_that_of_compose(example: Path) -> None:
    parts = re.split(r"^=== (.+)\n", example.read_text(), flags=re.MULTILINE)[1:]
    files = dict(zip(parts[::2], parts[1::2], strict=True))
    expected = json.loads(files.pop("model.json"))
    choice = ProjectOptions(profiles=files.pop("profiles", "").split())
    env = {"HOME": "/home/ann"}
    shop = read_project(choice, files=MemoryFiles(files), env=env, cwd=FOLDER)
    assert shop.to_dict() == expected


@pytest.mark.parametrize(
    "compose",
    [
        "services:\n  web: {imag: x}",
        "services:\n  web:\n    image: x\n    ports: 80",
        "services:\n  web:\n    image: x\n    ports:\n      - 80:x",
        "services:\n  web: {image: x, depends_on: [db]}",
        "services:\n  web: {image: x, extends: web}",
        "include: [compose.yaml]",
        "services:\n  web: {image: '${TAG:?set a tag}'}",
        "services:\n\tweb: {image: x}",
        "services:\n  web: {image: x, mem_limit: 5q}",
        "# nothing yet",
    ],
)
def test_a_refusal_names_the_place_and_the_remedy(compose: str) -> None:
    with pytest.raises(StackError) as refused:
        project(compose)
    GOLDEN.check(f"file: {compose!r}", str(refused.value))
    assert "\n" not in str(refused.value)


def test_a_value_is_not_taken_for_the_name_of_a_variable() -> None:
    web = project("services: {web: {image: x, environment: {A: HOME}}}").model.services["web"]
    assert web.environment == {"A": "HOME"}


def test_a_variable_without_a_value_is_named_in_environment_files_too() -> None:
    """A password with a dollar sign would lose its end without a word."""
    text = "services: {a: &a {image: x, env_file: a.env}, b: *a}"
    env = "PASSWORD=se$cret\nLITERAL='se$cret'\nBOTH=$PASSWORD$$"
    files = MemoryFiles({"compose.yaml": text, ".env": env, "a.env": "KEY=${PASSWORD}${GONE}${MAYBE-}"})
    first, second = read_project(ProjectOptions(), files=files, env={}, cwd=FOLDER).warnings
    GOLDEN.check("unset variable in .env", first)
    GOLDEN.check("unset variable in env_file", second)


def test_yaml_keeps_the_users_own_keys() -> None:
    shop = project("services: {web: {image: x, x-team: shop, deploy: {replicas: 2}}}")
    web = {"image": "x", "x-team": "shop", "deploy": {"replicas": 2}, "networks": {"default": None}}
    assert shop.to_dict(in_yaml=True)["services"] == {"web": web}


def test_later_steps_can_name_the_place_of_a_key() -> None:
    shop = project("services:\n  web:\n    image: x\n    ports:\n      - 80")
    error = shop.locate_error(FieldError(("services", "web", "ports", 0), "is taken", "choose another"))
    assert str(error) == "compose.yaml:5: services.web.ports.0: is taken; choose another"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_can_be_saved_in_any_way(encoding: str) -> None:
    text = "services:\r\n  web:\r\n    image: x\r\n"
    assert project(text.encode(encoding)).model.services["web"].image == "x"


@pytest.mark.parametrize(
    "compose",
    [
        "x-a: [" + "1," * LARGE + "]",
        "\n".join(["x-0: &a0 [1, 1]", *(f"x-{n}: &a{n} [*a{n - 1}, *a{n - 1}]" for n in range(1, 40))]),
        "x-a: " + "[" * 1000,
        "services: {web: {image: '" + "${A:-" * 1000 + "}" * 1000 + "'}}",
    ],
    ids=["values", "aliases", "levels", "defaults"],
)
def test_a_file_that_would_cost_too_much_is_refused(compose: str) -> None:
    with pytest.raises(StackError):
        project(compose)


def test_a_damaged_file_is_read_or_refused_in_one_line() -> None:
    source = (Path(__file__).parent / "examples" / "everyday.txt").read_text()
    compose = source.partition("=== .env")[0].partition("\n")[2]
    rng = random.Random(5)
    refusals = []
    for _ in range(300):
        start = rng.randrange(len(compose))
        damage = rng.choice(
            ["", ":", "- ", "$", "${", "{", "]", "'", "\t", "null", "5", "\u00a0", "*", "!reset "]
        )
        try:
            project(compose[:start] + damage + compose[start + rng.randrange(4) :])
        except StackError as refused:
            refusals.append(str(refused))
    assert refusals
    assert not [refusal for refusal in refusals if "\n" in refusal]


@pytest.mark.parametrize(("first_line", "name"), [("name: store", "store"), ("", "shop")])
def test_the_name_is_known_while_the_rest_cannot_be_read(first_line: str, name: str) -> None:
    """People look at the logs of what runs while they edit the file."""
    text = f"{first_line}\nservices: {{web: {{imagee: $MISSING, env_file: missing.env}}}}"
    files = MemoryFiles({"compose.yaml": text})
    assert read_project_name(ProjectOptions(), files=files, env={}, cwd=FOLDER) == name


def test_naming_a_service_enables_its_profiles_for_services_that_depend_on_it() -> None:
    text = "services: {main: {image: a, profiles: [app]}, proxy: {image: b, depends_on: [main]}}"
    assert [*project(text, choice=ProjectOptions(services=("main",))).model.services] == ["main"]


def test_a_name_is_inferred_only_from_the_directory() -> None:
    text = "services: {web: {image: a}}"
    assert project(text).is_name_inferred
    assert not project(f"name: shop\n{text}").is_name_inferred
    assert not project(text, choice=ProjectOptions(name="shop")).is_name_inferred
    assert not project(text, _env="COMPOSE_PROJECT_NAME=shop").is_name_inferred


@pytest.mark.parametrize(
    "key", sorted(OPTION_KEYS - {"depends_on", "devices", "gpus", "post_start", "pre_start", "pre_stop"})
)
def test_option_directly_under_a_service_points_to_x_shoal(key: str) -> None:
    with pytest.raises((FieldError, StackError), match=f"x-shoal: {{{key}: "):
        project(f"services:\n  web: {{image: x, {key}: true}}")


@pytest.mark.parametrize(
    ("cwd", "prefix"),
    [("/a/deploy", "./"), ("/a", "deploy/"), ("/b/web", "../deploy/"), ("/", "/b/deploy/")],
)
def test_source_text_is_the_same_from_every_directory_and_checkout(cwd: str, prefix: str) -> None:
    """The cluster stores this text, so any difference would be a new revision."""
    texts = {
        "deploy/compose.yaml": "include: [../db.yaml]",
        "deploy/compose.override.yaml": "services: {web: {image: a}}",
        "db.yaml": "services: {db: {image: b}}",
    }
    checkouts = {f"{root}/{name}": text for root in ("/a", "/b") for name, text in texts.items()}

    def read_text(directory: str, *paths: str) -> str:
        files = MemoryFiles(checkouts, cwd=directory)
        return read_project(ProjectOptions(files=paths), files=files, env={}, cwd=directory).source_text()

    expected = read_text("/a/deploy")
    assert read_text(cwd, f"{prefix}compose.yaml", f"{prefix}compose.override.yaml") == expected
    assert re.findall("# (.+)", expected) == ["compose.yaml", "compose.override.yaml", "../db.yaml"]


@pytest.mark.parametrize("first", ["[ONE=1, 'KEEP:X=k']", "{ONE: 1, 'KEEP:X': k}"])
@pytest.mark.parametrize("key", ["environment", "labels", "sysctls", "annotations"])
def test_reset_removes_an_entry_in_any_form_and_from_any_file(key: str, first: str) -> None:
    texts = (first, "{TWO: 2}", "{ONE: !reset null, TWO: !reset null, KEEP: !reset null}")
    documents = [f"services: {{web: {{image: a, {key}: {text}}}}}" for text in texts]
    assert getattr(project("\n---\n".join(documents)).model.services["web"], key) == {"KEEP:X": "k"}


def test_reset_removes_an_entry_from_an_inherited_list() -> None:
    services = project("""
        services:
          db: {image: a}
          base: {image: a, depends_on: [db], extra_hosts: ["old:::1", "kept=10.0.0.1"]}
          web: {extends: base, depends_on: {db: !reset null}, extra_hosts: {old: !reset null}}
          same: {image: a, extra_hosts: ["kept=10.0.0.1"]}
    """).model.services
    assert not services["web"].depends_on
    assert services["web"].extra_hosts == services["same"].extra_hosts


def test_misspelled_top_level_option_is_named_in_a_warning():
    text = "services: {web: {image: app}}\nx-shoal: {context: prod, exlude: [keys]}"
    (warning,) = project(text).warnings
    assert "ignoring exlude in" in warning
    assert project(text.replace("exlude", "exclude")).warnings == ()
