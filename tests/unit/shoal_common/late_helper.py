"""A helper process that notes each start in a file beside its socket."""

import asyncio
import sys
from pathlib import Path

from shoal_common.aio.helper_control import ControlSocket


async def serve(control: Path) -> None:
    async def answer(_: bytes) -> None:
        return None

    with control.with_suffix(".starts").open("a") as starts:
        starts.write("started\n")
    listener = ControlSocket(control, protocol=1, handler=answer)
    async with listener.open():
        await listener.wait_stopped()


if __name__ == "__main__":
    path = Path(sys.argv[sys.argv.index("--control") + 1])
    asyncio.run(serve(path))
    path.unlink()
