"""A visitor loses no request when a readiness check is added, changed, mistyped or taken back."""

import json
import time
from contextlib import contextmanager

import pytest

from integration.conftest import IMAGE
from integration.deployments.test_request_errors import start_cluster
from testkit.assertions import fails_with
from testkit.commands import CommandFailed
from testkit.traffic import Traffic
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]

SERVER = r"""
read -r _ path _; status=200
while read -r line && [ ${#line} -gt 1 ]; do
  case $line in *localhost*) status=400;; esac
done
case $path in /) ;; /$VERSION) status=200;; *) status=404;; esac
printf 'HTTP/1.1 %s X\r\nConnection: close\r\nContent-Length: 2\r\n\r\n%s' $status $VERSION
"""
"""Each version has a health endpoint of its own. Like Django, the home page rejects `Host: localhost`."""


@pytest.fixture(scope="module")
def cluster(archive):
    with start_cluster(archive, 1, name="checks", network="10.171.9") as cluster:
        yield cluster


class Site:
    def __init__(self, manager, directory, entry_point):
        self.manager, self.file, self.entry_point = manager, directory / "compose.yaml", entry_point
        self.service, self.hostname = f"{entry_point}_web", f"{entry_point}.test"

    def release(self, version, path=None, *, host="", wait=True):
        check = {"http": f"80/{path}", "interval": "1s", "timeout": "30s", **({"host": host} if host else {})}
        detach = f"--detach={str(not wait).lower()}"
        if self.entry_point == "update" and self.file.exists():
            flags = [f"--readiness-{key}={value}" for key, value in check.items()]
            self.manager.shoal(
                "service", "update", detach, f"--env-add=VERSION={version}", *flags, self.service
            )
            return
        script = '[ $VERSION != v2 ] || sleep 5; exec nc -ll -p 80 -e sh -c "$0"'
        web = {
            "image": IMAGE,
            "command": [word.replace("$", "$$") for word in ("sh", "-c", script, SERVER)],
            "environment": {"VERSION": version},
            "stop_grace_period": "0s",
            "deploy": {"update_config": {"order": "start-first", "failure_action": "rollback"}},
            "x-shoal": {"web": {"routes": f"{self.hostname}=80", "plain": True}},
        }
        if path is not None:
            web["x-shoal"]["readiness"] = check
        self.file.write_text(json.dumps({"services": {"web": web}}))
        if self.entry_point == "up":
            up = ("project", "--file", str(self.file), "-p", "up", "up", "-d")
            if wait:
                self.manager.shoal(*up)
            else:
                with pytest.raises(CommandFailed):
                    self.manager.shoal(*up, "--wait-timeout=1s")
        else:
            flags = (detach, "--resolve-image=never", "-c", str(self.file))
            self.manager.shoal("stack", "deploy", *flags, self.entry_point)

    def roll_back(self):
        if self.entry_point == "update":
            self.manager.shoal("service", "rollback", self.service)
        else:
            self.manager.shoal("stack", "rollback", self.entry_point)

    def get_task(self):
        return self.manager.wait_running(self.service, 1)[0]

    @contextmanager
    def visit(self):
        """Send requests throughout, and fail if one is lost. Yield a function that waits for a version."""

        def expect(version):
            start = time.monotonic()
            wait_until(
                lambda: sum(one.body == version and one.at > start for one in traffic.answered) >= 10,
                what=f"{version} responds",
            )

        options = {"port": 80, "target": "/", "pause": 0.2, "keep_alive_clients": 0, "one_shot_clients": 1}
        with Traffic(
            self.manager.host, [self.manager.address], host_name=self.hostname, **options
        ) as traffic:
            began_at = wait_until(lambda: traffic.answered, what="the site responds")[0].at
            yield expect
        print(f"{len(traffic.answered)} requests were answered")
        assert [one.failed for one in traffic.failures if one.at > began_at] == []


@pytest.mark.parametrize(
    "entry_point", ["up", *(pytest.param(name, marks=pytest.mark.soak) for name in ("deploy", "update"))]
)
@pytest.mark.usefixtures("tidy")
def test_changes_of_the_check_lose_no_request(manager, tmp_path, entry_point):
    site = Site(manager, tmp_path, entry_point)
    site.release("v1")
    with site.visit() as expect:
        site.release("v2", "v2")
        task_id = site.get_task()["ID"]
        with fails_with("/typo", "404"):
            site.release("v2", "typo")
        wait_until(lambda: manager.problems("readiness_check_failed"), what="the check is reported")
        site.roll_back()
        expect("v2")
        assert site.get_task()["ID"] == task_id

        site.release("v3", "", wait=False)
        wait_until(lambda: "readiness.host" in str(manager.tasks(site.service)), what="the host is suggested")
        expect("v2")
        site.release("v3", "", host=site.hostname)
        task_id = site.get_task()["ID"]
        site.release("v3", "v3")
        expect("v3")
        assert site.get_task()["ID"] == task_id


@pytest.mark.soak
def test_failed_check_stays_out_of_effect_after_restarts_and_an_election(archive, tmp_path):
    with start_cluster(archive, 3, name="checks3", network="10.173.9") as cluster:
        leader = cluster.leader()
        node = next(daemon for daemon in cluster.daemons.values() if daemon is not leader)
        for name in cluster.daemons.keys() - {node.name}:
            node.shoal("node", "update", "--availability=pause", name)
        site = Site(node, tmp_path, "up")
        site.release("v1", "v1")
        with site.visit() as expect:
            site.release("v1", "typo", wait=False)
            for daemon in (leader, node):
                daemon.kill()
                cluster.leader()
                daemon.start()
            wait_until(lambda: node.problems("readiness_check_failed"), what="the check is reported")
            expect("v1")
        node.kill_container(site.get_task()["Status"]["ContainerStatus"]["ContainerID"])
        with site.visit() as expect:
            with fails_with("/typo"):
                site.release("v1", "typo")
            site.release("v1", "", host=site.hostname)
            expect("v1")
