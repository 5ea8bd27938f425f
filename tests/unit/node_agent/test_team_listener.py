"""The team API's certificate is ready when a client connects, and covers the addresses that clients use."""

import asyncio
import ssl
import time
from functools import partial
from itertools import count

import pytest

from manager.ca.user_ca import create_user_ca
from node_agent.docker_api.http.server import ApiServer
from node_agent.listeners.manager_requests import LocalManagerRequests
from node_agent.listeners.metrics_endpoint import NotFoundUpstream
from node_agent.listeners.team_listener import RENEW_AFTER, TeamSockets, list_client_hosts
from node_agent.process import system
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.access.teams import Teams
from shoal_common.api.network.wireguard import WireGuardStatus
from shoal_common.api.objects import Node
from shoal_common.api.reports import NodeDescription
from testkit.ports import free_port
from testkit.snapshots import new_cluster, snapshot_with


async def test_certificate_is_issued_and_renewed_for_the_next_connection(monkeypatch):
    authority = create_user_ca(cluster_id="c", now=time.time(), serial=1)
    trust = ssl.create_default_context(cadata=authority.certificate)
    snapshot, clock = None, ManualClock()
    clock.wall = time.time_ns
    monkeypatch.setattr(system, "generate_serial", count(2).__next__)
    (listener,) = TeamSockets([f"tcp://127.0.0.1:{free_port('127.0.0.1')}"]).build_listeners(
        lambda: snapshot, tuple, clock, LocalManagerRequests(None, None, None, clock).issue_team_certificate
    )

    async def fetch_serial():
        _, writer = await asyncio.open_connection(*listener.sock.getsockname(), ssl=trust)
        serial = writer.get_extra_info("peercert")["serialNumber"]
        writer.transport.abort()
        return int(serial, 16)

    async with background(partial(ApiServer([], NotFoundUpstream("")).run, [listener])):
        with pytest.raises(ssl.SSLError):
            await fetch_serial()
        teams = Teams(certificate=authority.certificate, key=authority.key)
        snapshot = snapshot_with(new_cluster(teams=teams))
        assert [await fetch_serial(), await fetch_serial()] == [2, 2]
        await clock.advance(RENEW_AFTER)
        assert await fetch_serial() == 3


def test_only_the_nodes_own_endpoints_are_listed():
    endpoints = ("[2001:db8::7]:51820", "m1.example.org:51820", "bücher.example.org:51820")
    status = WireGuardStatus(key="k", endpoints=endpoints, private_endpoints=("10.0.0.7:51820",))
    snapshot = snapshot_with(Node(id="n1", description=NodeDescription(wireguard=status)), Node(id="n2"))
    assert list_client_hosts(snapshot, "n1") == ["m1.example.org", "2001:db8::7", "10.0.0.7"]
    assert list_client_hosts(snapshot, "n2") == list_client_hosts(None, "") == []
