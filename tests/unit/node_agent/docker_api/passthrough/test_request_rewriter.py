"""A container that mounts the engine's socket is given ours."""

import pytest

from node_agent.docker_api.passthrough.request_rewriter import redirect_socket_mounts

OURS = "/run/shoal/shoal.sock"


@pytest.mark.parametrize(
    ("bind", "becomes"),
    [
        ("/var/run/docker.sock:/var/run/docker.sock", f"{OURS}:/var/run/docker.sock"),
        ("/run/docker.sock:/x:ro", f"{OURS}:/x:ro"),
        ("/var/run//./docker.sock:/x", f"{OURS}:/x"),
        ("/var/run/docker.sock.bak:/x", "/var/run/docker.sock.bak:/x"),
        ("docker.sock:/var/run/docker.sock", "docker.sock:/var/run/docker.sock"),
        ("/var/run:/var/run", "/var/run:/var/run"),
    ],
)
def test_a_bind_of_the_engines_socket_is_one_of_ours(bind: str, becomes: str) -> None:
    assert redirect_socket_mounts({"Binds": ["/a:/b", bind]}, socket_path=OURS) == {
        "Binds": ["/a:/b", becomes]
    }


def test_so_is_a_mount_of_it() -> None:
    asked = {
        "Mounts": [
            {"Type": "bind", "Source": "/var/run/docker.sock", "Target": "/d"},
            {"Type": "volume", "Source": "/run/docker.sock"},
        ],
        "Init": True,
    }
    changed = redirect_socket_mounts(asked, socket_path=OURS)
    assert changed == {
        "Mounts": [
            {"Type": "bind", "Source": OURS, "Target": "/d"},
            {"Type": "volume", "Source": "/run/docker.sock"},
        ],
        "Init": True,
    }


def test_other_containers_are_left_alone() -> None:
    asked = {"Binds": None, "Mounts": None}
    assert redirect_socket_mounts(asked, socket_path=OURS) == asked
