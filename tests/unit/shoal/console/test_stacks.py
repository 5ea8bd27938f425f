"""Stack files that came from the page: what is wrong is said with its line, and nothing is read from the
disk.
"""

import base64
from pathlib import Path
from typing import Any

import pytest

from shoal.cli.session import Session
from shoal.client.images import registry_auth
from shoal.console.stacks import StackOperations, UploadedFiles, build_registry_auth_env, describe_rejection
from shoal.deploy.plan import Rejection
from tests.unit.manager.assertions import assert_wording

GOOD = "services:\n  web:\n    image: nginx\n    configs: [a]\nconfigs:\n  a:\n    file: %s\n"


@pytest.fixture
def stacks(tmp_path: Path) -> StackOperations:
    """Of a user whose daemon is away: reading needs none."""
    return StackOperations(
        Session(host=f"unix://{tmp_path}/none", tls=None, env={"TAG": "1.27"}, config_dir=tmp_path)
    )


def asked(text: str, **files: bytes) -> dict[str, Any]:
    return {
        "stack": "shop",
        "text": text,
        "files": {name: base64.b64encode(content).decode() for name, content in files.items()},
    }


def test_a_fault_has_its_line_and_its_cure(stacks: StackOperations) -> None:
    refusal = stacks.validate(asked("services:\n  web:\n    image: nginx:${TAG}\n    ports: 80\n"))["refusal"]
    assert refusal["line"] == 4
    assert refusal["text"].startswith("services.web.ports: ")


def test_what_is_no_yaml_has_its_line(stacks: StackOperations) -> None:
    assert stacks.validate(asked("services:\n\tweb:\n"))["refusal"]["line"] == 2


def test_files_are_those_that_were_dropped_and_none_of_the_disk(stacks: StackOperations) -> None:
    refusal = stacks.validate(asked(GOOD % "/etc/hostname"))["refusal"]
    assert refusal["line"] == 7
    assert_wording("console", "file not uploaded", refusal)
    assert stacks.validate(asked(GOOD % "./conf/hostname", hostname=b"x")) == {
        "warnings": [],
        "variables": {},
        "services": 1,
    }


def test_what_the_swarm_has_stays_without_its_file(stacks: StackOperations) -> None:
    known = {**asked(GOOD % "./conf/hostname"), "present": {"config": ["shop_a"]}}
    assert_wording("console", "existing config kept", stacks.validate(known))
    assert_wording(
        "console", "config of another stack", stacks.validate({**known, "stack": "other"})["refusal"]
    )


def test_two_files_of_one_name_are_not_taken_for_each_other() -> None:
    files = UploadedFiles("", {"a.conf": "eA=="})
    assert files.read("/one/a.conf") == files.read("/one/a.conf") == b"x"
    with pytest.raises(OSError) as caught:
        files.read("/two/a.conf")
    assert_wording("console", "duplicate file name", str(caught.value))


def test_a_name_that_no_stack_can_have_is_refused(stacks: StackOperations) -> None:
    assert stacks.validate({**asked(GOOD), "stack": "my shop"})["refusal"] == {
        "line": None,
        "text": 'invalid stack name: "my shop"',
    }


def test_a_daemon_that_is_away_is_said(stacks: StackOperations) -> None:
    assert "Is shoald running?" in stacks.plan(asked("services: {web: {image: nginx}}"))["refusal"]["text"]


def test_variables_of_the_page_count_before_those_of_the_shell(stacks: StackOperations) -> None:
    text = "services:\n  web:\n    image: nginx:${TAG}\n    hostname: ${HOST?a name}\n    user: $WHO\n"
    refused = stacks.validate(asked(text))
    assert refused["refusal"]["line"] == 4
    assert refused["variables"].items() >= {"TAG": True, "HOST": False}.items()
    read = stacks.validate(
        {**asked(text), "variables": {"HOST": "web", "WHO": "", "SHOAL_HOST": "tcp://10.0.0.1:1"}}
    )
    assert read == {"warnings": [], "variables": {"TAG": True, "HOST": True, "WHO": True}, "services": 1}


@pytest.mark.parametrize(
    ("kind", "name", "line"),
    [("secret", "key", 4), ("secret", "shop-password", 6), ("network", "back", 8), ("config", "gone", None)],
)
def test_what_is_missing_has_its_line(kind: str, name: str, line: int | None) -> None:
    text = """services:
  web: {image: nginx, secrets: [key, password]}
secrets:
  key: {external: true}
  # the old one
  password: {external: true, name: shop-password}
networks:
  back: {external: true}
"""
    found = describe_rejection(
        Rejection(code="external_not_found", message="", details={"kind": kind, "name": name}), text
    )
    assert found["missing"] == {"kind": kind, "name": name}
    assert found.get("line") == line
    assert "missing" not in describe_rejection(
        Rejection(code="port_in_use", message="secret not found: key"), text
    )


@pytest.mark.parametrize(
    ("named", "served", "others"), [("", "nginx", "ghcr.io/a/b"), ("ghcr.io", "ghcr.io/a/b", "nginx")]
)
def test_a_typed_login_is_for_its_registry_only(named: str, served: str, others: str) -> None:
    order = {"login": {"registry": named, "user": "ann", "password": "secret"}}
    session = Session(host=None, tls=None, env=build_registry_auth_env(order), config_dir="/nonexistent")
    assert b"secret" in base64.urlsafe_b64decode(registry_auth.load_auth_header(session, served))
    assert base64.urlsafe_b64decode(registry_auth.load_auth_header(session, others)) == b"{}"
