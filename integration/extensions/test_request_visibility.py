"""What visitors get from a real cluster is what Prometheus and the request log report."""

import json
import re
import shutil
from collections import Counter

import pytest

from testkit.commands import run
from testkit.netlab import terminate_process
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]

SCRIPT = r"""#!/bin/sh
[ $PATH_INFO != /202 ] || sleep 1.1
printf 'HTTP/1.0 %s X\r\n\r\n' ${PATH_INFO#/}"""
APP = (
    *(
        "--detach",
        "--no-resolve-image",
        "--stop-grace-period",
        "0s",
        "--env",
        f"SCRIPT={SCRIPT}",
        "shoal-lab",
        "sh",
        "-c",
    ),
    'mkdir -p /www/cgi-bin; cd /www; echo "$SCRIPT" >cgi-bin/s; chmod +x cgi-bin/s; hostname >index.html; exec httpd -f',
)
"""/cgi-bin/s/NNN responds with that status, slowly for 202. / responds with the task's hostname."""


@pytest.fixture(scope="module")
def get(cluster):
    """Request a path with curl's patterns from every node, and return the responses."""
    client = cluster.client("requests")

    def get(hostname, path, *flags):
        urls = (f"http://{daemon.address}{path}" for daemon in cluster.daemons.values())
        return run(client.command("curl", "-si", "-H", f"Host: {hostname}", *flags, *urls))

    return get


def statuses(responses):
    return re.findall(r"HTTP/1.[01] (\d+)", responses)


@pytest.fixture
def prometheus(cluster, tmp_path):
    """Scrape every node, and yield a function that returns a query's results by status class."""
    if not shutil.which("prometheus"):
        pytest.skip("needs prometheus")
    targets = [f"{daemon.address}:9323" for daemon in cluster.daemons.values()]
    job = {"job_name": "shoal", "scrape_interval": "2s", "static_configs": [{"targets": targets}]}
    (tmp_path / "prometheus.yml").write_text(json.dumps({"scrape_configs": [job]}))
    host = cluster.client("prom")
    flags = f"--config.file={tmp_path}/prometheus.yml", f"--storage.tsdb.path={tmp_path}/data"
    process = host.start("prometheus", *flags, "--web.listen-address=127.0.0.1:9090", log=tmp_path / "log")

    def query(text):
        response = run(
            host.command("curl", "-fsS", "--data-urlencode", f"query={text}", "127.0.0.1:9090/api/v1/query")
        )
        return {
            row["metric"].get("code", ""): float(row["value"][1])
            for row in json.loads(response)["data"]["result"]
        }

    yield query
    terminate_process(process)


def test_prometheus_and_the_request_log_agree_with_the_client(cluster, manager, get, prometheus):
    # Nodes apply changes in order, so the second hostname tells when the first is served.
    manager.shoal("service", "create", "--name", "counted", "--web", "counted.test=80", *APP)
    wait_until(lambda: manager.tasks("counted")[0]["Shoal"]["Ready"], what="the task is ready")
    manager.shoal("service", "create", "--name", "marker", "--web", "marker.test=80", *APP)
    wait_until(lambda: statuses(get("marker.test", "/")) == ["200"] * 3, what="all nodes serve the hostnames")
    seen = []

    def request(codes):
        responses = statuses(get("counted.test", f"/cgi-bin/s/{{{codes}}}?token=secret"))
        seen.extend(responses)
        return set(responses)

    codes = "200,202,204,301,304,400,404,499,500,501,502,503,505,599"
    assert request(codes) == set(codes.split(","))
    for code, *flags in (("403", "--web-allow", "192.0.2.1"), ("429", "--web-rate-limit", "1/h")):
        manager.shoal("service", "update", "--detach", *flags, "counted")
        wait_until(lambda code=code: request("200") == {code}, what=f"all nodes respond with {code}")

    expected, service = Counter(f"{code[0]}xx" for code in seen), '{service="counted"}'
    wait_until(
        lambda: prometheus(f"sum by (code) (shoal_web_answers_total{service})") == expected,
        what=f"Prometheus has {expected}",
    )
    for name in ("shoal_web_requests_total", "shoal_web_answer_seconds_count"):
        assert prometheus(f"sum({name}{service})") == {"": len(seen)}
    assert (
        prometheus(f"histogram_quantile(1, sum by (le) (shoal_web_answer_seconds_bucket{service}))")[""] > 1
    )
    assert prometheus(f"sum(resets(shoal_web_answer_seconds_bucket{service}[10m]))") == {"": 0}

    def read_log(*flags):
        output = manager.shoal("service", "logs", "--requests", *flags, "counted")
        return sorted(re.findall(r"(\w+) +\| \S+ GET counted.test/cgi-bin/s/\d+ status=(\d+)", output))

    failures = sorted((node, code) for node in cluster.daemons for code in set(seen) if code >= "500")
    wait_until(
        lambda: read_log("--since", "1h", "--grep", "status=5") == failures, what="all failures are logged"
    )
    assert read_log("--grep", "status=202") == [(node, "202") for node in sorted(cluster.daemons)]
    assert len(read_log("--tail", "1")) == 3
    manager.remove_services()


def test_sticky_canary_shares_new_visitors_and_takes_no_session(manager, get):
    def visit(*flags):
        """Return the cookie, if one is set, and the task's hostname for each response."""
        responses = get("canary.test", "/?[1-3]", *flags).split("HTTP/1.")[1:]
        return {("".join(re.findall(r"shoal=[\d.]+", text)), text.split()[-1]) for text in responses}

    options = ("--web", "canary.test=80", "--web-sticky", "--update-canary", "1", "--hostname", "old")
    manager.shoal("service", "create", "--name", "canary", *options, *APP)
    wait_until(lambda: statuses(get("canary.test", "/")) == ["200"] * 3, what="all nodes serve the hostname")
    ((old_cookie, _),) = visit()
    manager.shoal("service", "update", "--detach", "--hostname", "new", "canary")
    cookies = {}

    def has_both_versions():
        assert visit("-b", old_cookie) == {("", "old")}
        cookies.clear()
        cookies.update((task, cookie) for cookie, task in visit())
        return cookies.keys() == {"old", "new"} and visit("-b", cookies["new"]) == {("", "new")}

    wait_until(has_both_versions, what="new visitors reach both tasks")
    manager.shoal("service", "promote", "--detach", "canary")
    wait_until(
        lambda: {task for _, task in visit("-b", old_cookie)} == {"new"}, what="the old task has stopped"
    )
    assert visit("-b", cookies["new"]) == {("", "new")}
    manager.remove_services()
