"""A viewer's copy of a stack file has the names of variables, but no values, however they are written."""

import pytest
import yaml

from stack_specs.writing.hidden_variables import hide_file_values


@pytest.mark.parametrize(
    "text",
    [
        "services: {db: {environment: {DSN: swordfish}}}",
        "services: {db: {environment: [DSN=swordfish=1]}}",
        "services: {db: {environment: {DSN: '${OTHER:-swordfish}'}}}",
        "services: {db: {environment: {DSN: $swordfish}}}",
        "services: {db: {environment: [DSN, '${OTHER:-swordfish}', {A: swordfish}]}}",
        "services:\n  db:\n    environment:\n      DSN: |\n        first\n        swordfish\n",
        "services:\n  db:\n    environment:\n      # DSN: swordfish\n      DSN: new\n",
        "x-env: &env {DSN: swordfish}\nservices: {db: {environment: {<<: *env}}}",
        "x-value: &value swordfish\nservices: {db: {environment: {DSN: *value}}}",
        "services: {db: {x-env: &env [DSN=swordfish], environment: *env}}",
        "services: {db: {build: {args: {DSN: swordfish}}}}",
        "services: {db: {post_start: [{command: seed, environment: [DSN=swordfish]}]}}",
        "services: {db: {x-shoal: {pre_start: [{command: seed, environment: {DSN: swordfish}}]}}}",
        "services: {x-ray: {environment: {DSN: swordfish}}}",
        "services: {db: {image: db}}\n---\nservices: {db: {environment: !override {DSN: swordfish}, ports: !reset []}}",
    ],
)
def test_value_is_hidden_and_its_name_is_kept(text):
    hidden = hide_file_values(text)
    assert ("DSN" in hidden, "swordfish" in hidden) == (True, False)


def test_other_settings_are_kept():
    file = {
        "services": {
            "environment": {"image": "app:${TAG:-1}", "command": ["serve"], "labels": {"tier": "web"}},
            "db": {"environment": {"INHERITED": None, "DSN": "${DSN}"}, "x-shoal": {"stateful": True}},
        },
        "secrets": {"key": {"environment": "KEY"}},
    }
    assert yaml.safe_load(hide_file_values(yaml.safe_dump(file))) == file


@pytest.mark.parametrize("text", ["services: {db: {environment: [DSN=swordfish", "DSN=swordfish"])
def test_invalid_file_is_withheld(text):
    assert yaml.safe_load(hide_file_values(text)) is None
