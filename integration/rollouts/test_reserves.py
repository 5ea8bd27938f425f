"""A release that fails on probation loses only the requests in progress, and a good one's reserve gets none."""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import datetime
from http.client import HTTPConnection
from types import SimpleNamespace

import pytest

from integration.rollouts.observer import HEADERS
from integration.rollouts.releases import RELEASES, Version, fail_after
from integration.rollouts.sites import BASE, DEFAULTS, Site, Topology, start_cluster
from shoal_common.kernel.netns import enter_netns, get_netns_path
from testkit.api_client import filtered
from testkit.commands import CommandFailed
from testkit.engine_choice import skip_without_dockerd
from testkit.netlab import engine_skip_reason
from testkit.traffic import Traffic
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak, pytest.mark.timeout(900)]

KILL_SERVER = 'read a _ </proc/uptime; kill -9 -1; wait; read b _ </proc/uptime; echo "failed from $a to $b"'
UPTIME_RESOLUTION = 0.01
FAILING = {
    "crashes": fail_after(20, f"{KILL_SERVER}; exit 1", cycle=26),
    "closes_port": fail_after(13, f"{KILL_SERVER}; exec sleep 9999"),
}
GOOD = RELEASES["good"]
CASES = [(name, replicas) for name in FAILING for replicas in (1, 3)]
SHELL = BASE | {"command": ["sleep", "9999"]}
POLL_QUEUE = "trap 'exit 0' TERM; while :; do read now _ </proc/uptime; echo polled $now; sleep 0.02; done"
SWITCH_SECONDS = 2
"""How long a published port or virtual IP may still lead to a failed task, on a busy machine."""


@pytest.fixture(scope="module")
def lab():
    skip_without_dockerd()
    if reason := engine_skip_reason():
        pytest.skip(reason)
    with start_cluster(Topology("reserve", workers=1)) as started:
        yield started


def deploy(site, number, release, *, port, replicas=1):
    file = site.build_file(number)
    script = Version("app", number, release).script.replace("$", "$$")
    file["services"]["web"] |= {
        "command": ["sh", "-c", script],
        "ports": [f"{port}:80"],
        "deploy": {"replicas": replicas},
    }
    file["services"]["web"]["x-shoal"]["update_reserve"] = True
    file["services"]["shell"] = SHELL
    return site.deploy(file)


def find_reserve(site):
    tasks = site.manager.get(filtered("/tasks", service=[f"{site.name}_web"]))
    return next((task for task in tasks if task["Shoal"].get("Reserve")), None)


def find_virtual_ip(site):
    network = site.manager.get(f"/networks/{site.name}_default")["Id"]
    addresses = site.manager.get(f"/services/{site.name}_web")["Endpoint"]["VirtualIPs"]
    return next(each["Addr"].partition("/")[0] for each in addresses if each["NetworkID"] == network)


def read_failure_times(site):
    """Return when each server began and finished dying, from its own log, on the clock of the samples."""
    offset = time.monotonic() - time.clock_gettime(time.CLOCK_BOOTTIME)
    found = re.findall(r"failed from (\S+) to (\S+)", site.run("service", "logs", f"{site.name}_web"))
    return [(float(start) + offset, float(end) + offset + UPTIME_RESOLUTION) for start, end in found]


def list_other_losses(losses, failure_times, *, grace=0):
    """Return the lost requests that weren't in progress at a failure, or within `grace` seconds of it."""
    return [
        lost
        for lost in losses
        if not any(lost.at <= end + grace and start <= lost.at + lost.seconds for start, end in failure_times)
    ]


def test_failing_release_loses_only_requests_in_progress(lab):
    cluster, client = lab
    addresses = [daemon.address for daemon in cluster.daemons.values()]

    def run_case(number):
        (name, replicas), port = CASES[number], 8100 + number
        site = Site(f"failing{number}", DEFAULTS, cluster.daemons["m1"])
        deploy(site, 1, GOOD, port=port, replicas=replicas)
        namespace = get_netns_path(site.inspect_container("shell")["PID"])
        shell = SimpleNamespace(inside=lambda: enter_netns(namespace))
        options = {"host_name": site.hostname, "headers": HEADERS, "one_shot_clients": 1, "pause": 0.2}
        options["timeout"] = 20  # the proxy waits 5 s for a container that has just lost its interface
        # Replicas that crash in turn leave no requests to the reserve, so their release is held.
        outcomes = ("rollback_completed", *["paused"] * (replicas > 1 and FAILING[name].cycle > 0))
        with (
            Traffic(client, addresses, port=80, keep_alive_clients=1, **options) as routed,
            Traffic(client, addresses, port=port, keep_alive_clients=0, **options) as published,
            Traffic(shell, [find_virtual_ip(site)], port=80, keep_alive_clients=0, **options) as internal,
        ):
            with suppress(CommandFailed):  # on a slow machine, the release fails before the command ends
                deploy(site, 2, FAILING[name], port=port, replicas=replicas)
            wait_until(
                lambda: site.manager.get(f"/services/{site.name}_web")["UpdateStatus"]["State"] in outcomes,
                what=f"{site.name} is undone or held",
                seconds=150,
                every=2,
            )
        times = read_failure_times(site)
        site.run("down")
        assert times
        for path, traffic in (("hostname", routed), ("published port", published), ("virtual IP", internal)):
            assert any(sample.body.startswith("app-v2") for sample in traffic.samples)
            print(f"{name}, {replicas}, {path}: lost {len(traffic.failures)} of {len(traffic.samples)}")
        # Only the proxy can retry a connection that reaches the task before its failure is known.
        return [
            *list_other_losses(routed.failures, times),
            *list_other_losses(published.failures + internal.failures, times, grace=SWITCH_SECONDS),
        ]

    with ThreadPoolExecutor(len(CASES)) as pool:
        assert [*pool.map(run_case, range(len(CASES)))] == [[]] * len(CASES)


