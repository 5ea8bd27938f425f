"""Bad requests over raw HTTP, on a manager, on a worker and outside of a swarm: the right status, one clear
line, the daemon alive.
"""

from collections.abc import Iterator, Mapping
from itertools import islice
from string import Template
from typing import Any

import pytest

from integration.clients.bad_requests import (
    CREATE,
    FILES,
    NETWORKS,
    NO_MANAGER,
    NODES,
    NOT_A_MANAGER,
    NOT_IN_SWARM,
    OUTSIDE,
    SERVICES,
    SWARM,
    TASKS,
    Known,
    Row,
    file,
    overlay,
    ports,
    service,
)
from testkit.api_client import VERSION, ClientResponse, send_request
from testkit.cluster_rig import Cluster, Daemon
from testkit.samples import mutations
from tests.formats.recorded import RECORDED, REMOVED

pytestmark = [pytest.mark.root, pytest.mark.engine]
CONSOLE_PATHS = {"/shoal/account/passkeys", "/shoal/invitations/{id}", "/shoal/sessions", "/shoal/sign-in"}
"""GET routes that are served only on the console server's socket."""


def call(
    daemon: Daemon, method: str, target: str, body: object = None, *, headers: Mapping[str, str] | None = None
) -> ClientResponse:
    return send_request(daemon, method, target, body, version=VERSION, headers=headers)


@pytest.fixture(scope="module")
def known(cluster: Cluster) -> Iterator[Known]:
    """A service, a secret, a config and a network that the rows refer to; gone afterwards."""
    manager = cluster.daemons["m1"]

    def done(method: str, target: str, body: object = None) -> Any:
        answer = call(manager, method, target, body)
        assert answer.status < 300, (target, answer)
        return answer.body

    done("POST", CREATE, service("known", EndpointSpec=ports(8181)))
    found: dict[str, Any] = {
        "service": done("GET", "/services/known")["ID"],
        "version": done("GET", "/services/known")["Version"]["Index"],
    }
    for kind in ("secret", "config"):
        found[kind] = done("POST", f"/{kind}s/create", file("known", b"hi"))["ID"]
        found[f"{kind}_version"] = done("GET", f"/{kind}s/known")["Version"]["Index"]
    done("POST", "/networks/create", overlay("known"))
    uses = {
        f"{kind.title()}s": [
            {f"{kind.title()}ID": found[kind], f"{kind.title()}Name": "known", "File": {"Name": "known"}}
        ]
        for kind in ("secret", "config")
    }
    done("POST", CREATE, service("user", container=uses, template={"Networks": [{"Target": "known"}]}))
    nodes = {node["Description"]["Hostname"]: node for node in done("GET", "/nodes")}
    swarm = done("GET", "/swarm")
    token = swarm["JoinTokens"]["Worker"]
    found |= {
        "manager": nodes["m1"]["ID"],
        "node_version": nodes["m1"]["Version"]["Index"],
        "worker": nodes["w1"]["ID"],
        "swarm": swarm["Spec"],
        "swarm_version": swarm["Version"]["Index"],
        "token": token,
        "wrong_token": token[:-4] + ("aaaa" if not token.endswith("aaaa") else "bbbb"),
        "foreign_token": f"SWMTKN-1-{'0' * 50}-{'1' * 25}",
    }
    yield found
    for name in ("user", "known"):
        done("DELETE", f"/services/{name}")
    for kind in ("secret", "config", "network"):
        done("DELETE", f"/{kind}s/known")


def refused(daemon: Daemon, row: Row, known: Known) -> None:
    target = Template(row.target).safe_substitute(known)
    body = row.body(known) if callable(row.body) else row.body
    answer = call(daemon, row.method, target, body, headers=row.headers)
    status, said = answer.status, answer.message
    assert (status, Template(row.words).safe_substitute(known) in said) == (row.status, True), (
        f"{row.method} {target} -> {status} {said}"
    )
    assert "\n" not in said.strip(), "a refusal is one line"
    assert answer.code != "internal"
    if row.code:
        assert answer.code == row.code
        assert {key: answer.body["details"].get(key) for key in row.details} == row.details


