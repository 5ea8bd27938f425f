"""Caching encoder for streamed responses, so that a broadcast to a thousand nodes is encoded once."""

from collections import deque

import msgspec

_CACHE_SIZE, _MAX_CACHED_BYTES = 8, 4 << 20
"""Number of cached responses, and the total size to which a large one trims the cache."""


class ResponseEncoder:
    def __init__(self) -> None:
        self._encode = msgspec.msgpack.Encoder().encode
        self._cache: deque[tuple[object, bytes]] = deque(maxlen=_CACHE_SIZE)

    def __call__(self, response: object) -> bytes:
        for cached, body in self._cache:
            # Compare by identity: an equality check on large responses costs as much as encoding.
            if cached is response:
                return body
        body = self._encode(response)
        self._cache.append((response, body))
        if len(body) > _MAX_CACHED_BYTES // _CACHE_SIZE:
            while sum(len(cached) for _, cached in self._cache) > _MAX_CACHED_BYTES:
                self._cache.popleft()
        return body
