"""The credentials of a service are those that its newest task has."""

from node_agent.host_tools.adoption.registry_auths import merge_newest_auths, parse_task_auth
from shoal_common.formats.protobuf import pack_message


def field(number: int, value: bytes | int) -> bytes:
    return pack_message([(number, value)])


def task(service: str, version: int, auth: str) -> bytes:
    pull = field(10, field(64, auth.encode())) if auth else b""
    container = field(1, b"nginx:latest") + pull
    return (
        field(1, b"t1")
        + field(3, field(1, container))
        + field(4, service.encode())
        + field(14, field(1, version) if version else b"")
    )


def test_the_newest_spec_wins_wherever_its_task_is() -> None:
    here = merge_newest_auths(
        [
            parse_task_auth(task("s1", 0, "old")),
            parse_task_auth(task("s1", 12, "new")),
            parse_task_auth(task("s2", 0, "")),
        ]
    )
    there = merge_newest_auths(
        [parse_task_auth(task("s1", 7, "older")), parse_task_auth(task("s3", 300, "x"))]
    )
    assert merge_newest_auths([there, here]) == {"s1": (12, "new"), "s2": (0, ""), "s3": (300, "x")}


def test_a_container_on_an_attachable_network_is_no_service() -> None:
    assert parse_task_auth(field(1, b"t1") + field(3, field(8, b""))) == {}
