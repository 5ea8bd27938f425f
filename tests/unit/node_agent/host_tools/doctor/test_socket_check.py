"""Who answers where Docker's clients expect their daemon, and what to type if that is not who should."""

import pytest

from node_agent.host_tools.doctor.facts import DaemonFacts, HostFacts, SocketFacts
from node_agent.host_tools.doctor.findings import OK, WARN, Finding
from node_agent.host_tools.doctor.gather_socket import has_stale_socket_mount
from node_agent.host_tools.doctor.socket_check import check_docker_socket
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("doctor")

PATH, MOVED = "/var/run/docker.sock", "/var/run/docker-engine.sock"
GIVEN = SocketFacts(
    path=PATH, is_granted=True, is_ours=True, is_responding=True, exists=True, moved_path=MOVED
)


def found(socket: SocketFacts, *, runs: bool = True) -> list[Finding]:
    return list(
        check_docker_socket(
            HostFacts(
                docker_socket=socket, daemon=DaemonFacts(pid=int(runs), command="shoald --data-root /srv")
            )
        )
    )


def test_a_path_that_is_ours_is_well_and_the_engines_socket_is_named() -> None:
    [one] = found(GIVEN)
    assert one.level == OK
    GOLDEN.check("socket: taken over", one.text)


@pytest.mark.parametrize(
    ("socket", "case"),
    [
        (SocketFacts(path=PATH, exists=True, is_engine_socket=True), "engine"),
        (SocketFacts(path=PATH, exists=True), "other daemon"),
        (SocketFacts(path=PATH), "free"),
        (
            SocketFacts(path=PATH, exists=True, is_ours=True, is_served=True),
            "configured",
        ),
    ],
)
def test_a_host_that_never_gave_it_away_has_nothing_to_mend(socket: SocketFacts, case: str) -> None:
    [one] = found(socket)
    assert one.level == OK
    GOLDEN.check(f"socket: {case}", one.text)


@pytest.mark.parametrize(
    ("socket", "runs", "cure"),
    [
        (
            SocketFacts(path=PATH, is_granted=True, exists=True, is_engine_socket=True),
            True,
            "shoald docker-socket take",
        ),
        (SocketFacts(path=PATH, is_granted=True), True, "engine"),
        (
            SocketFacts(path=PATH, is_granted=True, is_ours=True, exists=True),
            False,
            "shoald --data-root /srv docker-socket give-back",
        ),
        (
            SocketFacts(path=PATH, is_ours=True, exists=True, is_responding=True),
            True,
            "shoald docker-socket give-back",
        ),
    ],
    ids=["the engine took it back", "nobody is there", "our daemon is away", "is not in force"],
)
def test_what_is_half_done_is_a_warning_with_its_cure(socket: SocketFacts, runs: bool, cure: str) -> None:
    [one] = found(socket, runs=runs)
    assert (one.level, cure in one.remediation) == (WARN, True)


def test_containers_that_have_the_old_socket_are_named_with_what_restarts_them() -> None:
    socket = SocketFacts(
        path=PATH,
        is_granted=True,
        is_ours=True,
        is_responding=True,
        containers=("portainer", "cron"),
        services=("traefik",),
    )
    _, one = found(socket)
    assert one.text.endswith(": portainer, cron, service traefik")
    assert (
        one.remediation == "docker restart portainer cron; on a manager: shoal service update --force traefik"
    )


@pytest.mark.parametrize(
    ("root", "another"),
    [("/shoal/shoal.sock", False), ("/docker-engine.sock", True), ("/docker.sock//deleted", True)],
)
def test_a_container_that_mounted_another_socket_is_told_by_its_mounts(root: str, another: bool) -> None:
    mounts = (
        f"601 588 0:45 / /proc rw - proc proc rw\n622 588 0:23 {root} /run/docker.sock rw,nosuid - tmpfs "
        "tmpfs rw,mode=755\n"
    )
    assert has_stale_socket_mount(mounts, ["/var/run/docker.sock"], "/run/shoal/shoal.sock") is another
