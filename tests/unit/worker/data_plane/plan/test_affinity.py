"""Which backend a client stays with: few move when one goes, and no state has to be shared."""

from collections import Counter

from hypothesis import given, settings
from hypothesis import strategies as st

from worker.data_plane.plan.balancing import AFFINITY_BUCKETS, Pool, index_key

NAMES = st.sets(st.from_regex(r"[a-z0-9]{1,6}", fullmatch=True), min_size=2, max_size=12)


def assign_buckets(backends: dict[str, str]) -> dict[str, str]:
    elements = Pool(key="vip", has_affinity=True).with_backends(backends).elements
    return {key.removeprefix("vip . "): destination for key, destination in elements.items()}


def slots(names: set[str]) -> dict[str, str]:
    return assign_buckets({name: name for name in names})


@settings(max_examples=25)  # of thousands of hashes each
@given(NAMES, st.data())
def test_a_backend_that_goes_moves_its_own_clients_and_nobody_elses(
    names: set[str], data: st.DataObject
) -> None:
    gone = data.draw(st.sampled_from(sorted(names)))
    before, after = slots(names | {"-"}), slots(names - {gone} | {"-"})
    assert before.keys() == after.keys() == {index_key(slot) for slot in range(AFFINITY_BUCKETS)}
    assert {slot for slot in before if before[slot] != after[slot]} == {
        slot for slot, name in before.items() if name == gone
    }


@settings(max_examples=25)  # of thousands of hashes each
@given(NAMES, st.data())
def test_the_best_of_all_is_the_best_of_any_group_that_it_is_in(names: set[str], data: st.DataObject) -> None:
    group = data.draw(st.sets(st.sampled_from(sorted(names)), min_size=2))
    everyone, some = slots(names), slots(group)
    assert all(some[slot] == name for slot, name in everyone.items() if name in group)


def test_shares_are_about_equal_and_the_same_on_every_machine() -> None:
    shares = Counter(slots({f"10.0.0.{n}" for n in range(8)}).values())
    assert len(shares) == 8
    assert all(40 < share < 95 for share in shares.values()), shares
    three = slots({"a", "b", "c"})
    assert "".join(three[index_key(slot)] for slot in range(8)) == "bbabbbac", (
        "two versions in one cluster must agree"
    )


def test_where_a_backend_is_reached_is_told_and_does_not_decide() -> None:
    here = assign_buckets({"a": "10.0.0.1 . 80", "b": "10.96.0.2 . 8080"})
    assert {slot: place == "10.0.0.1 . 80" for slot, place in here.items()} == {
        slot: name == "a" for slot, name in slots({"a", "b"}).items()
    }
    assert assign_buckets({}) == {}
