"""The task that is given all secrets, and what it writes, taken apart again."""

import re

from hypothesis import given
from hypothesis import strategies as st

from node_agent.host_tools.adoption.secrets_data import (
    ExtractionNode,
    TaskInputs,
    build_dump_template,
    build_service_spec,
    parse_secret_dump,
)

WANTED = TaskInputs(secrets={"id1": "db", "id2": "url"})
FAILED = (
    "starting container failed: unable to get secret from secret store: failed to expand templated secret "
    "id2: template: expansion:1:7: "
)


def rendered(text: str, secrets: dict[str, bytes]) -> bytes:
    """As Docker does it, for the template that `template` writes."""
    pattern = r'{{\$data := secret "(\w+)"}}{{len \$data}}\n{{\$data}}'
    assert not re.sub(pattern, "", text)
    return b"".join(b"%d\n%s" % (len(secrets[one]), secrets[one]) for one in re.findall(pattern, text))


@given(st.dictionaries(st.text("abc012", min_size=3, max_size=3), st.binary(), max_size=5))
def test_every_secret_comes_back_byte_for_byte(secrets: dict[str, bytes]) -> None:
    assert parse_secret_dump(rendered(build_dump_template(secrets), secrets), secrets) == secrets


def test_what_a_template_asks_for_in_vain_the_next_task_has() -> None:
    lacks = {
        'executing "expansion" at <secret "pw">: error calling secret: secret target pw not found': {
            "secret_targets": ("pw",)
        },
        'executing "expansion" at <config "a b">: error calling config: config target a b not found': {
            "config_targets": ("a b",)
        },
        'executing "expansion" at <.Service.Labels.zone>: map has no entry for key "zone"': {
            "labels": ("zone",)
        },
    }
    for error, fields in lacks.items():
        assert WANTED.adjust_for_error(FAILED + error) == TaskInputs(secrets=WANTED.secrets, **fields)


def test_a_template_that_nothing_helps_is_left_out() -> None:
    assert WANTED.adjust_for_error(FAILED + "unclosed action") == TaskInputs(secrets={"id1": "db"})
    still = TaskInputs(secrets=WANTED.secrets, secret_targets=("pw",))
    assert still.adjust_for_error(FAILED + "secret target pw not found") == TaskInputs(
        secrets={"id1": "db"}, secret_targets=("pw",)
    )


def test_another_failure_is_no_templates_fault() -> None:
    assert WANTED.adjust_for_error("no space left on device") is None


def test_the_task_has_what_templates_ask_for() -> None:
    place = ExtractionNode(node_id="n1", container={"Image": "sha256:1"}, read_output=lambda _: b"")
    wanted = TaskInputs(
        secrets={"id1": "db"}, secret_targets=("pw",), config_targets=("y",), labels=("zone",)
    )
    spec = build_service_spec(wanted, "c1", place)
    container = spec["TaskTemplate"]["ContainerSpec"]
    assert [(one["SecretID"], one["File"]["Name"]) for one in container["Secrets"]] == [
        ("id1", "id1"),
        ("id1", "pw"),
    ]
    assert [one["File"]["Name"] for one in container["Configs"]] == ["/shoal-secrets", "y"]
    assert spec["Labels"] == {"zone": ""}
    assert spec["TaskTemplate"]["Placement"] == {"Constraints": ["node.id==n1"]}
