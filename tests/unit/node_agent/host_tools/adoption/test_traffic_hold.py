"""Who is waited for before tasks stand still."""

from node_agent.host_tools.adoption.traffic_hold import HeldTask, count_client_connections
from worker.data_plane.kernel.connections import TcpSocket


def test_callers_of_published_ports_are_waited_for_and_other_tasks_are_not() -> None:
    def at(address: str, port: int = 80, state: str = "01") -> TcpSocket:
        return TcpSocket(address=address, port=port, remote="10.9.9.9", state=state)

    task = HeldTask(pid=7, overlays=frozenset({"10.0.5.3"}), is_on_swarm=True)
    listening = TcpSocket(address="0.0.0.0", port=80, remote="0.0.0.0", state="0A")
    sockets = [
        listening,
        at("10.0.0.4"),
        at("172.18.0.3"),
        at("10.0.5.3"),
        at("127.0.0.1"),
        at("172.18.0.3", port=40000),
        at("10.0.0.4", state="06"),
    ]
    assert count_client_connections(task, sockets) == 2
    assert count_client_connections(task, sockets[1:]) == 0
