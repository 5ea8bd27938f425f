"""Controllers defer only the new services that need no work, and a wrong decision delays work only briefly."""

from random import Random

import pytest
from msgspec.structs import replace

from manager.allocator.controller import Allocator
from manager.dispatcher.usages import UsageCache
from manager.load.autoscaler.controller import Autoscaler
from manager.loops.leader_loop import MAX_DEFERRAL, MAX_DEFERRED_ENTRIES, NEVER, LeaderLoop, StoreDelta
from manager.orchestrator.secret_versions.controller import SecretVersionController
from manager.store.store import Store
from manager.volumes.claim_controller import ClaimController
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put, Remove
from shoal_common.api.objects import Node, Service
from shoal_common.api.services.autoscale import AUTOSCALER_LABEL, AUTOSCALER_MAX_LABEL, AUTOSCALER_MIN_LABEL
from shoal_common.api.services.secret_versions import DataVersions
from shoal_common.api.specs import ServiceSpec
from shoal_common.api.states import Kind
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import apply_changes
from tests.sim.services import _REFERENCE_STATE, KEYS, add_setting, build_service

CONTROLLERS = {
    "allocator": lambda _: Allocator(),
    "autoscaler": lambda clock: Autoscaler(clock, UsageCache()),
    "claims": lambda _: ClaimController(),
    "secret versions": SecretVersionController,
}
LABELS = (
    {"traefik.enable": "true", "traefik.http.routers.web.rule": "Host(`example.org`)"},
    {AUTOSCALER_LABEL: "true", AUTOSCALER_MIN_LABEL: "1", AUTOSCALER_MAX_LABEL: "3"},
)


def generate_service(name, rng):
    definition = {"image": rng.choice(["app"] * 8 + ["traefik", "autoscaler"]), "replicas": rng.randrange(3)}
    common = ["network", "port", "files", "web", "autoscale"] * 20
    for key in rng.choices([*KEYS, *common], k=rng.choice((0, 1, 2))):
        definition = add_setting(name, definition, key, rng, ())
    spec, extensions = build_service(name, definition)
    if rng.random() < 0.2:
        spec = replace(spec, labels=rng.choice(LABELS))
    return Service(id=name, spec=spec, extensions=extensions)


def run_pass(controller, snapshot, before):
    controller.on_change(snapshot, before and StoreDelta(before, snapshot.changes_since(before)))
    keys = controller.dequeue(100)
    return tuple(controller.plan(snapshot, keys).changes) if keys else ()


@pytest.mark.slow
@pytest.mark.parametrize("name", CONTROLLERS)
def test_deferred_service_would_have_caused_no_work(name):
    token = _REFERENCE_STATE.secrets["token"]
    rotated = Put(
        object=replace(token, spec=replace(token.spec, data=b"1"), versions=DataVersions(number=2)),
        base=token.version,
    )
    initial, decisions = apply_changes(_REFERENCE_STATE, rotated), set()
    for seed in range(100):
        rng, controller, snapshot = Random(seed), CONTROLLERS[name](ManualClock()), initial
        run_pass(controller, snapshot, None)
        for number in range(3):
            before, service = snapshot, generate_service(f"s{seed}x{number}", rng)
            snapshot = apply_changes(before, Put(object=service))
            is_deferred, deadline = controller.can_defer(service), controller.next_deadline
            changes = run_pass(controller, snapshot, before)
            assert not is_deferred or (changes, controller.next_deadline) == ((), deadline), f"seed {seed}"
            decisions.add(is_deferred)
    assert decisions == {True, False}


class Recorder:
    """Defers every service but `urgent`, and records the services that it is told about."""

    name, tables, next_deadline = "recorder", ("services", "nodes"), NEVER

    def __init__(self):
        self.seen = set()

    def can_defer(self, service):
        return service.id != "urgent"

    def on_change(self, _snapshot, delta):
        self.seen.update(delta.changes.services if delta else ())

    def resync(self, _snapshot):
        pass

    def dequeue(self, _limit):
        return ()


def create(name):
    return Put(object=Service(id=name, spec=ServiceSpec(name=name)))


@pytest.mark.parametrize(
    ("changes", "seconds"),
    [
        ([], MAX_DEFERRAL),
        ([create("urgent")], 0),
        ([Put(object=Node(id="node"))], 0),
        ([Remove(kind=Kind.SERVICE, id="second")], 0),
        ([create(f"s{number}") for number in range(MAX_DEFERRED_ENTRIES)], 0),
    ],
    ids=["time", "urgent service", "other table", "removal", "many entries"],
)
async def test_deferred_services_reach_the_controller(changes, seconds):
    clock, store, recorder = ManualClock(), Store(), Recorder()
    proposer = MemoryProposer(store, clock)
    async with background(LeaderLoop(recorder, store, proposer, clock).run):
        for name in ("first", "second"):
            await clock.advance(0.05)
            await proposer.propose([create(name)])
        await clock.advance(0)
        assert not recorder.seen
        for change in changes:
            await proposer.propose([change])
        await clock.advance(seconds)
        assert {"first", "second"} <= recorder.seen
