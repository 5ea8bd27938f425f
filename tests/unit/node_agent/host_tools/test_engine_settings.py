"""`live-restore` in a user's daemon.json."""

import json

import pytest

from node_agent.host_tools.engine_settings import enable_live_restore, revert_live_restore
from shoal_common.api.errors import FailedPrecondition

WRITTEN = [
    b"",
    b"{}",
    b" { }\n",
    b'{"debug":true}',
    b'{\n\t"log-opts": {"max-size": "10m"},\n\t"debug": true\n}\n',
    b'{\n    "live-restore": false,\n    "debug": true\n}\n',
    b'{"debug": true, "live-restore":false}',
    '{"labels": ["ort=Köln", "say=\\"live-restore\\": false"]}'.encode(),
]


@pytest.mark.parametrize("former", WRITTEN)
def test_it_is_switched_on_and_back_and_every_other_letter_stays(former: bytes) -> None:
    on = enable_live_restore(former)
    assert json.loads(on) == {**json.loads(former or b"{}"), "live-restore": True}
    assert enable_live_restore(on) == on
    assert revert_live_restore(on, former) == former


def test_the_layout_stays() -> None:
    assert (
        enable_live_restore(b'{\n    "debug": true\n}\n')
        == b'{\n    "live-restore": true,\n    "debug": true\n}\n'
    )


def test_where_there_was_no_file_there_is_none_again() -> None:
    assert revert_live_restore(enable_live_restore(b""), None) is None


def test_what_somebody_else_changed_since_then_stays_on_the_way_back() -> None:
    assert (
        revert_live_restore(b'{\n  "live-restore": true,\n  "debug": true\n}\n', None)
        == b'{\n  "debug": true\n}\n'
    )
    assert revert_live_restore(b'{"debug": true, "live-restore": true}', b"{}") == b'{"debug": true}'
    assert (
        revert_live_restore(b'{"live-restore": true, "debug": true}', b'{"live-restore": false}')
        == b'{"live-restore": false, "debug": true}'
    )
    assert revert_live_restore(b'{"debug": true}', b"{}") == b'{"debug": true}'


@pytest.mark.parametrize(
    "file",
    [b"// ours\n{}", '{"labels": ["Köln"]}'.encode("latin-1"), '{"debug": true}'.encode("utf-16"), b"[1]"],
)
def test_a_file_that_we_could_not_write_back_is_refused_by_name(file: bytes) -> None:
    with pytest.raises(FailedPrecondition, match="/etc/docker/daemon"):
        enable_live_restore(file, path="/etc/docker/daemon.json")
