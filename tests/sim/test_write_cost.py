"""The cost of a write does not depend on the number of unrelated services.

A real manager and worker carry out each write in virtual time, while the test counts the services that each
function reads.
"""

import asyncio
import sys
from collections import defaultdict
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from manager.data.mount_index import MountIndex
from manager.store.snapshot import Snapshot
from node_agent.docker_api.resources.images.shared_images import _find_registry_pin
from shoal_common.api import commands
from shoal_common.api.cluster_spec import TRAEFIK_LABELS
from shoal_common.api.ingress.web import Web, WebRoute
from shoal_common.api.objects import Service
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    STACK_LABEL,
    ContainerSpec,
    EndpointSpec,
    Mount,
    NetworkAttachmentConfig,
    NetworkSpec,
    PortConfig,
    ReplicatedMode,
    SecretSpec,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    TaskSpec,
)
from shoal_common.api.stacks.deployments import DeploymentOptions
from tests.sim.world import Settings, create_world

ROOT = f"{Path(__file__).parents[2]}/"
UNRELATED = {f"unrelated{number}" for number in range(3)}
ALLOWED_SCANS = {
    # These run on a timer, however many writes there are.
    "ImageUpdater.run",
    "ReplicationController.run",
}
HOSTNAME_SCANS = {"build_ingress_config", "find_managed_names", "list_served_hostnames"}
"""These functions list all hostnames, so they read every service that has one."""


def create(
    name, *, replicas=1, image="localhost/app", labels=None, volume="", port=0, network="net", **options
):
    mounts = (Mount(type="volume", source=volume, target="/data"),) if volume else ()
    ports = (PortConfig(target_port=80, published_port=port),) if port else ()
    spec = ServiceSpec(
        name=name,
        labels=labels or {},
        mode=ServiceMode(replicated=ReplicatedMode(replicas=replicas)),
        task_template=TaskSpec(
            container_spec=ContainerSpec(image=image, mounts=mounts),
            networks=(NetworkAttachmentConfig(target=network),),
        ),
        endpoint_spec=EndpointSpec(ports=ports),
    )
    return commands.CreateService(id=name, spec=spec, extensions=Extensions(**options))


def serve(name, **options):
    return Web(routes=(WebRoute(host=f"{name}.test", port=80),), **options)


def iter_writes(world):
    def update(name, **options):
        version, spec = world.snapshot.services[name].version, create(name, **options).spec
        return commands.UpdateService(request_id=world.generate_id(), id=name, version=version, spec=spec)

    yield create("plain")
    yield create("published", port=8080)
    yield create("static", network_ip={"net": "172.20.0.200"})
    yield create("site", web=serve("site", auth="users"))
    yield commands.CreateNetwork(id="back", spec=NetworkSpec(name="back"))
    yield create("database", network="back", volume="data", stateful=True, backup_keep="all")
    yield update("plain", replicas=2)
    yield update("site", image="localhost/app:2")
    yield commands.CreateSecret(id="key", spec=SecretSpec(name="key", data=b"1"))
    yield commands.UpdateSecret(
        request_id=world.generate_id(),
        id="users",
        version=world.snapshot.secrets["users"].version,
        spec=SecretSpec(name="users", data=b"ann:changed"),
        renewal=commands.Renewal(),
    )
    yield commands.RemoveSecret(id="key")
    yield commands.DeployStack(
        request_id=world.generate_id(),
        spec=StackSpec(name="shop", text="services: {}"),
        parts=(create("shop_web", labels={STACK_LABEL: "shop"}),),
        deployment=DeploymentOptions(),
    )
    for name in ("site", "database", "shop_web"):
        yield commands.RemoveService(id=name)
    yield commands.RemoveNetwork(id="back")


@contextmanager
def record_reads():
    """Yield the IDs of the services whose fields are read, by the call stack of the reader."""
    reads = defaultdict(set)

    def wrap(field):
        def read(service):
            if service.id in UNRELATED:
                reads[tuple(iter_callers(sys._getframe(1)))].add(service.id)
            return field.__get__(service)

        return property(read)

    with ExitStack() as patches:
        for name in set(Service.__struct_fields__) - {"id"}:
            patches.enter_context(patch.object(Service, name, wrap(getattr(Service, name))))
        yield reads


def iter_callers(frame):
    while frame and not frame.f_code.co_filename.startswith(f"{ROOT}tests/"):
        yield frame.f_code.co_qualname
        frame = frame.f_back


@pytest.mark.slow
@pytest.mark.parametrize("has_hostnames", [False, True])
def test_writes_do_not_read_unrelated_services(has_hostnames):
    async def run(world):
        world.entry_checkers.clear()
        world.hosts[0].start()
        cluster = (await world.read()).cluster
        spec = replace(cluster.spec, labels={TRAEFIK_LABELS: "true"})
        await world.execute(commands.UpdateCluster(request_id="settings", version=cluster.version, spec=spec))
        await world.execute(create("labeled", labels={"traefik.http.routers.a.rule": "Host(`a.test`)"}))
        for name in sorted(UNRELATED):
            image = f"localhost/app:{name}@sha256:{'0' * 64}"
            await world.execute(create(name, image=image, web=serve(name) if has_hostnames else None))
        await asyncio.sleep(3)
        MountIndex.of(world.snapshot)  # Later indexes reuse the entries of unchanged services.
        MountIndex.of(Snapshot(is_filtered=True))  # a team member's view
        with record_reads() as reads:
            _find_registry_pin(world.snapshot, "localhost/app")
            for command in iter_writes(world):
                await world.execute(command)
                await asyncio.sleep(0.5)
        scans = [stack for stack, services in reads.items() if services == UNRELATED]
        allowed = ALLOWED_SCANS | HOSTNAME_SCANS if has_hostnames else ALLOWED_SCANS
        assert scans, "the allowed scans were not recorded"
        assert [stack for stack in scans if allowed.isdisjoint(stack)] == []

    with create_world(Settings(seed=1, managers=1, workers=0)) as world:
        world.loop.run(run(world))
