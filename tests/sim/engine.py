"""A host's container runtime: the engine, the network sandbox, the image store and the fencing watchdog.

A container's image decides how it behaves; see `IMAGES`. Starts and exits are reported to the invariants.
"""

import asyncio
import errno
import hashlib
import os
from contextlib import suppress
from types import SimpleNamespace

from node_agent.fencing.process import POLL_INTERVAL, find_expired
from testkit.fakes.memory_engine import ContainerBehavior, MemoryEngine
from testkit.fakes.memory_images import MemoryImageStore
from testkit.fakes.memory_sandbox import MemorySandbox
from tests.sim.invariants.violation import Violation
from worker.engines.docker.engine import DockerEngine
from worker.interfaces import (
    TASK_LABEL,
    EngineError,
    EngineNetwork,
    ExecResult,
    LocalImage,
    NoSuchImage,
    SandboxPlan,
)

PROXY_IMAGE = "caddy"
"""As documented, it fails over without its volumes."""
IMAGES = {
    "app": ContainerBehavior(says=(b"started\n",)),
    PROXY_IMAGE: ContainerBehavior(),
    "slow": ContainerBehavior(ignores_term=True),
    "crashing": ContainerBehavior(exits_with=1),
    "unstartable": ContainerBehavior(start_error="unable to find user nobody"),
    "missing": None,
}
BROKEN_IMAGES = ("crashing", "unstartable", "missing")
JOB_COMMAND, FAILING_COMMAND, PRIMARY_COMMAND, PRIMARY_PORT = "migrate", "false", "is-primary", 8008
KILLED = 137


def get_image_kind(image):
    return image.removeprefix("localhost/").partition(":")[0]


def runs(command, word):
    return any(word in part.split() for part in command)


class Container:
    """A container that has been started."""

    def __init__(self, host, container_id, plan):
        self.host = host
        self.id = container_id
        self.plan = plan
        self.name = plan.name
        self.node_id = host.id
        self.task_id = plan.labels[TASK_LABEL]
        self.service_id = plan.labels["com.docker.swarm.service.id"]
        self.service_name = plan.labels["com.docker.swarm.service.name"]
        slot = plan.name.split(".")[-2]
        self.slot = int(slot) if slot.isdecimal() else 0
        self.ready_at = host.world.loop.now + host.rng.choice((0.0, 0.5, 2.0))

    def __repr__(self):
        return f"{self.name} on {self.host.name}"

    def set_healthy(self, *, is_healthy):
        self.ready_at = 0.0 if is_healthy else float("inf")
        if self.id in self.host.engine.running and self.plan.spec.healthcheck is not None:
            self.host.engine.health(self.id, "healthy" if is_healthy else "unhealthy")

    @property
    def is_ready(self):
        return self.host.world.loop.now >= self.ready_at

    @property
    def is_primary(self):
        """The application elects its oldest ready member."""
        members = (other for other in self.host.world.running if other.service_id == self.service_id)
        return next((other for other in members if other.is_ready), None) is self


class Engine(MemoryEngine):
    def __init__(self, host):
        super().__init__(host.clock, behave=lambda plan: IMAGES[get_image_kind(plan.spec.image)])
        self.running = {}
        self._host = host
        self._world = host.world
        self._count = host.number * 100_000  # container IDs are unique across hosts

    async def _work(self):
        await asyncio.sleep(self._host.rng.uniform(0.005, 0.3))

    async def pull(self, image, *, registry_auth):
        await self._work()
        await self._simulate_call()
        if IMAGES[get_image_kind(image)] is None:
            raise NoSuchImage(f"No such image: {image}")

    async def get_image_volumes(self, image):
        self.images.add(image)
        return await super().get_image_volumes(image)

    async def get_volume_options(self, name):
        return None if await self._host.volumes.find(name) is None else {}

    async def create(self, plan):
        await self._work()
        await self._simulate_call()
        if self._host.is_disk_full:
            raise EngineError("no space left on device")
        self._host.volumes.prepare_mounts(plan.spec.mounts)
        self.images.add(plan.spec.image)
        return await super().create(plan)

    async def start(self, container_id):
        await self._work()
        await super().start(container_id)

    def _start(self, stored):
        if stored.state.running:
            return
        plan, container = stored.plan, Container(self._host, stored.state.id, stored.plan)
        missing = [source for source, _ in plan.sandbox.binds if source not in self._host.runtime_files]
        files = [
            (source, target) for source, target, _ in plan.files if source not in self._host.runtime_files
        ]
        missing += [target for source, target in files if not os.path.exists(source)]
        if missing and not plan.sandbox.networks[0].name.startswith("container:"):
            self._world.fail(Violation("task-lifecycle", f"{container} was started without {missing}"))
        self._host.volumes.prepare_mounts(plan.spec.mounts)
        if not self.behave(plan).start_error:
            self.running[container.id] = container
            self._world.on_container_start(container)
        super()._start(stored)
        schedule, command = self._world.loop.schedule, (*plan.spec.command, *plan.spec.args)
        if runs(command, JOB_COMMAND) or runs(command, FAILING_COMMAND):
            seconds = self._host.rng.uniform(0, 3) + 60 * plan.spec.image.endswith(":long")
            schedule(seconds, self.kill, container.id, runs(command, FAILING_COMMAND))
        elif plan.spec.healthcheck is not None:
            self.health(container.id, "starting")
            schedule(1.0, lambda: container.id in self.running and self.health(container.id, "healthy"))

    async def stop(self, container_id, *, grace, signal):
        await self._simulate_call()
        if container_id in self.running:
            is_slow = self.behave(self.plan_of(container_id)).ignores_term
            delay = grace if is_slow else min(grace, self._host.rng.uniform(0.01, 0.5))
            # The container exits even if the caller is gone by then.
            self._world.loop.schedule(delay, self.kill, container_id, KILLED if is_slow else 0)
            await self._wait_stopped(container_id)

    def kill(self, container_id, code=KILLED):
        if container_id in self.running:
            self.exit(container_id, int(code))

    def exit(self, container_id, code, *, oom=False):
        self._world.on_container_exit(self.running.pop(container_id))
        super().exit(container_id, code, oom=oom)

    def tail_logs(self, container_id, count):
        """Use the Docker driver's code, which decides from the container's details where to read the log."""
        driver = SimpleNamespace(
            _client=_DockerClient(self), _check_responsive=self._simulate_call, logs=self.logs
        )
        return DockerEngine.tail_logs(driver, container_id, count)

    async def exec(self, container_id, command, *, user=""):
        await super().exec(container_id, command)
        container = self.running[container_id]
        if runs(command, PRIMARY_COMMAND):
            return ExecResult(exit_code=int(not container.is_primary))
        is_unready = runs(command, "is-ready") and not container.is_ready
        return ExecResult(exit_code=int(is_unready or runs(command, FAILING_COMMAND)))


