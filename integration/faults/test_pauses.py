"""A node that is away for a short time keeps its tasks, its running job and its volume."""

import time

import pytest

from integration.faults.rig import managers_but, running, state_of
from testkit.pause_drill import PORTS, PauseDrill
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]


@pytest.mark.parametrize("role", ["worker", pytest.param("leader", marks=pytest.mark.soak)])
def test_pause_and_link_cut_replace_nothing(cluster, role, down_after):
    leader = cluster.leader()
    manager, victim = managers_but(cluster, leader)[0], leader if role == "leader" else cluster.daemons["w2"]
    drill = PauseDrill(cluster, manager, victim)
    before = running(cluster)

    with drill.visiting() as visits:
        with drill.paused():
            time.sleep(12)
        assert not drill.wait_for_recovery()
    assert {visit.service for visit in visits} == set(PORTS)
    assert not [visit for visit in visits if not visit.node]

    down_after("10m")  # only the extra copy can bring `web` back, however slow this machine is
    with drill.unplugged():
        drill.wait_for_answer("web", manager)
        wait_until(lambda: all(drill.visit("spread").node for _ in range(30)), what="traffic avoids the node")
        assert state_of(manager, victim.name) == "disconnected"
        assert "node_silent" in str(manager.get("/shoal/status"))
    assert not drill.wait_for_recovery()
    for service in PORTS:
        drill.wait_for_answer(service, victim)
    assert running(cluster) == before
