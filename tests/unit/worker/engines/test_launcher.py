"""What an engine of ours is configured with: the host's own file, less what says where it lives."""

import pytest

from worker.engines.launcher import build_dockerd_settings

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
