"""Zones at the providers that Lexicon supports.

Lexicon blocks, and many of its requests have no timeout, so each job runs in a subprocess with a deadline
(`lexicon_process.py`). Credentials travel on its standard input.
"""

import asyncio
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple
from weakref import WeakValueDictionary

import msgspec

from manager.web.dns_records.name_servers import query_name_servers
from manager.web.dns_records.records import Answers, ProviderError, Record, RecordChange
from shoal_common.aio.clock import Clock
from shoal_common.api.ingress.dns_providers import LexiconCredentials, is_private_zone
from shoal_common.system.python import build_python_command, build_python_environment

JOB_TIMEOUT = 120
"""In seconds."""
_edit_locks = WeakValueDictionary[str, asyncio.Lock]()
"""By zone. Shared by certificate orders and failover, because some providers rewrite the whole zone."""


class Job(NamedTuple):
    credentials: LexiconCredentials
    zone: str
    read: Sequence[str] = ()
    changes: Sequence[RecordChange] = ()


class JobResult(NamedTuple):
    records: Sequence[Record] = ()
    rejections: Mapping[str, str] = {}
    error: str = ""
    retry_after: float = 0.0


class LexiconZone:
    """Implements `Zone`."""

    def __init__(self, credentials: LexiconCredentials, zone: str, clock: Clock) -> None:
        self._job, self._clock = Job(credentials, zone), clock

    async def read(self, names: Sequence[str]) -> Sequence[Record]:
        return (await self._run(self._job._replace(read=names))).records

    async def query_name_servers(self, names: Sequence[str]) -> Answers | None:
        credentials = self._job.credentials
        if is_private_zone(credentials.options):
            return None
        return await query_name_servers(self._job.zone, names, credentials.name_servers)

    async def apply(self, changes: Sequence[RecordChange]) -> Mapping[str, str]:
        async with _edit_locks.setdefault(self._job.zone, asyncio.Lock()):
            return (await self._run(self._job._replace(changes=changes))).rejections

    async def _run(self, job: Job) -> JobResult:
        try:
            process = await asyncio.create_subprocess_exec(
                *build_python_command("-m", "manager.web.dns_records.lexicon_process"),
                env=build_python_environment(os.environ),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.DEVNULL,  # providers log their requests
            )
        except OSError as error:
            raise ProviderError(f"cannot start Lexicon: {error}") from error
        try:
            async with self._clock.timeout(JOB_TIMEOUT):
                output, _ = await process.communicate(msgspec.json.encode(job))
        except TimeoutError:
            raise ProviderError(f"{job.credentials.provider}: timed out after {JOB_TIMEOUT} s") from None
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()
        try:
            result = msgspec.json.decode(output, type=JobResult)
        except msgspec.DecodeError:
            raise ProviderError(
                f"Lexicon exited with status {process.returncode}. The leader's installation of Shoal may "
                "lack the Python package dns-lexicon"
            ) from None
        if result.error:
            raise ProviderError(f"{job.credentials.provider}: {result.error}", retry_after=result.retry_after)
        return result
