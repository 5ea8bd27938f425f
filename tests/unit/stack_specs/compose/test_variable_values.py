"""Variables reach containers as they were written, or a warning says that they don't."""

import base64

import pytest

from stack_specs.compose.swarm.project import ConversionContext, convert_project
from tests.unit.stack_specs.compose.compose_projects import project


@pytest.mark.parametrize("value", ["2024-06-20", "3.10", "022", "1e3", "0x1F", "1_000", "True"])
@pytest.mark.parametrize("key", ["environment: *shared", "labels: {<<: *shared}", "build: {args: *shared}"])
def test_changed_value_gets_one_warning(key, value):
    text = f"x-shared: &shared\n  V: {value}\nservices: {{a: &a {{image: a, {key}}}, b: *a}}"
    (warning,) = project(text).warnings
    assert "compose.yaml, line 2" in warning
    assert f'"{value}"' in warning


def test_unchanged_values_get_no_warning():
    assert not project(
        "services: {a: {image: a, environment: {A: 80, B: true, C: '3.10', D: 1.5, E: }}}"
    ).warnings


@pytest.mark.parametrize("text", ["# note\rA=1\rB='x y'\r", "A=1\rB=x y\n", "\n# note\rA=1\rUNSET\rB=x y"])
def test_carriage_return_ends_a_line_of_an_env_file(text):
    loaded = project("services: {a: {image: a, env_file: a.env}}", a_env=text)
    assert loaded.model.services["a"].environment == {"A": "1", "B": "x y"}


@pytest.mark.parametrize("kind", ["secrets", "configs"])
@pytest.mark.parametrize(("env", "data"), [({}, b"inner"), ({"PW": "outer"}, b"outer")])
def test_included_data_comes_from_the_included_variables(kind, env, data):
    included = f"services: {{db: {{image: a, {kind}: [pw]}}}}\n{kind}: {{pw: {{environment: PW}}}}"
    loaded = project("include: [db/compose.yaml]", env=env, db__compose_yaml=included, db___env="PW=inner")
    (request,) = getattr(convert_project(loaded, ConversionContext(read_file=str.encode)).requests, kind)
    assert base64.b64decode(request.body["Data"]) == data
