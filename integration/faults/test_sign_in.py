"""Who has signed in to the console stays signed in when the manager dies that let them in."""

import pytest

from testkit.api_client import ClientResponse, send_request
from testkit.cluster_rig import Cluster, Daemon
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
PASSWORD = "purple lamp under seven trees"


def visit(manager: Daemon, method: str, path: str, body: object = None, *, token: str = "") -> ClientResponse:
    """Send what the console's server on a manager sends for a visitor."""
    headers = {"X-Forwarded-For": "10.0.0.9", **({"Authorization": f"Bearer {token}"} if token else {})}
    return send_request(manager.folder / "run" / "console.sock", method, path, body, headers=headers)


def test_a_session_outlives_the_manager_where_it_began(cluster: Cluster) -> None:
    first, second, third = (cluster.daemons[name] for name in ("m1", "m2", "m3"))
    first.shoal("team", "create", "night", "--stack", "night")
    first.shoal("team", "add", "night", "ann", "--role", "admin")
    first.shoal("user", "password", "ann", stdin=PASSWORD.encode())
    sign_in = ("POST", "/shoal/sign-in", {"Name": "ann", "Password": PASSWORD})
    token = visit(first, *sign_in).body["Token"]
    # At once, as the nodes' proxies may choose another manager for the next request.
    assert visit(third, "GET", "/nodes", token=token).status == 200

    first.kill()
    wait_until(lambda: visit(second, *sign_in).status == 200, what="another manager lets people in")
    assert visit(third, "GET", "/nodes", token=token).status == 200
    ended, *_ = (
        row.split()[0] for row in second.shoal("user", "credentials").splitlines() if "session" in row
    )
    second.shoal("user", "revoke", ended)
    wait_until(lambda: visit(third, "GET", "/nodes", token=token).status == 401, what="the session has ended")
    second.shoal("user", "rm", "ann")
    assert visit(third, *sign_in).status == 401
    second.shoal("team", "rm", "night")