def each(table: Mapping[str, Row]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("row", table.values(), ids=table.keys())


@each(SERVICES)
def test_a_bad_request_about_services_is_refused(cluster: Cluster, known: Known, row: Row) -> None:
    refused(cluster.daemons["m1"], row, known)


@each(TASKS)
def test_a_bad_request_about_tasks_is_refused(cluster: Cluster, known: Known, row: Row) -> None:
    refused(cluster.daemons["m1"], row, known)


@pytest.mark.parametrize("kind", ["secret", "config"])
@each(FILES)
def test_a_bad_request_about_secrets_and_configs_is_refused(
    cluster: Cluster, known: Known, row: Row, kind: str
) -> None:
    refused(cluster.daemons["m2"], row, {**known, "kind": kind, "kind_version": known[f"{kind}_version"]})


@each(NETWORKS)
def test_a_bad_request_about_networks_is_refused(cluster: Cluster, known: Known, row: Row) -> None:
    refused(cluster.daemons["m1"], row, known)


@each(NODES)
def test_a_bad_request_about_nodes_is_refused(cluster: Cluster, known: Known, row: Row) -> None:
    refused(cluster.daemons["m3"], row, known)


@each(SWARM)
def test_a_bad_request_about_the_swarm_is_refused(cluster: Cluster, known: Known, row: Row) -> None:
    refused(cluster.daemons["m1"], row, known)


@each(NO_MANAGER)
def test_a_worker_says_that_it_is_none_of_the_managers(cluster: Cluster, known: Known, row: Row) -> None:
    refused(cluster.daemons["w1"], row if row.words else row._replace(words=NOT_A_MANAGER), known)


@each(NO_MANAGER)
def test_a_node_outside_a_swarm_says_how_to_come_into_one(outsider: Daemon, known: Known, row: Row) -> None:
    refused(outsider, row if row.words else row._replace(words=NOT_IN_SWARM), known)


def test_recorded_get_routes_are_served(manager: Daemon) -> None:
    """A missing route would be proxied to the engine, which knows neither the path nor the swarm.

    Other methods can prune, upgrade or reboot, so only tests/formats/test_offer.py checks those.
    """
    paths = [line.split()[2] for line in RECORDED - REMOVED if line.startswith("route GET ")]
    assert len(paths) > 20
    for path in sorted(set(paths) - CONSOLE_PATHS):
        target = path.replace("{id}", "nothing") + ("?until=1" if path == "/events" else "")
        message = call(manager, "GET", target).message
        assert "page not found" not in message, path
        assert "not a swarm manager" not in message, path


def test_a_worker_cannot_make_an_overlay(cluster: Cluster) -> None:
    answer = call(cluster.daemons["w1"], "POST", "/networks/create", overlay("fresh"))
    assert (answer.status, answer.message) == (
        403,
        (
            "Cannot create a multi-host network from a worker node. Please create the network from a manager "
            "node."
        ),
    )


@each(OUTSIDE)
def test_a_bad_founding_or_joining_leaves_the_node_outside(outsider: Daemon, known: Known, row: Row) -> None:
    refused(outsider, row, known)
    assert outsider.get("/info")["Swarm"]["LocalNodeState"] == "inactive"


@pytest.mark.parametrize(
    ("resource", "whole"),
    [
        ("services", mutations.SERVICE),
        ("networks", mutations.NETWORK),
        ("secrets", mutations.FILE),
        ("configs", mutations.FILE),
    ],
    ids=["services", "networks", "secrets", "configs"],
)
def test_whatever_is_wrong_with_a_description_is_the_clients_fault(
    manager: Daemon, resource: str, whole: Mapping[str, Any]
) -> None:
    """Taken, or refused with 4xx and a message.

    All of them are tried in tests/unit/node_agent/docker_api/resources/test_mutations.py.
    """
    faults = []
    for name, mutant in islice(mutations.mutants(whole), 0, None, 11):  # each kind of wrong in its turn
        status, answer, _ = call(manager, "POST", f"/{resource}/create", mutant)
        if status < 300:
            call(manager, "DELETE", f"/{resource}/{answer.get('ID') or answer['Id']}")
        elif (status >= 500 and status != 501) or set(answer) - {"code", "details"} != {"message"}:
            faults.append((name, status, answer))
    assert not faults
