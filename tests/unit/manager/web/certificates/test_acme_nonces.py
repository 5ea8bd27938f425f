"""Concurrent orders stay within the CA's limit on `newNonce` requests."""

import asyncio
import json
from itertools import count
from types import SimpleNamespace

import pytest

from manager.web.certificates import acme
from shoal_common.aio.clock import ManualClock
from shoal_common.api.ingress.certificates import AcmeAccount


async def test_fifty_orders_request_at_most_ten_nonces_per_second(monkeypatch):
    clock, nonces, requests = ManualClock(), count(), []
    body = json.dumps({"newOrder": "order", "newNonce": "nonce", "status": "ready"})

    async def respond(method, *_, **__):
        requests.append((method, clock.monotonic()))
        await clock.sleep(0.15)
        return SimpleNamespace(status=200, headers={"replay-nonce": str(next(nonces))}, body=body)

    async def order_all():
        await client.ensure_account("", None)
        await asyncio.gather(*(client.create_order(f"{number}.test", replaces=b"") for number in range(50)))

    monkeypatch.setattr(acme, "request", respond)
    client = acme.HttpAcmeClient(None, AcmeAccount(server="ca", url="me", key=acme.generate_key()), clock)
    await asyncio.gather(order_all(), clock.advance(10))
    assert sum(method == "POST" for method, _ in requests) == 50
    times = [at for method, at in requests if method == "HEAD"]
    assert all(later - first > 0.99 for first, later in zip(times, times[10:], strict=False))


@pytest.mark.parametrize(("status", "kind"), [(400, "malformed"), (409, "conflict")])
async def test_repeated_challenge_is_not_a_failure(monkeypatch, status, kind):
    body = json.dumps(
        {"newOrder": "order", "newNonce": "nonce", "type": f"urn:ietf:params:acme:error:{kind}"}
    )

    async def respond(method, *_, **__):
        headers = {"replay-nonce": "1", "retry-after": "", "date": ""}
        return SimpleNamespace(
            status=status if method == "POST" else 200, headers=headers, body=body.encode()
        )

    monkeypatch.setattr(acme, "request", respond)
    client = acme.HttpAcmeClient(
        None, AcmeAccount(server="ca", url="me", key=acme.generate_key()), ManualClock()
    )
    await client.ensure_account("", None)
    with pytest.raises(acme.ChallengeAlreadyStarted):
        await client.accept_challenge(SimpleNamespace(url="challenge"))
