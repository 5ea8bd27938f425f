"""Nodes and managers of 1.5.0 understand this release's volume requests, and the reverse.

That release encoded `volume_requests.jsonl`, with every field that each of its operations uses.
"""

from pathlib import Path

import msgspec
import pytest
from msgspec import Raw, msgpack

from shoal_common.api.assignment import OpenStreamRequest
from shoal_common.api.errors import NotSupported
from shoal_common.api.storage import volume_operations as ops
from testkit.assertions import raises_code

SAMPLES = msgspec.json.Decoder().decode_lines(Path(__file__).with_name("volume_requests.jsonl").read_bytes())
STREAM = msgspec.to_builtins(OpenStreamRequest(stream="s1", addr="m1", task_id=""))


def relay(message):
    """Return the message as a node receives it from a manager that has forwarded it."""
    decoded = msgpack.decode(msgpack.encode(message), type=OpenStreamRequest)
    return msgpack.decode(msgpack.encode(decoded), type=OpenStreamRequest)


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda sample: sample["does"])
def test_request_keeps_every_field(sample):
    request = ops.decode_request(relay({**STREAM, "volume": sample}).volume)
    assert msgpack.decode(ops.encode_request(request)) == sample


def test_fields_of_other_operations_are_ignored():
    """1.5.0 sent a transfer's options with each of its steps."""
    sent = {"does": "use", "name": "data", "since": 3, "idle": True, "has_small_blocks": True}
    assert ops.decode_request(Raw(msgpack.encode(sent))) == ops.CommitStaged(name="data", since=3)


def test_unknown_operation_fails_only_on_its_node():
    received = relay({**STREAM, "volume": {"does": "later", "name": "data"}})
    with raises_code(NotSupported, "node_too_old"):
        ops.decode_request(received.volume)


def test_other_streams_have_no_volume_request():
    assert msgpack.decode(msgpack.encode(relay(STREAM))) == STREAM
