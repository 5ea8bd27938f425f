"""Discarded components and freed buffers are released. Each test changes its process, so it starts a new one."""

import platform
import subprocess
import sys
from pathlib import Path

import pytest

REBUILD = """
import weakref
from node_agent.process.memory import collect_before_rebuilding, collect_if_cheap
from node_agent.process.system import tune_gc

class Node:
    def __init__(self, _):
        self.cycle = self

build = collect_before_rebuilding(Node)
first = weakref.ref(build(None))
watched = build(None)
assert first() is None

second = weakref.ref(watched)
tune_gc()
build(None)
del watched  # a watcher notices the new node only after it was built
collect_if_cheap()
assert second() is None
"""
OLD_CYCLE = """
import asyncio, gc, sys, weakref
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from functools import partial
from node_agent.process import memory

class Stream:
    def __init__(self):
        self.cycle = self

async def main():
    gc.disable()
    clock, stream = ManualClock(), Stream()
    discarded = weakref.ref(stream)
    gc.collect(1)  # moves it to the oldest generation
    del stream
    store = [object() for _ in range(memory.MAX_COLLECTED_BLOCKS)]
    memory.collect_if_cheap()
    assert discarded() is not None
    del store
    store = [object() for _ in range(900_000 - sys.getallocatedblocks())]  # the heap of a full server
    async with background(partial(memory.release_periodically, clock)):
        while discarded() is not None:
            await clock.advance(memory.RELEASE_INTERVAL)

asyncio.run(asyncio.wait_for(main(), 60))
"""
TRIM = """
from concurrent.futures import ThreadPoolExecutor
from node_agent.process.memory import reuse_freed_buffers, trim_heap, use_single_arena

def count_resident_pages():
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1])

use_single_arena()
reuse_freed_buffers()
start = count_resident_pages()
buffers = [b"x" * 65536 for _ in range(500)]
del buffers[:-1]  # the last one keeps the heap from shrinking
retained = count_resident_pages() - start
trim_heap()
assert count_resident_pages() - start < retained / 4

with ThreadPoolExecutor(1) as pool:
    pool.submit(lambda: len([b"x" * (3 << 20) for _ in range(4)])).result()
    trim_heap()
    assert count_resident_pages() - start < retained / 4
"""
STREAM = """
import resource
from node_agent.process.memory import reuse_freed_buffers

reuse_freed_buffers()
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(100):
    window = [b"x" * 500_000 for _ in range(8)]
    del window
assert resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before < 5000
"""


def run_script(script):
    subprocess.run((sys.executable, "-c", script), cwd=Path(__file__).parents[4], check=True)


def test_discarded_nodes_are_freed_even_if_still_referenced_when_the_next_is_built():
    run_script(REBUILD)


def test_old_cycles_are_freed_unless_the_heap_is_large():
    run_script(OLD_CYCLE)


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_freed_buffers_are_returned_to_the_kernel():
    run_script(TRIM)


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_buffers_of_a_stream_are_faulted_in_only_once():
    run_script(STREAM)
