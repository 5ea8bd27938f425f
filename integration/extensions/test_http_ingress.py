"""Host names, typed on a real cluster of a manager and two workers: every node answers them, for services of
each client.
"""

import shlex
from collections.abc import Iterator
from functools import partial

import pytest

from testkit.assertions import fails_with
from testkit.certificates import self_signed
from testkit.cluster_rig import Cluster, Daemon
from testkit.console.browsers import curl_flags
from testkit.netlab import Host
from testkit.waits import wait_until
from worker.data_plane.web.driver import probe_version

pytestmark = [pytest.mark.root, pytest.mark.engine]

IMAGE = "shoal-lab"


def serving(word: str) -> tuple[str, ...]:
    """A task that says this word at each of its addresses."""
    return (
        IMAGE,
        "sh",
        "-c",
        (
            f"mkdir -p /www/api; echo {word} | tee /www/index.html > /www/api/index.html; exec httpd -f -p "
            "3000 -h /www"
        ),
    )


class Visitor:
    """Someone outside who asks every node for a name."""

    def __init__(self, host: Host, cluster: Cluster) -> None:
        self.host = host
        self._cluster = cluster

    def can_view(self, address: str) -> set[str]:
        """What the nodes answer, or the status if that is not 200; 000 for no answer."""
        name, _, path = address.partition("/")
        found = set()
        for node in self._cluster.daemons.values():
            flags = curl_flags("-s", "--compressed", "-m", "5", "-w", "%{http_code}", "-H", f"Host: {name}")
            said = self.host.run("sh", "-c", f"curl {shlex.join(flags)} {node.address}/{path}; true")
            text, status = said[:-3].strip(), said[-3:]
            found.add(text if status == "200" else status)
        return found

    def fetch_headers(self, node: Daemon, name: str, path: str) -> str:
        return self.host.run("curl", "-sfI", "-H", f"Host: {name}", f"{node.address}{path}").lower()

    def wait_for(self, address: str, answer: str) -> None:
        wait_until(
            lambda: self.can_view(address) == {answer}, what=f"every node answers {answer} at {address}"
        )


@pytest.fixture(scope="module")
def visitor(cluster: Cluster) -> Iterator[Visitor]:
    return Visitor(cluster.client("visitor"), cluster)


def test_names_and_a_path_lead_to_their_services_while_no_task_is_replaced(
    manager: Daemon, visitor: Visitor
) -> None:
    create = ("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period", "100ms")
    manager.shoal(
        *create, "--name", "shop", "--replicas", "2", "--web", "https://Shop.example/=3000", *serving("shop")
    )
    manager.docker(*create, "--name", "api", "--label", "io.shoal.web=shop.example/api=3000", *serving("api"))
    visitor.wait_for("shop.example", "shop")
    visitor.wait_for("shop.example/api/", "api")
    before = manager.wait_running("shop", 2)
    manager.shoal(
        "service", "update", "--detach", "--web", "www.example=3000", "--web-rm", "shop.example", "shop"
    )
    visitor.wait_for("www.example", "shop")
    visitor.wait_for("shop.example", "404")
    manager.docker("service", "rollback", "--detach", "shop")
    visitor.wait_for("shop.example", "shop")
    assert [task["ID"] for task in manager.wait_running("shop", 2)] == [task["ID"] for task in before]
    headers = ("--web-header", "Cache-Control=public, max-age=60", "--web-header", "Last-Modified=")
    manager.shoal(
        "service", "update", "-d", "--web", "shop.example/v2=3000", "--web-strip-prefix", *headers, "api"
    )
    visitor.wait_for("shop.example/v2/index.html", "api")
    changed, unchanged = (visitor.fetch_headers(manager, "shop.example", path) for path in ("/v2", "/"))
    assert "cache-control: public, max-age=60" in changed
    assert ("last-modified" in changed, "last-modified" in unchanged) == (False, True)
    manager.shoal("service", "update", "-d", "--web-strip-prefix=false", "--web-header", "", "api")
    visitor.wait_for("shop.example/v2/index.html", "404")
    assert "cache-control" not in visitor.fetch_headers(manager, "shop.example", "/api/")
    with fails_with("shop.example", "'shop'"):
        manager.shoal(*create, "--name", "late", "--web", "shop.example=3000", *serving("late"))
    manager.remove_services()


