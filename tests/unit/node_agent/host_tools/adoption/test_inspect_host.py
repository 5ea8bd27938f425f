"""Which containers of a host the move has to think of, though they are no tasks."""

from node_agent.host_tools.adoption.inspect_host import StandaloneContainer, find_standalone_containers


def test_tasks_are_left_to_the_swarm() -> None:
    networks = {"NetworkSettings": {"Networks": {"front": {}, "bridge": {}}}}
    containers = [
        {
            "Id": "1",
            "Names": ["/web.1.x"],
            "Labels": {"com.docker.swarm.task.id": "x"},
            "Mounts": [],
            **networks,
        },
        {"Id": "2", "Names": ["/probe"], "Labels": {}, "Mounts": [], **networks},
        {
            "Id": "3",
            "Names": None,
            "Labels": None,
            "Mounts": [{"Source": "/run/docker.sock"}],
            "NetworkSettings": {"Networks": {}},
        },
    ]
    found = find_standalone_containers(containers, {"front"}, {"/run/docker.sock"})
    assert found == (
        StandaloneContainer(name="probe", networks=("front",), has_socket=False),
        StandaloneContainer(name="3", networks=(), has_socket=True),
    )
