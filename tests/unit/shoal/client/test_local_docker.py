"""A team member builds on the daemon that Docker's CLI uses, which never gets the team token."""

import pytest

from shoal.client.builder.local_docker import (
    DOCKER_SOCKET,
    LocalDocker,
    NoLocalDocker,
    connect_builder,
    resolve_docker_endpoint,
)
from shoal.client.connection.contexts import Context, ContextStore
from shoal.client.context import ClientContext
from shoal_common.api.images.uploads import CLIENT_BUILDS_HEADER


def make_member(directory, **env):
    session = ClientContext(
        host="unix:///cluster", tls=None, env={"SHOAL_TOKEN": "a" * 25, **env}, config_dir=directory
    )
    session.ping_headers = {CLIENT_BUILDS_HEADER.lower(): "1"}
    return session


@pytest.mark.parametrize(
    ("env", "address"),
    [
        ({}, "unix:///desktop"),
        ({"DOCKER_CONTEXT": "default"}, DOCKER_SOCKET),
        ({"DOCKER_HOST": "unix:///other"}, "unix:///other"),
        ({"DOCKER_HOST": "unix:///cluster"}, DOCKER_SOCKET),
    ],
)
def test_docker_is_selected_as_by_its_cli(tmp_path, env, address):
    ContextStore(tmp_path).save(Context("desktop", "unix:///desktop"), {})
    (tmp_path / "config.json").write_text('{"currentContext": "desktop"}')
    session = make_member(tmp_path, **env)
    docker = LocalDocker(session, resolve_docker_endpoint(session)).fork()
    assert (docker.endpoint.address, docker.endpoint.token, docker.env) == (address, "", env)


def test_missing_docker_names_what_to_install(tmp_path):
    with pytest.raises(NoLocalDocker, match="Docker Engine"):
        connect_builder(make_member(tmp_path, DOCKER_HOST=f"unix://{tmp_path}/none"))
