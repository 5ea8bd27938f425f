"""Two threads can decode a type for the first time at the same moment."""

import subprocess
import sys

import pytest

SCRIPT = """
import threading, msgspec, shoal_common.api.values

def decode():
    print({call})

def interrupt():
    # msgspec evaluates this annotation while its analysis of Outer is incomplete.
    if other.ident is None:
        other.start()
        other.join(0.05)
    return int

class Inner(msgspec.Struct):
    number: "interrupt()"

class Outer(msgspec.Struct):
    inner: Inner

VALUE = {{"inner": {{"number": 1}}}}
other = threading.Thread(target=decode)
decode()
other.join()
"""


@pytest.mark.parametrize(
    "call",
    [
        "msgspec.convert(VALUE, Outer)",
        "msgspec.json.decode(msgspec.json.encode(VALUE), type=Outer)",
        "msgspec.msgpack.decode(msgspec.msgpack.encode(VALUE), type=Outer)",
        "msgspec.json.Decoder(Outer).decode(msgspec.json.encode(VALUE))",
        "msgspec.msgpack.Decoder(Outer).decode(msgspec.msgpack.encode(VALUE))",
    ],
)
def test_concurrent_first_use_of_a_type_does_not_crash(call: str) -> None:
    result = subprocess.run(
        (sys.executable, "-c", SCRIPT.format(call=call)), capture_output=True, check=False
    )
    assert (result.returncode, result.stdout.count(b"Outer(inner=Inner(number=1))")) == (0, 2), result.stderr
