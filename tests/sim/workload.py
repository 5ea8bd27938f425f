"""Concurrent clients that use configs as registers, and record a history for the linearizability check."""

import asyncio
from contextlib import suppress

from shoal_common.api.commands import CreateConfig, RemoveConfig, UpdateConfigObject
from shoal_common.api.errors import Conflict, NotFound, OutOfSequence, ShoalError, Unavailable
from shoal_common.api.specs import ConfigSpec
from shoal_common.api.states import Kind
from testkit.consensus.linearizability import Operation
from tests.sim import registers

KEYS = ("c0", "c1")


def _get_value(config):
    return None if config is None else f"{config.id}/{config.spec.labels['value']}"


class ConfigClient:
    def __init__(self, world):
        self._world = world
        self._name = world.generate_id()

    async def run(self, until):
        while self._world.loop.now < until:
            await asyncio.sleep(self._world.rng.expovariate(4))
            with suppress(ShoalError):
                snapshot, key = await self.read(), self._world.rng.choice(KEYS)
                await self._write(key, snapshot.get_by_name(Kind.CONFIG, key))

    async def read(self):
        began = self._world.loop.now
        snapshot = await self._world.call(lambda manager: manager.read(), timeout=2.0)
        for key in KEYS:
            self._record(key, registers.read(), _get_value(snapshot.get_by_name(Kind.CONFIG, key)), began)
        return snapshot

    async def _write(self, key, config):
        world, new_id = self._world, self._world.generate_id()
        spec = ConfigSpec(name=key, data=b"x" if config is None else b"", labels={"value": new_id})
        if config is None:
            call, command = registers.create(f"{new_id}/{new_id}"), CreateConfig(id=new_id, spec=spec)
        elif world.rng.random() < 0.8:
            call = registers.cas(_get_value(config), f"{config.id}/{new_id}")
            command = UpdateConfigObject(request_id=new_id, id=config.id, version=config.version, spec=spec)
        else:
            call, command = registers.remove(config.id), RemoveConfig(request_id=new_id, id=config.id)
        began, lost_responses, response = world.loop.now, [], "ok"
        try:
            await world.execute(command, on_unknown_outcome=lambda: lost_responses.append(None))
        except OutOfSequence:
            response = "stale"
        except Unavailable:
            response = None
        except NotFound:
            response = None if lost_responses else "stale" if call[0] == "cas" else "gone"
        except Conflict:
            response = None if lost_responses else "exists"
        self._record(key, call, response, began, is_open=response is None)

    def _record(self, key, call, response, began, *, is_open=False):
        ended = float("inf") if is_open else self._world.loop.now
        operation = Operation(
            client=self._name, key=key, call=call, answer=response, began=began, ended=ended
        )
        self._world.config_history.append(operation)
