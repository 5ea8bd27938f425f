"""Signals are known by Docker's names; a container can be stopped even if its own or its image's signal is
unknown.
"""

import signal

import pytest

from shoal_common.api.specs import ContainerSpec
from testkit.assertions import raises_code
from worker.engines.containerd.bundle.image_config import ImageConfig, resolve_stop_signal
from worker.engines.signals import parse_signal, parse_stop_signal
from worker.interfaces import EngineError


@pytest.mark.parametrize(
    ("name", "number"),
    [
        ("SIGTERM", 15),
        ("term", 15),
        ("9", 9),
        ("SIGRTMIN+3", signal.SIGRTMIN + 3),
        ("SIGRTMAX-3", signal.SIGRTMAX - 3),
    ],
)
def test_signals_by_any_name(name: str, number: int) -> None:
    assert parse_signal(name) == number


@pytest.mark.parametrize(
    "name",
    ["", "SIGNOTHING", "SIGTERM+x", "SIGTERM+1", "SIGRTMAX-40", "_DFL", "0", "65", "SIGRTMAX+1", "9" * 5000],
)
def test_no_signals(name: str) -> None:
    with raises_code(EngineError, "invalid_signal"):
        parse_signal(name)


def test_a_task_with_an_unknown_signal_is_refused() -> None:
    with raises_code(EngineError, "invalid_signal", signal="SIGHALT"):
        resolve_stop_signal(ContainerSpec(stop_signal="SIGHALT"), ImageConfig())


def test_an_unknown_signal_of_its_own_does_not_keep_a_container_running() -> None:
    assert (
        parse_stop_signal("", resolve_stop_signal(ContainerSpec(), ImageConfig(stop_signal="SIGHALT")))
        == signal.SIGTERM
    )
    assert parse_stop_signal("SIGHALT", "SIGHALT") == signal.SIGTERM
    assert parse_stop_signal("SIGINT", "SIGHALT") == signal.SIGINT
    with raises_code(EngineError, "invalid_signal", signal="SIGHALT"):
        parse_stop_signal("SIGHALT", "SIGTERM")
