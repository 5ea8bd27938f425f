"""What a host waits for before its tasks go on."""

from node_agent.host_tools.adoption.cutover import count_unattached, count_unready_tasks, count_unserved_ports
from shoal_common.api.network.endpoint import Backend, ServiceEndpoint
from shoal_common.api.specs import PortConfig
from worker.data_plane.plan.node_state import EndpointView, LocalTask, NodeNetworkState


def known(*, ready: bool) -> NodeNetworkState:
    here, there = (
        Backend(task_id=task, node_id=node, ready=ready) for task, node in (("t1", "n1"), ("t2", "n2"))
    )
    web = ServiceEndpoint(
        service_id="s1",
        name="web",
        ports=(PortConfig(published_port=8080, target_port=80),),
        backends=(here, there),
    )
    return NodeNetworkState(
        view=EndpointView(services={"s1": web}), tasks={"t1": LocalTask(task_id="t1", service_id="s1", pid=7)}
    )


def test_its_own_tasks_have_to_be_on_the_new_networks() -> None:
    assert count_unattached(known(ready=False), [7]) == 0
    assert count_unattached(known(ready=False), [7, 8]) == 1


def test_those_of_other_hosts_have_to_be_found_but_not_one_that_has_ended() -> None:
    assert count_unready_tasks(known(ready=False), {"t1", "t2", "ended"}) == 2
    assert count_unready_tasks(known(ready=True), {"t1", "t2", "ended"}) == 0


def test_published_ports_have_to_lead_somewhere() -> None:
    assert count_unserved_ports(known(ready=False), [8080]) == 1
    assert count_unserved_ports(known(ready=True), [8080, 9090]) == 1
