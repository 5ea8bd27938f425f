"""The client works only with a daemon of this release or the previous one."""

from types import SimpleNamespace

import pytest

from shoal.client.errors import CliError
from shoal.client.services.feature_gate import require_shoal
from shoal_common.api.features import FEATURE_LEVEL, MIN_FEATURE_LEVEL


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