def test_labels_for_traefik_are_served_until_it_runs(manager: Daemon, visitor: Visitor) -> None:
    labels = {
        "routers.a.rule": "Host(`old.example`)",
        "routers.api.rule": "Host(`old.example`) && PathPrefix(`/api`)",
        "routers.api.middlewares": "passwords@file",
        "services.a.loadbalancer.server.port": "3000",
    }
    given = [word for name, value in labels.items() for word in ("--label", f"traefik.http.{name}={value}")]
    manager.docker(
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--stop-grace-period",
        "100ms",
        "--name",
        "old",
        *given,
        *serving("old"),
    )
    manager.shoal("swarm", "update", "--traefik-labels")
    visitor.wait_for("old.example", "old")
    visitor.wait_for("old.example/api/", "404")  # Traefik would ask for a password there
    manager.docker("service", "create", "--detach", "--no-resolve-image", "--name", "proxy", "traefik:v3")
    visitor.wait_for("old.example", "000")
    manager.docker("service", "rm", "proxy")
    visitor.wait_for("old.example", "old")
    manager.shoal("swarm", "update", "--traefik-labels=false")
    visitor.wait_for("old.example", "000")
    manager.remove_services()


def test_replacing_traefik_leaves_no_way_past_its_password(cluster, manager, visitor):
    """Every kind of published port is tried from another host, another node, a container and its own node."""
    create = ("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period=100ms")
    ports = ("-p=8000:3000", "-p=mode=host,published=8001,target=3000", "-p=mode=host,target=3000")

    def route(name):
        labels = (
            f"routers.{name}.rule=Host(`{name}.example`)",
            f"services.{name}.loadbalancer.server.port=3000",
        )
        return [f"--name={name}", *(f"--label=traefik.http.{label}" for label in labels)]

    with fails_with(8000, "wiki.example", "web_open_port"):
        manager.docker(
            *(*create, ports[0], "--label=io.shoal.web=wiki.example=3000"),
            *("--label=io.shoal.web.allow=192.0.2.1", *serving("wiki")),
        )
    manager.docker(
        *(*create, "--name=proxy", "--replicas=1", "--constraint=node.labels.none==true"),
        "--label=traefik.http.middlewares.staff.basicauth.users=ann:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=",
        *("localhost/traefik:v3", "--entrypoints.web.http.middlewares=staff@swarm"),
        "--providers.swarm.exposedByDefault=false",
    )
    manager.docker(*create, *route("hidden"), *serving("hidden"))
    manager.shoal(
        *(*create, *route("wiki"), "--label=traefik.enable=true", "--constraint=node.role==manager"),
        *(*ports, f"-p={manager.address}:8002:3000", *serving("wiki")),
    )
    (task,) = manager.wait_running("wiki", 1)
    (dynamic,) = {port["PublishedPort"] for port in task["Status"]["PortStatus"]["Ports"]} - {8001}
    worker = next(daemon for daemon in cluster.daemons.values() if daemon is not manager)
    for host, address in ((manager.host, "fd00:d00::1"), (visitor.host, "fd00:d00::2")):
        host.run("ip", "address", "add", f"{address}/64", "dev", "eth0", "nodad")
    container = task["Status"]["ContainerStatus"]["ContainerID"]
    origins = {
        "host": (visitor.host.run, manager.address),
        "host through another node": (visitor.host.run, worker.address),
        "host over IPv6": (visitor.host.run, "[fd00:d00::1]"),
        "other node": (worker.host.run, manager.address),
        "container": (partial(manager.engine, "exec", container), manager.address),
        "own node": (manager.host.run, "127.0.0.1"),
    }

    def list_open_ports():
        found = {}
        for origin, (run, address) in origins.items():
            request = (
                f"busybox timeout 2 busybox wget -qO- http://{address}:$port/ | grep -q wiki && echo $port"
            )
            script = f"for port in 8000 8001 8002 {dynamic}; do ({request}) 2>&- & done; wait"
            found[origin] = set(map(int, run("sh", "-c", script).split()))
        return found

    everywhere = {8000, 8001, dynamic}
    opened = dict.fromkeys(("host", "other node", "container"), everywhere | {8002})
    opened |= {"host through another node": {8000}, "host over IPv6": everywhere, "own node": everywhere}
    closed = {origin: ports & {8002} for origin, ports in opened.items()} | {"own node": everywhere}

    manager.shoal("swarm", "update", "--traefik-labels")
    manager.docker("service", "rm", "proxy")
    visitor.wait_for("wiki.example", "401")
    assert visitor.can_view("hidden.example") == {"404"}
    credentials = ("-u", "ann:password", "-H", "Host: wiki.example")
    assert visitor.host.run("curl", "-s", *credentials, worker.address).strip() == "wiki"
    assert list_open_ports() == closed

    manager.shoal("service", "update", "--detach", "--web-open-port", "wiki")
    wait_until(lambda: list_open_ports() == opened, what="the option has opened the ports")
    assert [own["ID"] for own in manager.tasks("wiki")] == [task["ID"]]

    # Another Traefik replaces those settings, with some that can't be read.
    manager.shoal("swarm", "update", "--traefik-labels=false")
    manager.docker(
        *(*create, "--name=proxy", "--constraint=node.labels.none==true"),
        *("localhost/traefik:v3", "--configFile=/static.yml"),
    )
    manager.docker("service", "rm", "proxy")
    with fails_with("/static.yml", "--yes"):
        manager.shoal("swarm", "update", "--traefik-labels")
    manager.shoal("swarm", "update", "--traefik-labels", "--yes")
    visitor.wait_for("hidden.example", "hidden")
    manager.shoal("swarm", "update", "--traefik-labels=false")
    # The cluster is shared, so leave it with Traefik's defaults.
    manager.docker(*create, "--name=proxy", "--constraint=node.labels.none==true", "localhost/traefik:v3")
    manager.remove_services()


