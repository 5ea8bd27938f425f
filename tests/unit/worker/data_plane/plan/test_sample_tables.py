"""The samples have a rule, and a map, of each kind that tables of ours can have: else hosts that refuse one
would pass for able.
"""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from worker.data_plane.kernel.probes import build_sample_node_table, build_sample_sandbox_table
from worker.data_plane.plan.desired import NodeRules
from worker.data_plane.plan.published_ports import PortConflicts, PublishedPort, Topology
from worker.data_plane.plan.tables import Table, collect_elements
from worker.data_plane.plan.vip import VipBackends, build_vip_table, build_vip_translation

LOCAL = ("10.0.1.2", "10.0.1.3", "10.0.1.4")
REMOTE = {"10.96.0.2": 2, "10.96.0.3": 1}


def kinds(table: Table) -> set[str]:
    """Rules and declarations without the names and numbers in them."""
    rules = {f"{chain.hook}: {rule}" for chain in table.chains.values() for rule in chain.rules}
    lookups = {lookup.type for lookup in table.sets.values()}
    elements = {
        f"{lookup.type}: {key} {value}"
        for name, lookup in table.sets.items()
        for key, value in collect_elements(table, name).items()
    }
    return {_kind(one) for one in rules | lookups | elements}


def _kind(rule: str) -> str:
    for found, word in (
        (r"(\b|_)[nlr]_\w+", "OWN"),
        (r"\b(sctp|tcp|udp)\b", "PROTOCOL"),
        (r"\b(..:){5}..\b|0x[0-9a-f]+|\b\d[\d.-]*(/\d+)?", "NUMBER"),
        (r'"sb-\w+"', "BRIDGE"),
        (r"\{.*\}", "{...}"),
    ):
        rule = re.sub(found, word, rule)
    return rule


def some(*values: str) -> st.SearchStrategy[tuple[str, ...]]:
    return st.lists(st.sampled_from(values), unique=True).map(tuple)


@st.composite
def published(draw: st.DrawFn, number: int) -> PublishedPort:
    local, remote = draw(some(*LOCAL)), {node: REMOTE[node] for node in draw(some(*REMOTE))}
    web = draw(st.booleans())
    return PublishedPort(
        protocol="tcp" if web else draw(st.sampled_from(("tcp", "udp", "sctp"))),
        port=number,
        target=80,
        host_ip=draw(st.sampled_from(("", "192.0.2.1"))),
        local=local,
        draining=draw(some("10.0.1.9")),
        remote=remote,
        prefer_local=draw(st.booleans()),
        affinity_backends={place: place for place in (*local, *remote)} if draw(st.booleans()) else {},
        web=web,
        sticky_slots=dict(enumerate((*local, *remote))) if web and draw(st.booleans()) else {},
    )


@st.composite
def node_rules(draw: st.DrawFn) -> NodeRules:
    bridges = draw(some("sb-one", "sb-two"))
    return NodeRules(
        mark_base=draw(st.integers(2, 20)),
        vxlan_port=4789,
        vnis=draw(st.sampled_from(((), (4096,), (4096, 4097)))),
        crypt_port=draw(st.sampled_from((0, 4790))),
        nodes=draw(some("192.0.2.1", "192.0.2.2")),
        bridges=bridges,
        topology=Topology(
            mesh_address_by_number=draw(st.sampled_from(({}, {2: "10.96.0.2"}))),
            subnets=draw(some("10.0.1.0/24")),
            egress_subnets=draw(some("10.0.1.0/24")),
            internal_bridges=bridges[:1],
            gateways=dict(zip(("10.0.1.1", "10.0.2.1"), bridges, strict=False)),
            non_mesh_nodes=draw(some("192.0.2.4")),
            mesh_subnet=draw(st.sampled_from(("", "10.96.0.0/20"))),
        ),
        conflicts=PortConflicts(
            in_use_at=frozenset(draw(st.sampled_from(((), (("127.0.0.53", "udp", 80),)))))
        ),
    )


@pytest.mark.slow
@given(node_rules(), st.tuples(*map(published, (80, 81, 82))), st.integers(0, 3))
def test_of_what_a_node_may_have(wanted: NodeRules, ports: tuple[PublishedPort, ...], count: int) -> None:
    assert kinds(wanted.build_table(ports[:count])) <= kinds(build_sample_node_table())


@pytest.mark.slow
@given(
    st.lists(st.tuples(some(*LOCAL), some(*LOCAL), st.booleans()), max_size=4),
    st.sampled_from(("", "10.0.1.1")),
)
def test_of_what_a_sandbox_may_have(
    services: list[tuple[tuple[str, ...], tuple[str, ...], bool]], name_server: str
) -> None:
    choices = {
        f"10.0.1.{place}": VipBackends(ready=each, preferred=near, has_affinity=affine)
        for place, (each, near, affine) in enumerate(services, 100)
    }
    table = build_vip_table(
        {vip: build_vip_translation(vip, choice) for vip, choice in choices.items()}, dns_server=name_server
    )
    assert kinds(table) <= kinds(build_sample_sandbox_table())
