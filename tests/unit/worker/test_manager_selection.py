"""Which manager a node asks next."""

from shoal_common.api.assignment import ManagerAddr
from worker.session import ManagerSelector

ONE, TWO, THREE = (
    ManagerAddr(node_id=f"m{number}", addr=f"192.0.2.{number}:2377", leader=number == 2)
    for number in (1, 2, 3)
)


def test_the_leader_is_asked_first_and_then_each_of_the_others() -> None:
    choice = ManagerSelector((ONE, TWO, THREE))
    assert [choice.next() for _ in range(4)] == [TWO, ONE, THREE, TWO]


def test_the_one_that_was_lost_is_asked_last_though_it_led() -> None:
    choice = ManagerSelector((ONE, TWO, THREE))
    assert choice.next() == TWO
    choice.mark_lost(TWO.addr)
    assert [choice.next() for _ in range(3)] == [ONE, THREE, TWO]


def test_a_redirection_is_followed_once_also_to_a_manager_that_is_not_known() -> None:
    choice = ManagerSelector((ONE, TWO))
    choice.set_leader_hint("192.0.2.9:2377")
    assert choice.next() == ManagerAddr(node_id="", addr="192.0.2.9:2377")
    choice.set_leader_hint(ONE.addr)
    assert [choice.next(), choice.next()] == [ONE, TWO]


def test_managers_are_never_forgotten_over_an_empty_list() -> None:
    choice = ManagerSelector(())
    assert choice.next() is None
    choice.update((ONE,))
    choice.update(())
    assert choice.next() == ONE


def test_a_managers_own_node_asks_it_first_once_the_leader_is_lost() -> None:
    """It knows at once who leads next, and may be that one."""
    choice = ManagerSelector((ONE, TWO, THREE), node_id=THREE.node_id)
    assert choice.next() == TWO
    choice.mark_lost(TWO.addr)
    assert choice.next() == THREE
