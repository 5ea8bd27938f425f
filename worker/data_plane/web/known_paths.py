"""Remembers the paths that each service has served, so that their failures stand out. No I/O.

Anyone can make an application fail on a path that never worked. An error on one that did is evidence about
the service. HAProxy logs every error, and about one success per second. Only a checksum of the method, host
and path is kept, because a path can hold a token.
"""

import re
from collections import OrderedDict
from collections.abc import Collection, Mapping
from contextlib import suppress
from zlib import crc32

import msgspec
from msgspec.structs import replace

from shoal_common.api.ids import Id
from shoal_common.api.ingress.traffic import PathFailures

MAX_KNOWN_PATHS = 256
"""For each service. The path that was requested least recently is forgotten first."""
_RESPONSE = re.compile(
    rb"^(\d+) ([235]\d\d) (\d+) (\S+) \+?(\d+) (\S+) (?!auth)\S+ \S+ (\S+ \S+ [^?;\n]*)", re.MULTILINE
)
"""Matches a line in `LOG_FORMAT`."""
_MAX_BATCH_LINES = 1000


class KnownPaths:
    def __init__(self, saved: bytes = b"") -> None:
        """`saved` is the result of `encode` in an earlier daemon."""
        self._services: dict[Id, OrderedDict[int, PathFailures]] = {}
        self.answered_at: dict[Id, float] = {}
        """The start of each service's latest successful request."""
        with suppress(msgspec.DecodeError):
            services = msgspec.msgpack.decode(saved, type=dict[Id, list[tuple[int, PathFailures]]])
            self._services = {key: OrderedDict(paths) for key, paths in services.items()}

    def encode(self) -> bytes:
        return msgspec.msgpack.encode({key: [*paths.items()] for key, paths in self._services.items()})

    def observe(self, content: bytes, owners: Mapping[int, Id]) -> None:
        """Record the responses in a part of the request log."""
        lines = _RESPONSE.findall(content)
        lines = lines[:: len(lines) // _MAX_BATCH_LINES + 1]
        for port, code, microseconds, took, total, termination, request in lines:
            # The proxy's own 503 means overload or the lack of a ready task.
            if (service_id := owners.get(int(port))) is None or (code == b"503" and termination != b"--"):
                continue
            paths, key = self._services.setdefault(service_id, OrderedDict()), crc32(request)
            path, status, at = paths.pop(key, None), int(code), int(microseconds) / 1e6
            if status >= 500 and path is not None:
                path = PathFailures(path.errors + 1, status, path.worked_at, path.failing_since or at)
            elif status < 500 and took.isdigit():  # otherwise, it is the proxy's own redirect
                path, began_at = path or PathFailures(), at - int(total) / 1000
                self.answered_at[service_id] = max(began_at, self.answered_at.get(service_id, 0.0))
                # A single success between failures doesn't show that the path works.
                worked_at = path.worked_at if path.failing_since else began_at
                path = replace(path, worked_at=worked_at, failing_since=0.0)
            if path is not None:
                paths[key] = path
            if len(paths) > MAX_KNOWN_PATHS:
                paths.popitem(last=False)

    def retain(self, service_ids: Collection[Id]) -> None:
        self._services = {key: paths for key, paths in self._services.items() if key in service_ids}
        self.answered_at = {key: at for key, at in self.answered_at.items() if key in service_ids}

    def list_failing(self) -> set[int]:
        return {key for paths in self._services.values() for key, path in paths.items() if path.failing_since}

    def get_failures(self, service_id: Id) -> dict[int, PathFailures]:
        """Return the known paths that have ever failed, with their total errors."""
        return {key: path for key, path in self._services.get(service_id, {}).items() if path.errors}
