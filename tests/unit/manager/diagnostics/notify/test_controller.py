"""The leader's loop: what it told is stored, the next leader continues there, and no failure ends the
leadership.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from itertools import count
from random import Random

from msgspec.structs import replace

from manager.diagnostics.notify.controller import MAX_REJECTIONS_UNVERIFIED, Notifier, send_test_notifications
from manager.diagnostics.notify.delivery import DeliveryError
from manager.load.utilization_history import Forecast
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from shoal_common.aio.supervise import background
from shoal_common.api.access.teams import Team, Teams
from shoal_common.api.changes import Put, Remove
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.errors import StaleSnapshot
from shoal_common.api.objects import Network, Node, NodeStatus, Secret, Service
from shoal_common.api.operations.notifications import NOTIFY_LABEL, Notification, ReceiverAddress
from shoal_common.api.reports import NodeDescription
from shoal_common.api.specs import NetworkSpec, SecretSpec, ServiceSpec
from shoal_common.api.states import Kind, NodeState
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import new_cluster
from tests.remedies.admission import status
from tests.sim.virtual_time import SkippingClock
from tests.unit.manager.assertions import assert_problem, assert_wording
from tests.unit.manager.rejecting_proposer import RefusingProposer


def identify(notice):
    return " ".join((notice.type_key, *notice.ids))


class Rig:
    def __init__(self) -> None:
        self.clock, self.store, self._ids = SkippingClock(), Store(), map(str, count())
        self.proposer = MemoryProposer(self.store, self.clock)
        self.got: list[tuple[str, str]] = []
        self.fails: Exception | None = None
        self.refuses: dict[str, Exception] = {}
        """What it refuses, by a word in the first title."""
        self.refused = 0
        self.forecasts: Sequence[Forecast] = ()

    async def send(self, to: ReceiverAddress, message: Notification, at: int) -> str:
        if self.fails is not None:
            raise self.fails
        titles = "".join(notice.title for notice in message.firing)
        if refusal := next((refusal for word, refusal in self.refuses.items() if word in titles), None):
            self.refused += 1
            raise refusal
        self.got += [(to.display_name, f"+{identify(one)}") for one in message.firing] + [
            (to.display_name, f"-{identify(one)}") for one in message.resolved
        ]
        return "ok"

    async def found(self, receivers: str) -> None:
        spec = ClusterSpec(labels={NOTIFY_LABEL: receivers})
        secret = Secret(id="s", spec=SecretSpec(name="ops", data=b"https://chat.example/hunter2\r\n"))
        await self.proposer.propose(
            [
                Put(object=new_cluster(spec=spec)),
                Put(object=secret),
                Put(object=Node(id="w1")),
            ]
        )

    async def turn(self, state: NodeState) -> None:
        node = self.store.snapshot.nodes["w1"]
        after = replace(node, description=NodeDescription(hostname="w1"), status=NodeStatus(state=state))
        await self.proposer.propose([Put(object=after, base=node.version)])

    @asynccontextmanager
    async def led(self, *, refusals: int = 0, images_take: float = 0) -> AsyncIterator[None]:
        """`images_take`: seconds that the nodes need to say which images they have."""
        proposer = RefusingProposer(self.proposer, StaleSnapshot, refusals)

        async def no_lost_images(_: Snapshot) -> Sequence[str]:
            await self.clock.sleep(images_take)
            return ()

        notifier = Notifier(
            store=self.store,
            proposer=proposer,
            clock=self.clock,
            rng=Random(0),
            generate_id=lambda: next(self._ids),
            send=self.send,
            lost_images=no_lost_images,
            forecasts=lambda: self.forecasts,
        )
        async with background(notifier.run):
            await self.clock.advance(0)
            yield


async def test_a_team_is_told_of_its_own_services_only() -> None:
    rig = Rig()
    services = [
        Service(id=name, spec=ServiceSpec(name=name), pending_reason="no port is free")
        for name in ("shop_web", "bank_web")
    ]
    shop = Team(name="shop", stacks=("shop",), notify=("https://shop.example",))
    spec = ClusterSpec(labels={NOTIFY_LABEL: "https://all.example"})
    cluster = new_cluster(spec=spec, teams=Teams(teams=(shop,)))
    await rig.proposer.propose([Put(object=cluster), *(Put(object=service) for service in services)])
    async with rig.led():
        await rig.clock.advance(60)
    told = {
        to: str([said for place, said in rig.got if place == to]) for to in ("all.example", "shop.example")
    }
    assert "bank_web" in told["all.example"]
    assert "shop_web" in told["shop.example"]
    assert "bank" not in told["shop.example"]
    number = len(rig.got)
    async with rig.led():
        await rig.clock.advance(60)
    assert len(rig.got) == number, "the next leader knows what was told"


async def test_the_next_leader_tells_the_end_of_what_the_first_told() -> None:
    rig = Rig()
    await rig.found("secret:ops")
    async with rig.led(refusals=2):
        await rig.turn(NodeState.DOWN)
        await rig.clock.advance(60)
    down = ("chat.example", "+node-down w1")
    assert rig.got == [down]
    async with rig.led():
        await rig.clock.advance(60)
        assert rig.got == [down]
        await rig.turn(NodeState.READY)
        await rig.clock.advance(60)
    async with rig.led():
        await rig.clock.advance(60)
    assert rig.got == [down, ("chat.example", "-node-down w1")]


async def test_a_message_that_was_taken_is_not_sent_again_by_the_next_leader_although_nodes_answer_slowly() -> (
    None
):
    rig = Rig()
    await rig.found("secret:ops")
    await rig.turn(NodeState.DOWN)
    async with rig.led(images_take=3):
        while not rig.got:
            await rig.clock.advance(0.1)
    async with rig.led():
        await rig.clock.advance(60)
    assert rig.got == [("chat.example", "+node-down w1")]


async def test_nothing_is_written_while_nobody_is_to_be_told() -> None:
    rig = Rig()
    await rig.found("")
    version = rig.store.snapshot.version
    async with rig.led():
        await rig.clock.advance(60)
    assert rig.store.snapshot.version == version


async def test_who_does_not_take_it_is_named_in_the_status_and_tried_again() -> None:
    rig = Rig()
    await rig.found("secret:ops")
    rig.fails = DeliveryError("404 no_service")
    async with rig.led():
        await rig.turn(NodeState.DOWN)
        await rig.clock.advance(60)
        (said,) = (
            one for one in status(rig.store.snapshot, at=0).problems if one.type_key.startswith("notify")
        )
        assert (said.code, said.reason) == ("notification_failed", "404 no_service")
        assert_wording("problems", "notification failed", (said.title, said.context))
        rig.fails = RuntimeError("a mistake of ours")
        await rig.clock.advance(300)
        rig.fails = None
        await rig.clock.advance(1000)
        assert rig.got == [("chat.example", "+node-down w1")]
        assert not any(one.type_key.startswith("notify") for one in status(rig.store.snapshot, at=0).problems)


async def test_nothing_is_sent_before_the_time_of_retry_after() -> None:
    rig = Rig()
    await rig.found("secret:ops")
    rig.refuses = {"w1": DeliveryError("429 slow down", retry_after=120)}
    async with rig.led():
        await rig.turn(NodeState.DOWN)
        while not rig.refused:
            await rig.clock.advance(1)
        rig.refuses = {}
        await rig.clock.advance(118)
        assert rig.got == []
        await rig.clock.advance(10)
        assert len(rig.got) == 1


async def test_what_is_refused_for_good_holds_up_nothing_and_is_dropped() -> None:
    rig = Rig()
    await rig.found("secret:ops")
    rig.refuses = {"w1 is down": DeliveryError("400 no such thing", is_permanent=True)}
    async with rig.led():
        await rig.turn(NodeState.DOWN)
        await rig.clock.advance(60)
        assert (rig.got, rig.refused > 1) == ([], True)
        await rig.proposer.propose([Put(object=Node(id="w2", status=NodeStatus(state=NodeState.DOWN)))])
        await rig.clock.advance(60)
        assert len(rig.got) == 1
        await rig.clock.advance(900)
        (said,) = (
            one for one in status(rig.store.snapshot, at=0).problems if one.type_key.startswith("notify")
        )
        assert_problem(said, "notification_dropped", dropped=1)
        assert said.reason == "400 no such thing"
        tries = rig.refused
        await rig.clock.advance(900)
        assert rig.refused == tries


async def test_of_several_notices_only_the_refused_one_is_dropped() -> None:
    rig = Rig()
    await rig.found("secret:ops")
    rig.refuses = {"network-bad": DeliveryError("400 no such thing", is_permanent=True)}
    async with rig.led():
        for name in ("bad", "good"):
            network = Network(
                id=name, spec=NetworkSpec(name=f"network-{name}"), pending_reason="no free subnet"
            )
            await rig.proposer.propose([Put(object=network)])
        await rig.clock.advance(60)
        assert [alert for _, alert in rig.got if "no-addresses" in alert] == ["+no-addresses good"]
        (said,) = (
            one for one in status(rig.store.snapshot, at=0).problems if one.type_key.startswith("notify")
        )
        assert_problem(said, "notification_dropped", dropped=1)


async def test_a_receiver_that_refuses_everything_gets_some_tries_for_each_message(monkeypatch) -> None:
    monkeypatch.setattr("manager.diagnostics.notify.controller.POLL_INTERVAL", 30.0)
    rig = Rig()
    await rig.found("secret:ops")
    rig.refuses = {"": DeliveryError("404", is_permanent=True)}
    async with rig.led():
        await rig.turn(NodeState.DOWN)
        await rig.clock.advance(600)
        (said,) = (
            one for one in status(rig.store.snapshot, at=0).problems if one.type_key.startswith("notify")
        )
        assert said.code == "notification_failed"
        await rig.clock.advance(9_000)
        assert rig.refused == 2 * MAX_REJECTIONS_UNVERIFIED, "it is told that it refused one, too"


async def test_a_secret_that_is_mended_is_tried_at_once() -> None:
    rig = Rig()
    await rig.found("secret:ops")
    rig.fails = DeliveryError("404")
    async with rig.led():
        await rig.turn(NodeState.DOWN)
        await rig.clock.advance(2000)
        rig.fails = None
        secret = rig.store.snapshot.secrets["s"]
        await rig.proposer.propose([Remove(kind=Kind.SECRET, id="s")])
        (said,) = (
            one for one in status(rig.store.snapshot, at=0).problems if one.type_key.startswith("notify")
        )
        assert_wording("problems", "receiver secret missing", said.reason)
        await rig.proposer.propose(
            [Put(object=replace(secret, spec=replace(secret.spec, data=b"https://new.example/"), version=0))]
        )
        await rig.clock.advance(10)
        assert rig.got == [("new.example", "+node-down w1")]


async def test_a_try_says_what_each_answers() -> None:
    rig = Rig()
    await rig.found("https://a.example secret:gone")
    tried = await send_test_notifications(rig.send, rig.store.snapshot, rig.clock, id="t", requested_on="m1")
    assert tried == [
        ("a.example", True, "ok"),
        ("secret gone", False, "secret gone does not exist. Create it with the receiver URL as its content"),
    ]
