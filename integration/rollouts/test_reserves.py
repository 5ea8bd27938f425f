"""A release that fails on probation loses no requests, and a good one's reserve gets none."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection

import pytest

from integration.rollouts.observer import HEADERS
from integration.rollouts.releases import RELEASES, Version
from integration.rollouts.sites import BASE, DEFAULTS, Site, Topology, start_cluster
from testkit.api_client import filtered
from testkit.commands import CommandFailed
from testkit.engine_choice import skip_without_dockerd
from testkit.netlab import engine_skip_reason
from testkit.traffic import Traffic
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak, pytest.mark.timeout(900)]

CASES = [(release, replicas) for release in ("crashes_after_20s", "stops_listening") for replicas in (1, 3)]


@pytest.fixture(scope="module")
def lab():
    skip_without_dockerd()
    if reason := engine_skip_reason():
        pytest.skip(reason)
    with start_cluster(Topology("reserve", workers=1)) as started:
        yield started


def deploy(site, number, release, *, port, replicas=1, **others):
    file = site.build_file(number)
    script = Version("app", number, RELEASES[release]).script.replace("$", "$$")
    file["services"]["web"] |= {
        "command": ["sh", "-c", script],
        "ports": [f"{port}:80"],
        "deploy": {"replicas": replicas},
    }
    file["services"] |= others
    return site.deploy(file)


def find_reserve(site):
    tasks = site.manager.get(filtered("/tasks", service=[f"{site.name}_web"]))
    return next((task for task in tasks if task["Shoal"].get("Reserve")), None)


def test_failing_release_loses_no_requests(lab):
    cluster, client = lab
    addresses = [daemon.address for daemon in cluster.daemons.values()]

    def run_case(number):
        (release, replicas), port = CASES[number], 8100 + number
        site = Site(f"failing{number}", DEFAULTS, cluster.daemons["m1"])
        deploy(site, 1, "good", port=port, replicas=replicas)
        options = {"host_name": site.hostname, "headers": HEADERS, "one_shot_clients": 1, "pause": 0.5}
        options["timeout"] = 20  # the proxy waits 5 s for a container that has just lost its interface
        # Replicas that crash in turn leave no requests to the reserve, so their release is held.
        outcomes = ("rollback_completed", *["paused"] * (replicas > 1 and RELEASES[release].cycle > 0))
        with (
            Traffic(client, addresses, port=80, keep_alive_clients=1, **options) as routed,
            Traffic(client, addresses, port=port, keep_alive_clients=0, **options) as published,
        ):
            with suppress(CommandFailed):  # on a slow machine, the release fails before the command ends
                deploy(site, 2, release, port=port, replicas=replicas)
            wait_until(
                lambda: site.manager.get(f"/services/{site.name}_web")["UpdateStatus"]["State"] in outcomes,
                what=f"{site.name} is undone or held",
                seconds=150,
                every=2,
            )
        site.run("down")
        assert any(sample.body.startswith("app-v2") for sample in routed.samples)
        # Nothing retries a connection that a published port refuses before the failure is known.
        print(
            CASES[number],
            *(f"lost {len(each.failures)} of {len(each.samples)}" for each in (routed, published)),
        )
        print(f"slowest: {max(sample.seconds for sample in routed.samples):.1f} s", routed.failures)
        return routed.failures

    with ThreadPoolExecutor(len(CASES)) as pool:
        assert [*pool.map(run_case, range(len(CASES)))] == [[]] * len(CASES)


def test_reserve_is_reached_only_while_no_new_task_answers(lab):
    cluster, client = lab
    site, shell = Site("good", DEFAULTS, cluster.daemons["m1"]), BASE | {"command": ["sleep", "9999"]}

    def fetch(host):
        return site.run("exec", "good_shell", "sh", "-c", f"wget -qO- http://{host}/ 2>&1 || true")

    deploy(site, 1, "good", port=8200, shell=shell)
    with closing(HTTPConnection(site.manager.address, 8200, timeout=40)) as browser:
        with client.inside():
            browser.request("GET", "/")
        assert browser.getresponse().read().startswith(b"app-v1")
        assert "in reserve" in deploy(site, 2, "good", port=8200, shell=shell)
        with pytest.raises(ConnectionResetError):
            browser.sock.recv(1)
    reserve = find_reserve(site)
    assert (reserve["DesiredState"], reserve["Status"]["State"]) == ("shutdown", "running")
    assert "in reserve" in site.run("status")
    assert site.run("exec", "good_web", "cat", "/tmp/index.html") == "app-v2"
    assert {fetch(host)[:6] for host in ("web", "tasks.web") * 2} == {"app-v2"}

    # The server is the container's main process.
    site.run("exec", "-d", "good_web", "killall", "nc")
    wait_until(lambda: fetch("web").startswith("app-v1"), what="the reserve answers on the virtual IP")
    assert "app-v1" not in fetch("tasks.web")
    wait_until(lambda: fetch("web").startswith("app-v2"), what="the new version answers again", every=1)
    wait_until(lambda: not find_reserve(site), what="the reserve ends", seconds=150, every=2)
