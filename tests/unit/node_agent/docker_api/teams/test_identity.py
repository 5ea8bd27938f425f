"""Which certificates are accepted, and how the others are refused, for clients of any version."""

import asyncio
import ssl

import pytest

from manager.ca.user_ca import compute_issue_time, create_user_ca, get_user_ca, issue_user_certificate
from node_agent.docker_api.http.exchange import Exchange
from node_agent.docker_api.http.listeners import bind_tcp
from node_agent.docker_api.http.messages import ApiRequest, EnginePassthrough, Peer
from node_agent.docker_api.http.server import ApiServer
from node_agent.docker_api.teams.identity import authenticate_request
from shoal_common.api.access.teams import Team, TeamRole, Teams
from shoal_common.api.errors import Unauthorized
from shoal_common.http.protocol import Headers
from testkit.snapshots import new_cluster

SECOND = 1_000_000_000
REMOVED = 1_800_000_000.7


def test_a_certificate_counts_in_the_second_of_a_removal() -> None:
    made = create_user_ca(cluster_id="c", now=REMOVED - 10, serial=1)
    team = Team(name="shop", stacks=("shop",), members={"ann": TeamRole.VIEW})
    teams = Teams(
        teams=(team,), certificate=made.certificate, key=made.key, revoked={"ann": int(REMOVED * SECOND)}
    )

    def shows(issued: float) -> str:
        given = issue_user_certificate(get_user_ca(teams), "ann", now=issued, lifetime=100, serial=2)
        peer = Peer(certificate=ssl.PEM_cert_to_DER_cert(given.certificate))
        return authenticate_request(new_cluster(teams=teams), peer, Headers([]), now=0).user

    with pytest.raises(Unauthorized):
        shows(REMOVED - 0.1)
    assert shows(compute_issue_time(teams, "ann", REMOVED + 0.1)) == "ann"


def test_an_expired_certificate_says_so() -> None:
    made = create_user_ca(cluster_id="c", now=REMOVED, serial=1)
    given = issue_user_certificate(made, "ann", now=REMOVED, lifetime=100, serial=2)
    cluster = new_cluster(teams=Teams(certificate=made.certificate, key=made.key))
    peer = Peer(certificate=ssl.PEM_cert_to_DER_cert(given.certificate))
    assert authenticate_request(cluster, peer, Headers([]), now=int((REMOVED + 99) * SECOND)).user == "ann"
    with pytest.raises(Unauthorized, match=r"2027-01-15.*shoal user cert ann"):
        authenticate_request(cluster, peer, Headers([]), now=int((REMOVED + 100) * SECOND))


async def test_a_person_is_checked_before_the_version_of_the_client() -> None:
    """Docker's newest client keeps a version that we do not support if its first request is refused."""

    class Door:
        async def forward(
            self, exchange: Exchange, request: ApiRequest, passthrough: EnginePassthrough
        ) -> None:
            raise Unauthorized("show who you are")

    listening = bind_tcp("127.0.0.1", 0)
    running = asyncio.ensure_future(ApiServer([], Door(), reserved_paths=frozenset()).run([listening]))
    reader, writer = await asyncio.open_connection(*listening.sock.getsockname())
    writer.write(b"GET /v1.99/services HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
    said = await reader.read()
    writer.close()
    running.cancel()
    await asyncio.wait([running])
    assert b"401" in said.splitlines()[0]
    assert b"show who you are" in said
