"""Under real traffic, a release that responds with errors is reported and rolled back, and stays on record."""

import json
import re
import shutil
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from textwrap import dedent

import pytest

from integration.clients.test_remediations import everything_printed
from integration.conftest import IMAGE
from integration.rollouts.rig import Browser
from testkit.assertions import fails_with
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.commands import run
from testkit.console_rig import console
from testkit.netlab import run_parallel, terminate_process
from testkit.traffic import Traffic
from testkit.waits import scale_for_load, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]

SERVER = r"""
while read -r line; do
  [ ${#line} -gt 1 ] && continue
  [ $VERSION != hangs ] || exec cat >/dev/null
  status=200; [ $((RANDOM % 100)) -lt $ERRORS ] && status=500
  printf 'HTTP/1.1 %s X\r\nContent-Length: %s\r\n\r\n%s' $status ${#VERSION} $VERSION
done
"""
"""Serves one kept-alive connection, and fails `ERRORS` percent of its requests. Version `hangs` never responds."""
COMMAND = ("nc", "-ll", "-p", "80", "-e", "sh", "-c", SERVER)


@contextmanager
def start_cluster(archive, managers, *, name="", network=""):
    directory = Path(tempfile.mkdtemp(prefix="shoal-errors-"))
    with Cluster(name or f"err{managers}", directory, network=network or f"10.17{managers}.7") as cluster:
        cluster.bring_up("--metrics-addr=0.0.0.0:9323", managers=managers, workers=0, archive=archive)
        yield cluster
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(scope="module")
def cluster(archive):
    with start_cluster(archive, 1) as cluster:
        yield cluster


def up(manager, directory, version, errors):
    web = {
        "image": IMAGE,
        "command": [word.replace("$", "$$") for word in COMMAND],
        "environment": {"VERSION": version, "ERRORS": errors},
        "stop_grace_period": "0s",
        "deploy": {"replicas": 3, "update_config": {"failure_action": "rollback"}},
        "x-shoal": {
            "web": {"routes": "shop-web.test=80", "plain": True},
            "readiness": {"tcp": 80},
            "update_canary": 1,
            "update_promote_after": "30s",
            "update_max_error_rate": "5%",
        },
    }
    (directory / "compose.yaml").write_text(json.dumps({"services": {"web": web}}))
    manager.shoal(
        "project",
        "--file",
        str(directory / "compose.yaml"),
        "-p",
        "shop",
        "up",
        "-d",
        "--rollback-on-failure",
    )


def create(manager, name, *flags):
    manager.shoal(
        *("service", "create", f"--name={name}", "--no-resolve-image", "--stop-grace-period=0s"),
        *(
            f"--web={name}.test=80",
            "--web-plain",
            "--env=VERSION=v0",
            "--env=ERRORS=1",
            *flags,
            IMAGE,
            *COMMAND,
        ),
    )


@contextmanager
def visitors(node, service):
    """Send about 40 requests per second, and wait until the managers have counted some."""

    def is_counted():
        usage = node.get(f"/shoal/usage?filters=%7B%22service%22:%5B%22{service}%22%5D%7D")
        return sum(summary["Requests"] for summary in usage["Requests"]) > 300

    hostname = f"{service.replace('_', '-')}.test"
    with Traffic(
        node.host, [node.address], port=80, target="/pay?card=4242", pause=0.1, host_name=hostname
    ) as traffic:
        wait_until(is_counted, what="requests are counted", every=1)
        yield traffic


def wait_for_version(traffic, version):
    wait_until(
        lambda: {sample.body for sample in traffic.answered[-100:]} == {version},
        what=f"only {version} responds",
    )


def assert_withdrawn_in_time(traffic, deployed_at):
    wait_for_version(traffic, "good")
    seconds = max(sample.at for sample in traffic.answered if sample.body == "bad") - deployed_at
    print(f"the bad release last responded {seconds:.0f} s after the deployment began")
    assert seconds < scale_for_load(60)


def list_events(manager, selector):
    """Fails if `events` warns of an incomplete history."""
    text = everything_printed(
        manager, "events", "--since=12h", "--until=0s", f"--filter={selector}", "--format=json"
    )
    assert "incomplete" not in text
    return [json.loads(line) for line in text.splitlines()]


def list_problem_actions(manager, code):
    events = list_events(manager, "type=problem")
    return [event["Action"] for event in events if event["Actor"]["Attributes"]["code"] == code]


