"""The daemon's entry points to GitOps, which load the rest of the package when it is first needed."""

import asyncio
import logging
import shutil
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from random import Random
from typing import Any

from manager.store.snapshot import Snapshot
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.stacks.gitops_setup import PreviewRequest
from node_agent.docker_api.resources.stacks.stack_plans import StackDeployer
from shoal_common.aio.clock import Clock
from shoal_common.aio.lazy_import import load_modules
from shoal_common.api.errors import Unavailable
lazy from node_agent.gitops.controller import GitOpsController
lazy from node_agent.gitops.plan_subprocess import DeployPlanner
lazy from node_agent.gitops.preview import GitOpsPreviewer

LOAD_RETRY_DELAY = 60.0
"""Seconds between attempts to load the controller."""
WaitForSnapshot = Callable[[Callable[[Snapshot], bool]], Awaitable[None]]
log = logging.getLogger(__name__)


class OnDemandGitOps:
    """Serves previews, and runs the controller once any stack syncs from a repository."""

    def __init__(
        self, swarm: Swarm, clock: Clock, *, api_socket: str, checkout_dir: Path, key_dir: Path
    ) -> None:
        """`checkout_dir` holds temporary clones. `key_dir` holds SSH keys and must be memory-backed."""
        self._swarm, self._clock, self._api_socket = swarm, clock, api_socket
        self._directories = {"checkout_dir": checkout_dir, "key_dir": key_dir}

    async def run(self, wait_for_snapshot: WaitForSnapshot, deployer: StackDeployer, rng: Random) -> None:
        for directory in self._directories.values():  # clean up after a killed daemon
            await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
        await wait_for_snapshot(_has_synced_stacks)
        planner = await self._load_with_retries()
        await GitOpsController(self._swarm, self._clock, rng, planner, deployer, **self._directories).run()

    async def preview(self, stack: str, request: PreviewRequest) -> Mapping[str, Any]:
        planner = await self._load()
        return await GitOpsPreviewer(self._swarm, planner, **self._directories).preview(stack, request)

    async def _load_with_retries(self) -> DeployPlanner:
        while True:
            try:
                return await self._load()
            except Unavailable as error:
                log.error("cannot sync stacks from Git: %s", error)
            await self._clock.sleep(LOAD_RETRY_DELAY)

    async def _load(self) -> DeployPlanner:
        """Load the package, and return a planner."""
        await load_modules("node_agent.gitops.controller", "node_agent.gitops.preview")
        return DeployPlanner(self._clock, self._api_socket)


def _has_synced_stacks(snapshot: Snapshot) -> bool:
    return any(stack.gitops is not None for stack in snapshot.stacks.values())