class _DockerClient:
    """Describes logs as dockerd does. The files do not exist, so the driver falls back to `Engine.logs`."""

    def __init__(self, engine):
        self._engine = engine

    async def request_checked(self, method, path):
        state = self._engine._get(path.split("/")[2]).state
        log_path = self._engine._host.directory / f"{state.id}-json.log" if state.started_at else ""
        details = {"HostConfig": {"LogConfig": {"Type": "json-file"}}, "LogPath": str(log_path)}
        return SimpleNamespace(json=lambda: details)

    async def get_versions(self):
        return SimpleNamespace(is_podman=False)

    async def is_local(self):
        return True


class Sandbox(MemorySandbox):
    """Keeps each task's resolv.conf and hosts file in the host's runtime directory, which a reboot empties."""

    def __init__(self, host):
        super().__init__()
        self._host = host

    async def prepare(self, task, networks):
        self._host.runtime_files.add(f"{task.id}/resolv.conf")
        attached = [EngineNetwork(name=item.network_id, address=item.address) for item in task.attachments]
        return SandboxPlan(
            networks=(*attached, EngineNetwork(name="bridge")),
            binds=((f"{task.id}/resolv.conf", "/etc/resolv.conf"),),
        )

    async def write_hosts_file(self, task_id, _text):
        self._host.runtime_files.add(f"{task_id}/hosts")
        return f"{task_id}/hosts"

    async def probe(self, task, container, port, request):
        target = self._host.engine.running.get(container.id)
        if target is None or not (target.is_primary if port == PRIMARY_PORT else target.is_ready):
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        return b"HTTP/1.1 200 OK"

    async def remove(self, task_id):
        self._host.runtime_files.difference_update((f"{task_id}/resolv.conf", f"{task_id}/hosts"))


class ImageStore(MemoryImageStore):
    """Has every image that exists, so that `--image-from nodes` finds a source."""

    async def find(self, reference, *, allow_incomplete=False):
        with suppress(KeyError):
            if IMAGES[get_image_kind(reference)] is not None and reference not in self.names:
                digest = f"sha256:{hashlib.sha256(reference.encode()).hexdigest()}"
                self.images[digest] = LocalImage(
                    id=digest, layers=(digest,), os="linux", architecture="amd64"
                )
                self.names[reference] = digest
        return await super().find(reference, allow_incomplete=allow_incomplete)


class Watchdog:
    """Replaces the watchdog process. It outlives the daemon, and its leases last until a reboot."""

    def __init__(self, host):
        self.leases = None
        self._host = host
        self._is_polling = False

    def read(self):
        return self.leases

    def enforce(self, leases):
        self.leases = leases
        if not self._is_polling:
            self._poll()
        return True

    def _poll(self):
        self._is_polling = bool(self.leases and self.leases.timeouts)
        if self._is_polling:
            for container_id in sorted(find_expired(*self.leases, self._host.clock.monotonic())):
                self._host.world.counts["watchdog kills"] += container_id in self._host.engine.running
                self._host.engine.kill(container_id)
            self._host.world.loop.schedule(POLL_INTERVAL, self._poll)
