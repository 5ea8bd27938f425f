"""What could not be had of the old swarm is said, with what helps."""

from node_agent.host_tools.adoption.hosts import Host, HostStepError
from node_agent.host_tools.adoption.old_swarm import OldSwarm
from node_agent.host_tools.adoption.swarm_export import describe_missing_data

SWARM = OldSwarm(
    taken_at=0,
    info={},
    swarm={},
    secrets=[
        {"ID": "1", "Spec": {"Name": "there"}},
        {"ID": "2", "Spec": {"Name": "vault", "Driver": {"Name": "safe"}}},
        {"ID": "3", "Spec": {"Name": "torn", "Templating": {"Name": "golang"}}},
    ],
    services=[{"ID": "s1", "Spec": {"Name": "web"}}, {"ID": "s2", "Spec": {"Name": "idle"}}],
)
HOST = Host(node_id="n1", name="far", address="10.0.0.9")


def test_nothing_is_said_when_all_is_there() -> None:
    everything = {"1": b"", "2": b"", "3": b""}
    assert not list(describe_missing_data(SWARM, everything, {HOST: {}}, {"s1": (0, ""), "s2": (3, "x")}))


def test_each_thing_that_is_missing_is_named() -> None:
    said = list(
        describe_missing_data(
            SWARM, {"1": b"x"}, {HOST: HostStepError("far (10.0.0.9): no route")}, {"s1": (0, "")}
        )
    )
    words = (
        "secret vault: it is stored by plugin safe",
        "secret torn: Docker cannot",
        "10.0.0.9): no route",
        "credentials for service idle:",
    )
    assert [word in line for word, line in zip(words, said, strict=True)] == [True] * 4


def test_services_that_lack_the_same_are_named_in_one_line() -> None:
    everything = {"1": b"", "2": b"", "3": b""}
    (line,) = describe_missing_data(SWARM, everything, {HOST: {}}, {})
    assert "credentials for services idle, web:" in line
