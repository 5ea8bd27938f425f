"""A visitor loses no request when a readiness check or another option changes, or a port closes."""

import json
import time
from contextlib import contextmanager, suppress

import pytest

from integration.conftest import IMAGE
from integration.deployments.test_request_errors import start_cluster
from testkit.assertions import fails_with
from testkit.certificates import self_signed
from testkit.commands import CommandFailed, run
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
        self.config = {"order": "start-first", "failure_action": "rollback"}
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
            "deploy": {"update_config": self.config},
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
        assert "typo" not in str(manager.get(f"/services/{site.service}")["Shoal"]["Readiness"])
        expect("v2")
        assert site.get_task()["ID"] == task_id

        site.release("v3", "")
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
        site.config["failure_action"] = "pause"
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


def fetch(manager, port, host="localhost"):
    with suppress(RuntimeError):
        return manager.host.run("curl", "-fsm20", f"-HHost:{host}", f"{manager.address}:{port}").strip()


def create(manager, name, script, *flags):
    common = ("--no-resolve-image", "--stop-grace-period=0s", f"--name={name}", "--env=V=v1")
    manager.shoal(
        "service", "create", *common, *flags, IMAGE, "sh", "-c", f"echo $V >/tmp/index.html; {script}"
    )


def list_running(manager, name):
    return [
        task for task in manager.tasks(name) if task["Status"]["State"] == task["DesiredState"] == "running"
    ]


@pytest.mark.usefixtures("tidy")
def test_closed_port_leaves_the_other_ports_their_traffic(manager):
    script = "httpd -h /tmp; httpd -f -p 5005 & until [ -e /close ]; do sleep 1; done; kill $!; sleep 9999"
    create(manager, "shop", script, "--web=shop.test=80", "--web-plain", "-p8080:80", "-p5005:5005")
    manager.shoal("exec", "shop.1", "sh", "-c", "sleep 7; touch /close")
    wait_until(
        lambda: "5005" in str(manager.problems("task_not_ready")), what="the port is reported", every=1
    )
    for _ in range(10):
        assert (fetch(manager, 8080), fetch(manager, 80, "shop.test")) == ("v1", "v1")


@pytest.mark.usefixtures("tidy")
def test_task_finds_itself_among_its_peers_before_it_listens(manager):
    manager.shoal("network", "create", "--driver=overlay", "peers")
    script = (
        "until nslookup -type=a tasks.agent. | grep -qw $(hostname -i); do sleep 1; done; httpd -f -h /tmp"
    )
    create(
        manager,
        "agent",
        script,
        "--network=peers",
        "--web=agent.test=80",
        "--web-plain",
        "--update-order=start-first",
    )
    manager.shoal("service", "update", "--env-add=V=v2", "agent")
    wait_until(lambda: fetch(manager, 80, "agent.test") == "v2", what="the second task responds")


@pytest.mark.parametrize("action", ["pause", pytest.param("rollback", marks=pytest.mark.soak)])
@pytest.mark.usefixtures("tidy")
def test_stop_first_release_serves_despite_a_mistyped_check(manager, action):
    flags = (f"--update-failure-action={action}", "--update-progress-deadline=60s")
    create(manager, "blog", "httpd -f -h /tmp", "-p8081:80", *flags)
    manager.shoal("service", "update", "--detach", "--env-add=V=v2", "--readiness-http=80/typo", "blog")
    wait_until(lambda: fetch(manager, 8081) == "v2", what="the release responds")
    assert [task["Shoal"]["Ready"] for task in list_running(manager, "blog")] == [False]
    if action == "rollback":
        wait_until(lambda: fetch(manager, 8081) == "v1", what="the release is undone", every=1, seconds=240)
        assert "/typo" in manager.get("/services/blog")["UpdateStatus"]["Message"]


