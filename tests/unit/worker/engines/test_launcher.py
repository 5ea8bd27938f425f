"""What an engine of ours is configured with: the host's own file, less what says where it lives."""

from pathlib import Path
from random import Random

import pytest

from shoal_common.aio.clock import SystemClock
from worker.engines import private_containerd
from worker.engines.launcher import EngineLauncher, build_dockerd_settings

STOCK = {"Name": "nofile", "Soft": 1024, "Hard": 524_288}


def test_the_hosts_file_counts_except_for_places_and_what_keeps_containers_alive() -> None:
    host = {
        "data-root": "/srv/docker",
        "hosts": ["fd://"],
        "tlsverify": True,
        "live-restore": False,
        "registry-mirrors": ["a"],
        "mtu": 1400,
    }
    made = build_dockerd_settings(host, {}, max_open_files=-1)
    assert made == {
        "registry-mirrors": ["a"],
        "mtu": 1400,
        "live-restore": True,
        "default-ulimits": {"nofile": STOCK},
    }


def test_what_is_given_to_us_wins() -> None:
    made = build_dockerd_settings({"mtu": 1400}, {"mtu": 9000, "live-restore": False}, max_open_files=-1)
    assert (made["mtu"], made["live-restore"]) == (9000, False)


@pytest.mark.parametrize(
    ("ours", "soft", "hard"),
    [(-1, 1024, 524_288), (1_048_576, 1024, 524_288), (20_000, 1024, 20_000), (512, 512, 512)],
)
def test_containers_may_open_what_a_service_may_and_never_more_than_this_host_allows(
    ours: int, soft: int, hard: int
) -> None:
    made = build_dockerd_settings({}, {}, max_open_files=ours)
    assert made["default-ulimits"] == {"nofile": {"Name": "nofile", "Soft": soft, "Hard": hard}}


def test_default_limits_of_the_user_win() -> None:
    mine, other = {"Name": "nofile", "Soft": 5, "Hard": 6}, {"Name": "nproc", "Soft": 7, "Hard": 8}
    assert build_dockerd_settings({"default-ulimits": {"nofile": mine}}, {}, max_open_files=-1)[
        "default-ulimits"
    ] == {"nofile": mine}
    assert build_dockerd_settings({}, {"default-ulimits": {"nproc": other}}, max_open_files=-1)[
        "default-ulimits"
    ] == {
        "nofile": STOCK,
        "nproc": other,
    }


USED, OWN_DATA, OWN_SOCKET = "data/containers", "data/containerd/daemon", "exec/containerd/containerd.sock"


@pytest.mark.parametrize(
    ("paths", "is_private"),
    [
        pytest.param(("host.sock",), True, id="new engine"),
        pytest.param((USED, "host.sock"), False, id="has used the service"),
        pytest.param((USED,), False, id="the service is stopped"),
        pytest.param((USED, OWN_DATA), True, id="no service"),
        pytest.param((USED, OWN_DATA, OWN_SOCKET, "host.sock"), True, id="started before the service"),
        pytest.param((USED, OWN_DATA, "host.sock"), False, id="has moved to the service"),
    ],
)
def test_engine_stays_with_the_containerd_that_has_its_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, paths: tuple[str, ...], is_private: bool
) -> None:
    monkeypatch.setattr(private_containerd, "HOST_CONTAINERD_SOCKET", tmp_path / "engine/host.sock")
    for added in (paths, (USED, OWN_DATA, "host.sock"), (OWN_SOCKET,)):
        for path in added:
            (tmp_path / "engine" / path).mkdir(parents=True, exist_ok=True)
        launcher = EngineLauncher(state=tmp_path, runtime=tmp_path, clock=SystemClock(), rng=Random(1))
        assert launcher.choose_private_containerd() == is_private
