"""How long a node waits for a silent manager."""

from collections.abc import AsyncIterator, Callable

from node_agent.manager_client import make_session_dialer
from shoal_common.api.assignment import FromNode, ManagerAddr, ManagersChanged, ToNode, Welcome
from shoal_common.api.states import Role

MANAGERS = tuple(ManagerAddr(node_id=name, addr=f"{name}:2377") for name in ("m1", "m2"))


class FakeRemotes:
    """A manager that answers with two messages, and notes how patient its node is before and after each."""

    def __init__(self) -> None:
        self.patience: list[float] = []

    def get_client(self, _: str) -> FakeRemotes:
        return self

    async def exchange(
        self, _: object, requests: AsyncIterator[FromNode], *, keepalive_timeout: Callable[[], float]
    ) -> AsyncIterator[ToNode]:
        self.patience.append(keepalive_timeout())
        yield Welcome(session="s", heartbeat_ms=1000, managers=MANAGERS[:1], role=Role.WORKER)
        self.patience.append(keepalive_timeout())
        yield ManagersChanged(managers=MANAGERS, role=Role.WORKER)
        self.patience.append(keepalive_timeout())


async def test_only_a_manager_that_others_can_replace_is_given_up_soon() -> None:
    remotes = FakeRemotes()
    async with make_session_dialer(remotes)(MANAGERS[0]) as stream:  # type: ignore[arg-type]
        assert len([message async for message in stream.received()]) == 2
    assert remotes.patience == [15, 15, 3]
