"""The kernel mounts what servers have by their addresses: names are looked up first, as Docker does."""

import pytest

from worker.engines.containerd.volumes import parse_volume_options
from worker.interfaces import EngineError


@pytest.mark.parametrize(
    ("options", "command"),
    [
        (
            {"type": "cifs", "device": "//localhost/share/a b", "o": "username=u"},
            ("-o", "username=u", "//127.0.0.1/share/a b"),
        ),
        ({"type": "cifs", "device": "//localhost/share"}, ("//127.0.0.1/share",)),
        (
            {"type": "cifs", "device": "//nas/share", "o": "addr=localhost"},
            ("-o", "addr=127.0.0.1", "//nas/share"),
        ),
        (
            {"type": "cifs", "device": "//nas/share", "o": "ip=192.0.2.1"},
            ("-o", "ip=192.0.2.1", "//nas/share"),
        ),
        ({"type": "nfs", "device": ":/srv", "o": "addr=localhost,ro"}, ("-o", "addr=127.0.0.1,ro", ":/srv")),
        ({"type": "btrfs", "device": "//no/server"}, ("//no/server",)),
    ],
)
def test_a_server_is_mounted_by_its_address(options: dict[str, str], command: tuple[str, ...]) -> None:
    found = parse_volume_options(options)
    assert found is not None
    assert found.build_mount_command() == ("mount", "-i", "-t", options["type"], *command)


def test_a_quota_is_refused_in_dockers_words() -> None:
    with pytest.raises(EngineError, match="quota size requested but no quota support"):
        parse_volume_options({"size": "10G"})


def test_a_server_that_nobody_knows_is_told_by_its_name() -> None:
    found = parse_volume_options({"type": "cifs", "device": "//nas.invalid/share"})
    assert found is not None
    with pytest.raises(EngineError, match=r"error resolving passed in network volume address 'nas\.invalid'"):
        found.build_mount_command()