def write_prometheus_files(directory, socket):
    blocks = re.findall(
        r"```yaml\n(.*?) *```", (REPOSITORY / "docs/guides/monitor.md").read_text(), re.DOTALL
    )
    config, rules = map(dedent, blocks)
    config = re.sub(r'unix://[^"]+', f"unix://{socket}", config).replace("15s", "2s")
    (directory / "prometheus.yml").write_text(config + "global: {evaluation_interval: 2s}\n")
    (directory / "shoal-rules.yml").write_text(rules)
    return directory / "prometheus.yml"


def test_promtool_accepts_the_manual(tmp_path):
    assert "11 rules" in run(
        ("promtool", "check", "config", str(write_prometheus_files(tmp_path, tmp_path / "socket")))
    )


@pytest.mark.usefixtures("tidy")
def test_bad_release_is_rolled_back_and_stays_on_record(manager, tmp_path):
    up(manager, tmp_path, "good", 1)
    with visitors(manager, "shop_web") as traffic:
        deployed_at = time.monotonic()
        with fails_with("5%", "/pay"):
            up(manager, tmp_path, "bad", 33)
        assert_withdrawn_in_time(traffic, deployed_at)
    assert "/pay" in manager.shoal("service", "stats", "shop_web")
    assert "/pay" in everything_printed(manager, "service", "logs", "--requests", "--tail", "20", "shop_web")
    (problem,) = manager.problems("update_rolled_back")
    assert "/pay" in problem["Reason"]

    wait_until(
        lambda: list_problem_actions(manager, "update_rolled_back"), what="the problem is recorded", every=3
    )
    before = list_events(manager, "scope=swarm")
    assert "error_rate_exceeded" in json.dumps(before)
    assert "card=" not in json.dumps(before)
    manager.stop()
    manager.start("--metrics-addr=0.0.0.0:9323")
    assert "shop" in manager.shoal("audit", "--since=yesterday")
    assert list_events(manager, "scope=swarm")[: len(before)] == before


@pytest.mark.soak
@pytest.mark.usefixtures("tidy")
def test_errors_reach_the_status_the_console_and_prometheus(manager, tmp_path):
    def has_alerts():
        with suppress(RuntimeError):
            alerts = manager.host.run("curl", "-fsm5", "http://127.0.0.1:9090/api/v1/alerts")
            return all(
                word in alerts for word in ("high_error_rate", "ShoalHighErrorRate", "ShoalReplicasMissing")
            )

    with ExitStack() as stack:
        browser = Browser(stack.enter_context(console(manager)), stack)
        create(manager, "blog", "--label=com.docker.stack.namespace=site")
        create(manager, "unplaced", "--detach", "--constraint=node.labels.missing==true")
        traffic = stack.enter_context(visitors(manager, "blog"))
        prometheus = manager.host.start(
            *("prometheus", f"--config.file={write_prometheus_files(tmp_path, manager.socket)}"),
            *(f"--storage.tsdb.path={tmp_path}/data", "--web.listen-address=127.0.0.1:9090"),
            log=tmp_path / "log",
        )
        stack.callback(terminate_process, prometheus)
        manager.shoal("service", "update", "--env-add=ERRORS=33", "--env-add=VERSION=bad", "blog")
        wait_until(has_alerts, what="Prometheus has the alerts", every=2)
        for path in ("/services", "/stacks", "/stacks/site"):
            assert not browser.read(path, ".badge:has-text('returning errors')")[0].is_green
        (problem,) = manager.problems("high_error_rate")
        manager.shoal(*problem["Cure"]["Command"].split()[1:])
        wait_for_version(traffic, "v0")
        wait_until(
            lambda: list_problem_actions(manager, "high_error_rate")[-2:] == ["start", "end"],
            what="the problem ends",
            every=5,
        )


