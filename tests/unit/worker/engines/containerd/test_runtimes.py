"""A node runs containers by the program that its operator or a service names."""

import msgspec
import pytest

from testkit.assertions import raises_code
from worker.engines.containerd.runtimes import RuntimeSettings, resolve_runtime_binary
from worker.interfaces import EngineError

OWN = msgspec.convert(
    {"default-runtime": "fast", "runtimes": {"fast": {"path": "/opt/fast", "runtimeArgs": []}}},
    RuntimeSettings,
)


@pytest.mark.parametrize(
    ("asked", "settings", "program"),
    [
        ("", RuntimeSettings(), "runc"),
        ("crun", RuntimeSettings(), "crun"),
        ("", OWN, "/opt/fast"),
        ("runc", OWN, "runc"),
    ],
)
def test_which_program_it_is(asked: str, settings: RuntimeSettings, program: str) -> None:
    assert resolve_runtime_binary(asked, settings, unified_cgroups=True) == program


def test_what_cannot_run_here_is_refused() -> None:
    with raises_code(EngineError, "unknown_runtime", runtime="runsc", available=["crun", "runc"]):
        resolve_runtime_binary("runsc", RuntimeSettings(), unified_cgroups=True)
    with raises_code(EngineError, "cgroup_v2_required"):
        resolve_runtime_binary("crun", RuntimeSettings(), unified_cgroups=False)
