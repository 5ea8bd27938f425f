"""What only administrators may ask the swarm is closed to members of teams, until their view answers it."""

from node_agent.docker_api.resources.interfaces import AdminSwarm, Swarm
from node_agent.docker_api.teams.swarm import TeamSwarm


def questions(port: type) -> set[str]:
    return {name for name in dir(port) if not name.startswith("_")}


def test_members_get_the_port_for_everybody_and_nothing_of_the_other() -> None:
    for_administrators = questions(AdminSwarm) - questions(Swarm)
    assert {"manager", "join", "generate_secret"} <= for_administrators
    assert questions(Swarm) <= questions(TeamSwarm)
    assert not for_administrators & questions(TeamSwarm)