@pytest.mark.soak
@pytest.mark.usefixtures("tidy")
def test_release_that_hangs_is_rolled_back_or_reported(manager, tmp_path):
    def deploy(version, limit):
        web = {
            "image": IMAGE,
            "command": [word.replace("$", "$$") for word in COMMAND],
            "environment": {"VERSION": version, "ERRORS": 0},
            "stop_grace_period": "0s",
            "deploy": {
                "replicas": 2,
                "update_config": {"failure_action": "rollback", "order": "start-first"},
            },
            "x-shoal": {"web": {"routes": "slow.test=80", "plain": True}, "update_max_error_rate": limit},
        }
        (tmp_path / "stack.yml").write_text(json.dumps({"services": {"web": web}}))
        flags = ("--detach=false", "--resolve-image=never", "-c", str(tmp_path / "stack.yml"))
        manager.shoal("stack", "deploy", *flags, "slow")

    def visit():
        with suppress(RuntimeError):
            return manager.host.run("curl", "-sm3", "-HHost:slow.test", manager.address).strip()

    def wait_for_responses():
        goal = (tmp_path / "log").read_text().count("good") + 30
        wait_until(lambda: (tmp_path / "log").read_text().count("good") > goal, what="visitors get responses")

    deploy("good", "5%")
    script = f"while sleep 0.5; do curl -sm3 -HHost:slow.test {manager.address} & done"
    with ExitStack() as stack:
        stack.callback(terminate_process, manager.host.start("sh", "-c", script, log=tmp_path / "log"))
        wait_for_responses()
        with fails_with("not responding"):
            deploy("hangs", "5%")
        wait_until(lambda: visit() == "good", what="the previous version responds")

        wait_for_responses()  # a release is not blamed for an outage that was reported before it began
        with fails_with("gave up"):
            deploy("hangs", "off")
        started_at = time.monotonic()
        (problem,) = wait_until(
            lambda: manager.problems("requests_hanging"), what="the hang is reported", every=1
        )
        print(f"the hang was reported {time.monotonic() - started_at:.0f} s after the deployment ended")
        assert visit() is None
        assert problem["Cure"]["Code"] == "roll_back_stack"
        with fails_with("slow_web", "gave up"):
            manager.shoal("stack", "status", "slow")
        explanation = manager.shoal("service", "why", "slow_web")
        assert problem["Title"] in explanation.splitlines()[1]
        assert problem["Cure"]["Command"] in explanation
        assert "status=499" in manager.shoal("service", "logs", "--requests", "--tail", "20", "slow_web")
        manager.shoal(*problem["Cure"]["Command"].split()[1:])
        wait_until(lambda: visit() == "good", what="the previous version responds")
        wait_until(lambda: not manager.problems("requests_hanging"), what="the problem ends", every=1)


@pytest.mark.soak
@pytest.mark.usefixtures("tidy")
def test_good_releases_are_not_rolled_back(manager):
    """Four services get five releases each, with 1% errors. A fifth has no visitors."""
    variants = {
        "rolling": ("--replicas=2", "--update-order=start-first"),
        "canary": (
            "--replicas=3",
            "--update-canary=1",
            "--update-promote-after=1s",
            "--update-parallelism=0",
        ),
        "recreate": (),
        "sticky": ("--web-sticky", "--update-order=start-first"),
        "idle": (),
    }

    def release(name):
        limit = ("--label=io.shoal.update-max-error-rate=5%", "--update-failure-action=rollback")
        create(manager, name, *limit, *variants[name])
        update = ("service", "update", "--update-monitor=20s", name)
        if name == "idle":
            assert "not evaluated" in everything_printed(manager, *update, "--env-add=VERSION=v1")
            assert manager.host.run("curl", "-sm5", "-HHost:idle.test", manager.address).strip() == "v1"
            return
        with visitors(manager, name) as traffic:
            for number in range(1, 6):
                manager.shoal(*update, f"--env-add=VERSION=v{number}")
                assert manager.get(f"/services/{name}")["UpdateStatus"]["Message"] == "update completed"
                wait_for_version(traffic, f"v{number}")
            assert traffic.failures

    run_parallel(release, variants)


@pytest.mark.soak
def test_bad_release_is_rolled_back_across_a_leader_change(archive, tmp_path):
    with start_cluster(archive, 3) as cluster, ThreadPoolExecutor() as pool:
        leader = cluster.leader()
        follower = next(daemon for daemon in cluster.daemons.values() if daemon is not leader)
        up(follower, tmp_path, "good", 1)
        with visitors(follower, "shop_web") as traffic:
            deployed_at, command = time.monotonic(), pool.submit(up, follower, tmp_path, "bad", 33)
            wait_until(
                lambda: any(sample.body == "bad" for sample in traffic.samples), what="the canary responds"
            )
            leader.kill()
            with fails_with("5%", "/pay"):
                command.result()
            assert_withdrawn_in_time(traffic, deployed_at)
        leader.start()
        leader.shoal("service", "ls")
        wait_until(
            lambda: list_events(leader, "type=service") == list_events(follower, "type=service"),
            what="the killed manager has every event once",
            every=2,
        )
