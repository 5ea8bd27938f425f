"""A stack file that is written from what runs changes nothing when it is deployed."""

import re
from pathlib import Path
from typing import Any

import msgspec
import pytest

from manager.controlapi.specs.normalize import normalize_service_spec
from node_agent.docker_api.resources.requests import convert_json
from shoal.client.services.extensions import parse_stack_extensions
from shoal_common.api.objects import DeployedService, Network
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import ContainerSpec, NetworkSpec, ServiceSpec, TaskSpec
from stack_specs.conversion.convert import StackRequests, build_stack_requests
from stack_specs.loading.loader import load
from stack_specs.writing.export import export_stack_file
from testkit.assertions import GoldenTable
from tests.unit.stack_specs.stack_files import FOLDER, planned, reader
from tests.unit.stack_specs.test_corpus import CORPUS
from tests.unit.test_service_options_consistency import SAME, STACK, plain

GOLDEN = GoldenTable("stack_file_messages")


def running(requests: StackRequests) -> dict[str, DeployedService]:
    """The services as the managers hold them; networks go by their names."""
    return {
        one.name: DeployedService(
            spec=normalize_service_spec(convert_json(one.body, ServiceSpec)),
            extensions=plain(
                msgspec.convert(parse_stack_extensions(one.extensions, one.stack_name), Extensions)
            ),
        )
        for one in requests.services
    }


def networks_of(requests: StackRequests) -> list[Network]:
    return [
        Network(id=one.name, spec=convert_json(one.body, NetworkSpec))
        for one in sorted(requests.networks, key=lambda one: one.name)
    ]


def again(requests: StackRequests) -> tuple[str, StackRequests]:
    """The file that is written of them, and what it asks for."""
    services = running(requests)
    text = export_stack_file("shop", services.values(), networks_of(requests))
    hidden: dict[str, str] = {}
    for service in sorted(services):
        container = services[service].spec.task_template.container_spec
        for written_as, _, value in (
            one.partition("=") for one in (container.env if container else ()) if "=" in one
        ):
            name = re.sub(r"\W", "_", written_as)
            asked = (
                name
                if hidden.setdefault(name, value) == value
                else f"{service.removeprefix('shop_').replace('-', '_')}_{name}".upper()
            )
            hidden[asked] = value
    return text, build_stack_requests(
        load(["-"], env=hidden, read=reader({"-": text}), working_dir=FOLDER), name="shop", read=reader({})
    )


def check(requests: StackRequests) -> None:
    text, found = again(requests)
    before, after = running(requests), running(found)
    assert before.keys() == after.keys()
    for name, service in before.items():
        assert shown(after[name]) == shown(service), text
    assert networks_of(found) == networks_of(requests), text


def shown(service: DeployedService) -> dict[str, Any]:
    """Without what the managers take for nothing, and in one order."""
    found: dict[str, Any] = msgspec.to_builtins(service)
    container = found["Spec"]["TaskTemplate"]["ContainerSpec"]
    container["Env"] = sorted(container.get("Env", ()))
    return found


@pytest.mark.parametrize("folder", sorted(CORPUS.iterdir()), ids=lambda folder: folder.name)
def test_a_written_file_asks_for_what_runs(folder: Path) -> None:
    files: dict[str, bytes | str] = {file.name: file.read_bytes() for file in folder.iterdir()}
    env = (
        dict(line.split("=", 1) for line in files["env"].decode().splitlines())
        if isinstance(files.get("env"), bytes)
        else {}
    )
    paths = [f"{FOLDER}/{name}" for name in ("stack.yml", "override.yml") if name in files]
    check(
        build_stack_requests(
            load(paths, env=env, read=reader(files), working_dir=FOLDER), name="shop", read=reader(files)
        )
    )


@pytest.mark.parametrize("key", [keys[0] for _, _, keys in SAME if keys])
def test_shoal_s_options_are_written_too(key: str) -> None:
    check(planned(STACK + key))


def test_passwords_are_named_and_not_told() -> None:
    services = (
        "services:\n  a: {image: x, environment: {DB_PASSWORD: one, URL: 'pg://u:two@db', LEVEL: info}}\n"
    )
    text, _ = again(planned(services + "  b: {image: x, environment: {DB_PASSWORD: three}}\n"))
    assert "LEVEL: info" in text
    assert "${DB_PASSWORD?" in text
    assert "${B_DB_PASSWORD?" in text
    assert not any(secret in text for secret in ("one", "two", "three"))


def test_what_no_stack_file_can_say_is_named() -> None:
    spec = ServiceSpec(
        name="shop_a", task_template=TaskSpec(container_spec=ContainerSpec(image="x", groups=("wheel",)))
    )
    lines = export_stack_file("shop", [DeployedService(spec=spec)], []).splitlines()
    GOLDEN.check("settings without a stack file key", [line for line in lines if "groups" in line])
