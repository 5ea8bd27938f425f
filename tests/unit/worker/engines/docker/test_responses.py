"""What an engine answers, and what is made of an answer that is none of its own."""

import pytest

from shoal_common.http.protocol import Headers
from worker.engines.docker.responses import EngineResponse
from worker.interfaces import EngineError


def test_a_page_of_a_proxy_is_the_engines_fault_and_no_defect_of_ours() -> None:
    """Callers of the engine expect its errors: others end the daemon."""
    page = EngineResponse(
        status=200, headers=Headers(), body="<html>Bitte anmelden: für Gäste".encode("latin-1")
    )
    with pytest.raises(EngineError, match=r"JSON.*<html>Bitte"):
        page.json()
    assert page.message == "<html>Bitte anmelden: f\ufffdr G\ufffdste"
