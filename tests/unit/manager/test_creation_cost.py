"""Limits the Python calls of a service creation, from the HTTP request to the controllers' passes."""

import asyncio
import json
import re

from testkit.fakes.fake_swarm import run_fake_swarm
from testkit.scale.work_counter import count_calls

MAX_CALLS = 1150
"""A little above the count. Raise it only for work that every creation needs."""
CREATIONS = 15


async def test_calls_per_creation_are_limited(tmp_path):
    async with run_fake_swarm(tmp_path, ["m1"]) as swarm:
        reader, writer = await asyncio.open_unix_connection(swarm.socket)
        samples = []
        for number in range(CREATIONS):
            template = {
                "ContainerSpec": {"Image": f"sha256:{'a' * 64}"},
                "RestartPolicy": {"Condition": "any"},
            }
            spec = {"Name": f"s{number}", "TaskTemplate": template, "Mode": {"Replicated": {"Replicas": 0}}}
            body = json.dumps(spec).encode()
            with count_calls() as calls:
                writer.write(
                    b"POST /services/create HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"
                )
                writer.write(b"Content-Length: %d\r\n\r\n%b" % (len(body), body))
                head = await reader.readuntil(b"\r\n\r\n")
                await reader.readexactly(int(re.search(rb"Content-Length: (\d+)", head)[1]))
                await asyncio.sleep(0.03)  # longer than the controllers' throttling, so each makes a pass
            assert head.startswith(b"HTTP/1.1 201")
            samples.append(calls)
        writer.close()
    # Timers add calls to some samples, the more so on a busy machine. So take the least of each function.
    common = {name: min(sample[name] for sample in samples[1:]) for name in samples[-1]}
    assert common["manager/controlapi/services/services.py:create"] == 1
    assert sum(common.values()) <= MAX_CALLS, sorted(common.items(), key=lambda item: -item[1])[:30]
