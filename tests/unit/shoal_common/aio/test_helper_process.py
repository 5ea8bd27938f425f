"""A daemon and its helper process understand one another, also after a caller gave up waiting."""

import asyncio
from pathlib import Path

import pytest

from shoal_common.aio.helper_control import ControlSocket
from shoal_common.aio.helper_process import HelperProcess


async def test_an_answer_that_nobody_waited_for_is_not_taken_for_the_next(tmp_path: Path) -> None:
    asked, may_answer = asyncio.Event(), asyncio.Event()

    async def answer(content: bytes) -> bytes:
        asked.set()
        await may_answer.wait()
        return content

    control = ControlSocket(tmp_path / "control", protocol=1, handler=answer)
    process = HelperProcess(name="the helper", module="none", protocol=1, control=tmp_path / "control")
    async with control.open():
        await process.connect()
        first = asyncio.ensure_future(process.exchange(b"first"))
        await asked.wait()
        first.cancel()
        with pytest.raises(asyncio.CancelledError):
            await first
        may_answer.set()
        assert await process.connect(), "it has to be told everything again"
        assert await process.exchange(b"second") == b"second"
        await process.close()


async def test_the_socket_is_there_until_the_process_ends(tmp_path: Path) -> None:
    """Programs that wait for its end look at the file, and the next one needs the ports that this one holds."""

    async def answer(content: bytes) -> bytes:
        return content

    async with ControlSocket(tmp_path / "control", protocol=1, handler=answer).open():
        pass
    assert (tmp_path / "control").is_socket()


async def test_a_helper_that_starts_slowly_is_awaited_and_not_started_again(tmp_path: Path) -> None:
    """On a slow host, each further one would delay all of them."""
    process = HelperProcess(
        name="the helper",
        module="tests.unit.shoal_common.late_helper",
        protocol=1,
        control=tmp_path / "control",
        start_timeout=0.01,
    )
    attempts = 1
    while True:
        try:
            await process.connect()
        except TimeoutError:
            attempts += 1
        else:
            break
    await process.stop()
    assert attempts > 1, "an interpreter needs longer than that"
    assert (tmp_path / "control.starts").read_text() == "started\n"


async def test_a_helper_is_replaced_only_by_another_build(tmp_path: Path) -> None:
    starts = []
    for build in ("", "new", "new"):
        process = HelperProcess(
            name="the helper",
            module="tests.unit.shoal_common.late_helper",
            protocol=1,
            control=tmp_path / "control",
            start_timeout=120,
            build=build,
        )
        await process.connect()
        await process.close()
        starts.append((tmp_path / "control.starts").read_text().count("started"))
    await process.stop()
    assert starts == [1, 2, 2]
