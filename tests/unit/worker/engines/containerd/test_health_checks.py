"""Health checks on containerd, whose rules `tests/unit/worker/engines/docker/test_health_checks.py` compares with
Docker's.
"""

from collections.abc import Sequence

import pytest

from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.specs import SECOND, HealthConfig
from worker.engines.containerd.health import HealthMonitor
from worker.interfaces import EngineError, ExecResult

CHECK = HealthConfig(test=("CMD", "true"), interval=SECOND, timeout=SECOND, retries=1)


@pytest.mark.parametrize(
    ("refusal", "status"),
    [
        (
            (
                "OCI runtime exec failed: exec failed: cannot exec in a paused container (use "
                "--ignore-paused "
                "to override): unknown"
            ),
            "starting",
        ),
        ("OCI runtime exec failed: the container `c1` is paused: unknown", "starting"),
        (
            'OCI runtime exec failed: exec failed: exec: "true": executable file not found in $PATH: unknown',
            "unhealthy",
        ),
    ],
)
async def test_a_check_that_meets_a_pause_is_no_failure(refusal: str, status: str) -> None:
    async def refuse(_container_id: str, _command: Sequence[str]) -> ExecResult:
        raise EngineError(refusal)

    clock = ManualClock()
    checks = HealthMonitor(refuse, clock, on_change=lambda _: None)
    async with background(checks.run):
        await clock.advance(0)
        checks.start("c1", CHECK)
        await clock.advance(2.5)
        assert checks.get("c1").status == status