@pytest.mark.usefixtures("tidy")
def test_job_and_hook_run_again_after_their_options_change(manager, tmp_path):
    def up(schema, **options):
        common = {"image": IMAGE, "volumes": ["log:/log"], "stop_grace_period": "0s"}
        web = {
            "command": "httpd -f -h /log",
            "ports": ["8082:80"],
            "pre_start": [{"command": f"sh -c 'echo {schema} >>/log/index.html'"}],
            "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
        }
        job = {"command": "sh -c 'echo job >>/log/index.html'", **options}
        file = tmp_path / "compose.yaml"
        file.write_text(
            json.dumps({"services": {"web": common | web, "migrate": common | job}, "volumes": {"log": {}}})
        )
        print(manager.shoal("project", "--file", str(file), "-p", "hooks", "up", "-d"))
        return wait_until(lambda: fetch(manager, 8082), what="the site responds").split()

    assert up(1) == ["job", "1"]
    assert up(2, security_opt=["no-new-privileges:true"]) == ["job", "1", "job", "2"]
    plan = manager.shoal("stack", "rollback", "--dry-run", "hooks")
    print(plan)
    assert "restarts" not in plan


TLS_SERVER = """
import http.server, os, ssl, time
os.chdir("/tmp")
http.server.SimpleHTTPRequestHandler.protocol_version = "HTTP/1.1"
while os.environ["V"] == "stuck": time.sleep(1)
server = http.server.ThreadingHTTPServer(("", 80), http.server.SimpleHTTPRequestHandler)
if os.environ["V"] != "v1":
    open("pem", "w").write(os.environ["PEM"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("pem")
    server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
"""


@pytest.mark.soak
@pytest.mark.usefixtures("tidy")
def test_backend_protocol_follows_the_tasks(manager):
    mounts = (f"--mount=type=bind,src={path},dst={path},ro" for path in ("/usr", "/lib", "/lib64"))
    flags = (f"--env=PEM={self_signed('tls.test', 'tls.test').decode()}", f"--env=CODE={TLS_SERVER}", *mounts)
    flags += ("--web=tls.test=80", "--web-plain", "--update-order=start-first", "--replicas=2")
    create(manager, "tls", '/usr/bin/python3 -c "$CODE"', *flags)
    wait_until(lambda: fetch(manager, 80, "tls.test"), what="the site responds")
    with Traffic(
        manager.host, [manager.address], port=80, target="/", pause=0.2, host_name="tls.test"
    ) as traffic:
        manager.shoal("service", "update", "--detach", "--env-add=V=stuck", "--web=tls.test=80/https", "tls")
        wait_until(lambda: len(list_running(manager, "tls")) == 3, what="the new task runs")
        assert (fetch(manager, 80, "tls.test"), traffic.failures) == ("v1", [])
        manager.shoal("service", "update", "--env-add=V=v2", "tls")
        assert fetch(manager, 80, "tls.test") == "v2"
    print(f"{len(traffic.failures)} of {len(traffic.samples)} requests failed at the switch")


@pytest.mark.usefixtures("tidy")
def test_dockers_cli_ends_an_update_only_when_the_new_version_serves(manager):
    script = '[ $VERSION = v1 ] || sleep 8; exec nc -ll -p 80 -e sh -c "$0"'
    manager.docker(
        *("service", "create", "--detach", "--no-resolve-image", "--name=slow", "--env=VERSION=v1"),
        *("--label=io.shoal.readiness.tcp=80", "--update-order=start-first", "--update-monitor=1s"),
        *("--publish=8099:80", "--stop-grace-period=0s", IMAGE, "sh", "-c", script, SERVER),
    )
    fetch = manager.host.command("curl", "-sf", "-m", "5", f"{manager.address}:8099")
    wait_until(lambda: run(fetch) == "v1", what="the first version serves")
    manager.docker("service", "update", "--no-resolve-image", "--env-add=VERSION=v2", "slow")
    assert run(fetch) == "v2"
