"""The client works only with a daemon of this release or the previous one."""

from types import SimpleNamespace

import pytest

from shoal.cli import main
from shoal.cli.commands.containers import execute
from shoal.cli.commands.services import service_create, service_run, service_update
from shoal.cli.framework.command import Command
from shoal.cli.session import Session
from shoal.client.errors import CliError
from shoal.client.services.feature_gate import require_shoal
from shoal_common.api.features import FEATURE_LEVEL, LEVEL_3_0, MIN_FEATURE_LEVEL


def build_client(headers):
    return SimpleNamespace(head=lambda _: headers)


@pytest.mark.parametrize("level", [MIN_FEATURE_LEVEL, FEATURE_LEVEL])
def test_adjacent_releases_are_accepted(level):
    headers = {"shoal-feature-level": str(level)}
    assert require_shoal(build_client(headers)) == headers


@pytest.mark.parametrize("headers", [{}, {"shoal-feature-level": str(MIN_FEATURE_LEVEL - 1)}])
def test_docker_and_older_releases_are_refused(headers):
    with pytest.raises(CliError, match="Docker or an older version"):
        require_shoal(build_client(headers))


@pytest.mark.parametrize(
    ("module", "line"),
    [
        (service_create, "--no-resolve-image --egress none app"),
        (service_update, "--egress none web"),
        (service_update, "--secret-env KEY=key web"),
        (service_update, "--web-open-port web"),
        (service_run, "web migrate"),
        (execute, "--image tools web.1"),
    ],
)
def test_nothing_is_sent_that_the_previous_release_would_ignore(tmp_path, module, line):
    container = {"Image": "app", "Secrets": [{"SecretName": "key", "SecretID": "s"}]}
    spec = {"Name": "web", "Labels": {}, "TaskTemplate": {"ContainerSpec": container}}

    class Connected(Session):
        client = build_client({"shoal-feature-level": str(LEVEL_3_0 - 1)})
        client.get = lambda *_: {"ID": "web", "Version": {"Index": 1}, "Spec": spec}

    command = next(value for value in vars(module).values() if isinstance(value, Command))
    session = Connected(host=None, tls=None, env={}, config_dir=tmp_path)
    with pytest.raises(CliError, match=r"requires Shoal 3\.0"):
        main.run_invocation(session, main.Invocation(command, "shoal", tuple(line.split())))
