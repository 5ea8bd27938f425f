"""Compression of a stack's as-deployed service definitions, which are large and rarely read."""

import zlib
from collections.abc import Mapping

import msgspec

from shoal_common.api.objects import DeployedService, Stack

_decoder = msgspec.msgpack.Decoder(dict[str, DeployedService])


def compress_services(services: Mapping[str, DeployedService]) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(services))


def decompress_services(stack: Stack) -> dict[str, DeployedService]:
    """Return the stack's as-deployed services, keyed by name."""
    if not stack.services:
        return {}
    return _decoder.decode(zlib.decompress(stack.services))