def test_held_release_serves_the_old_version_behind_the_rules_of_both(
    manager: Daemon, visitor: Visitor
) -> None:
    def build_flags(flag: str, labels: dict[str, str]) -> list[str]:
        return [f"{flag}=traefik.http.{name}={value}" for name, value in labels.items()]

    old = {
        "routers.shop.rule": "Host(`shop.example`)",
        "routers.staff.rule": "Host(`staff.example`)",
        "routers.staff.middlewares": "office",
        "middlewares.office.ipallowlist.sourcerange": "192.0.2.1/32",
        "routers.wiki.rule": "Host(`wiki.example`)",
        "routers.wiki.middlewares": "auth",
        "middlewares.auth.basicauth.users": "ann:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=",
        "services.app.loadbalancer.server.port": "3000",
    }
    new = {
        "routers.all.rule": "Host(`shop.example`,`staff.example`,`wiki.example`)",
        "routers.api.rule": "Host(`shop.example`) && PathPrefix(`/api`)",
        "routers.api.middlewares": "office",
        "routers.api.priority": "100",
        "services.app.loadbalancer.server.port": "4000",
    }
    manager.shoal("swarm", "update", "--traefik-labels")
    manager.shoal(
        *("service", "create", "-d", "--no-resolve-image", "--stop-grace-period=100ms", "--name=site"),
        *("--update-failure-action=rollback", "--update-order=start-first"),
        *(*build_flags("--label", old), *serving("old")),
    )
    visitor.wait_for("shop.example/api/", "old")
    removed = [
        f"--label-rm=traefik.http.{name}" for name in old if name.startswith(("routers", "middlewares.auth"))
    ]
    with fails_with("shop.example/api would lose its address restriction"):
        manager.shoal("service", "update", "--args=false", *removed, *build_flags("--label-add", new), "site")
    visitor.wait_for("shop.example/api/", "403")
    answers = [visitor.can_view(address) for address in ("shop.example", "staff.example", "wiki.example")]
    assert answers == [{"old"}, {"403"}, {"401"}]
    manager.shoal("service", "rollback", "--detach", "site")
    visitor.wait_for("shop.example/api/", "old")
    manager.shoal("swarm", "update", "--traefik-labels=false")
    manager.remove_services()


def test_service_can_ask_for_http2_and_give_it_up(manager: Daemon, visitor: Visitor) -> None:
    def wait_for_protocol(expected: str) -> None:
        command = f"curl -sfk -m 5 -o /dev/null -w %{{http_version}} --connect-to ::{manager.address}: https://events.example; true"
        wait_until(lambda: visitor.host.run("sh", "-c", command) == expected, what=f"HTTP/{expected} is used")

    default = "1.1" if probe_version("haproxy") < (3, 0) else "2"
    manager.shoal("secret", "create", "events-cert", "-", stdin=self_signed("events.example"))
    options = ("--name", "events", "--web", "events.example=3000", "--web-cert", "events-cert")
    create = ("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period", "100ms")
    manager.shoal(*create, *options, *serving("events"))
    wait_for_protocol(default)
    manager.shoal("service", "update", "--detach", "--web-http2", "events")
    wait_for_protocol("2")
    manager.shoal("service", "update", "--detach", "--web-http2=false", "events")
    wait_for_protocol(default)
    manager.remove_services()
    manager.shoal("secret", "rm", "events-cert")