def test_reserve_is_reached_only_while_no_new_task_answers(lab):
    cluster, client = lab
    site = Site("good", DEFAULTS, cluster.daemons["m1"])

    def fetch(host):
        return site.run("exec", "good_shell", "sh", "-c", f"wget -qO- http://{host}/ 2>&1 || true")

    deploy(site, 1, GOOD, port=8200)
    with closing(HTTPConnection(site.manager.address, 8200, timeout=40)) as browser:
        with client.inside():
            browser.request("GET", "/")
        assert browser.getresponse().read().startswith(b"app-v1")
        deploy(site, 2, GOOD, port=8200)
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


def test_drain_moves_the_reserve_of_a_held_release_without_an_outage(lab):
    cluster, client = lab
    site = Site("held", DEFAULTS, cluster.daemons["m1"])
    file = site.build_file(1)
    web = file["services"]["web"]
    script = Version("app", 1, GOOD._replace(script=f"sleep 4; {GOOD.script}")).script
    web["command"] = ["sh", "-c", script.replace("$", "$$")]
    web["x-shoal"]["update_reserve"] = True
    site.deploy(file)
    release = fail_after(0, "killall nc ash; exec sleep 9999")
    options = {"host_name": site.hostname, "headers": HEADERS, "one_shot_clients": 1, "pause": 0.2}
    with Traffic(client, [site.manager.address], port=80, keep_alive_clients=1, **options) as traffic:
        with suppress(CommandFailed):
            deploy(site, 2, release, port=8300)  # the new service `shell` rules out a rollback
        wait_until(lambda: site.manager.problems("rollback_withheld"), what="a hold", seconds=150, every=1)
        old, began = find_reserve(site), time.monotonic()
        drain = ("node", "update", "--availability", "drain", old["NodeID"])
        try:
            assert re.search(r"held_web +1 of 1 tasks ready", site.run(*drain, "--dry-run"))
            site.run(*drain, "--detach=false")
            assert site.manager.get(f"/tasks/{old['ID']}")["Status"]["State"] == "shutdown"
            assert find_reserve(site)["NodeID"] != old["NodeID"]
            visits = traffic.between(began, time.monotonic())
        finally:
            site.run("node", "update", "--availability", "active", old["NodeID"])
    site.run("down")
    print(f"{len(visits)} requests")
    assert [visit for visit in visits if visit.failed] == []
    assert len({visit.body for visit in visits if visit.body.startswith("app-v1")}) == 2


@pytest.mark.parametrize("keep_alive_clients", [0, 2])
def test_without_a_reserve_old_code_stops_polling_within_a_second(lab, keep_alive_clients):
    cluster, client = lab
    site = Site(f"queue{keep_alive_clients}", DEFAULTS, cluster.daemons["m1"])

    def release(number):
        file = site.build_file(number)
        script = Version("app", number, GOOD._replace(script=f"{GOOD.script} & {POLL_QUEUE}")).script
        file["services"]["web"]["command"] = ["sh", "-c", script.replace("$", "$$")]
        assert "reserve" not in (site.deploy(file) + site.run("status")).lower()
        site.wait_for_takeover()
        return site.manager.wait_running(f"{site.name}_web", 1)[0]

    old = release(1)
    options = {"host_name": site.hostname, "headers": HEADERS, "keep_alive_clients": keep_alive_clients}
    with Traffic(client, [site.manager.address], port=80, one_shot_clients=1, **options) as traffic:
        new = release(2)
    polls = re.findall(r"polled (\S+)", site.run("service", "logs", old["ID"]))
    site.run("down")
    last_poll = max(map(float, polls)) + time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)
    overlap = last_poll - datetime.fromisoformat(new["Status"]["Timestamp"]).timestamp()
    print(f"the old code polled until {overlap:.2f} s after the new task became ready")
    assert overlap < 1
    assert traffic.failures == []
