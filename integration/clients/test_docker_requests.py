"""For the same command line, `shoal` sends the request that Docker's CLI sends.

A server records the first request that would do the work, and rejects it.
"""

import json
import os
import shlex
import subprocess
from contextlib import suppress
from urllib.parse import parse_qs, urlsplit

import pytest

from integration.clients.cli_recorder import FakeManager, Recording
from testkit.certificates import Authority
from testkit.cluster_rig import REPOSITORY
from testkit.forked_cli import shoal

DOCKER = REPOSITORY / ".engines" / "cli-29" / "bin" / "docker"
pytestmark = pytest.mark.skipif(
    not DOCKER.exists(), reason="needs Docker CLI 29 (packaging/engines.sh cli-29)"
)
CPU = "--cpu-period 2000 --cpu-quota 1000 --cpu-shares 7 --cpuset-cpus 0-1 --cpuset-mems 0 -m 8m --memory-swap 9m"
RESOURCES = (
    f"{CPU} --cpu-rt-period 40 --cpu-rt-runtime 30 --blkio-weight 20 --memory-reservation 7m --pids-limit 9"
)
CONTAINER = f"""{RESOURCES} --device-read-bps /dev/a:1k --device-write-bps /dev/a:2k --device-read-iops /dev/a:3
    --device-write-iops /dev/a:4 --blkio-weight-device /dev/a:50 --label-file pairs --env-file pairs --network front
    --net-alias old --link-local-ip 169.254.7.7 --disable-content-trust --platform linux/arm64 --name c1
    --memory-swappiness 5 --restart always localhost/app"""
SWARM = """--cert-expiry 48h --dispatcher-heartbeat 7s --external-ca protocol=cfssl,url=https://ca.test --autolock
    --max-snapshots 3 --snapshot-interval 500 --task-history-limit 2"""
NODE = (
    "--advertise-addr 192.0.2.1 --listen-addr 192.0.2.2:4000 --data-path-addr 192.0.2.3 --availability pause"
)
LINES = (
    f"container create {CONTAINER}",
    f"container run -d {CONTAINER}",
    f"container update {RESOURCES} --restart on-failure:3 c1",
    "container update --cpus 1.5 c1",
    "container attach --detach-keys ctrl-x,y c1",
    "container start --attach --interactive --detach-keys ctrl-x,y c1",
    "container exec -i --detach-keys ctrl-x,y --env-file pairs -e C=3 --privileged -u ann -w /srv c1 true",
    "container commit --no-pause --author ann --message text --change 'USER ann' c1 localhost/app:2",
    "container stop --time 3 --signal HUP c1",
    "container restart --timeout 3 --signal HUP c1",
    "container rm --force --link --volumes c1",
    "container ls --latest --size --filter name=a",
    "container logs --details --follow --since 100 --until 200 --tail 5 --timestamps c1",
    f"""image build {CPU} --cgroup-parent /a --force-rm --squash --compress --security-opt a=b --security-opt c
        --shm-size 2m --target one --add-host a:192.0.2.1 --cache-from localhost/old --ulimit nofile=1:2 --no-cache
        --network none --pull --platform linux/arm64 --label a=b --build-arg c=d -t localhost/app:1 .""",
    "image build --memory 8m --memory-swap -1 --rm=false .",
    "image pull --disable-content-trust --platform linux/arm64 localhost/app:1",
    "image push --disable-content-trust --platform linux/arm/v7 localhost/app:1",
    "image push --all-tags localhost/app",
    "image load --platform linux/arm64 --quiet --input pairs",
    "image save --platform linux/arm64 --output saved localhost/app",
    "image rm --force --no-prune localhost/app",
    "search --limit 3 --filter stars=2 localhost/app",
    "builder prune --force --all --filter until=24h --keep-storage 2g",
    "volume prune --force --all --filter label=a",
    """network connect --driver-opt a=b --gw-priority 4 --link c2:other --link-local-ip 169.254.7.7 --alias a
        --ip 192.0.2.9 --ip6 2001:db8::9 front c1""",
    """network create --subnet 192.0.2.0/24 --ip-range 192.0.2.0/25 --gateway 192.0.2.1 --aux-address a=192.0.2.5
        --ingress --internal --ipam-driver own --ipam-opt a=b --opt c=d --scope swarm -d overlay net""",
    "network create --config-only --ipv4=false --ipv6 net",
    "plugin enable --timeout 7 localhost/plugin",
    "secret create --template-driver golang --label a=b name pairs",
    "config create --template-driver golang --label a=b name pairs",
    f"""swarm init {SWARM} {NODE} --data-path-port 4790 --default-addr-pool 10.9.0.0/16
        --default-addr-pool-mask-length 26""",
    f"swarm join {NODE} --token SWMTKN-1-a-b 192.0.2.9:2377",
    f"swarm update {SWARM}",
    "swarm ca --rotate --detach --ca-cert ca.pem --ca-key new-key.pem --cert-expiry 48h",
    """service update -d --update-max-failure-ratio 0.5 --rollback-parallelism 3 --rollback-delay 4s
        --rollback-failure-action continue --rollback-max-failure-ratio 0.25 --dns-option-rm rotate --reserve-cpu 2
        --restart-max-attempts 6 --restart-window 7s --health-timeout 8s --health-start-period 9s job""",
    "plugin install --grant-all-permissions --alias localhost/mine:1 --disable localhost/plugin:1",
)
JOB = {
    "Name": "job",
    "TaskTemplate": {
        "ContainerSpec": {"Image": "localhost/app:1", "DNSConfig": {"Options": ["edns0", "rotate"]}}
    },
    "Mode": {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 4}},
}
LOOKUPS = {
    "containers/c1/json": {
        "Id": "c1",
        "State": {"Running": True, "Paused": False, "Restarting": False},
        "Config": {"OpenStdin": True, "Tty": False},
        "HostConfig": {},
    },
    "containers/c1/wait": {"StatusCode": 0},
    "plugins/privileges": [],
    "swarm": {"Version": {"Index": 7}, "Spec": {"Name": "default"}},
}
POINTERS = {"EnableIPv4", "pause", "rm"}
"""Fields for which false differs from the default."""
QUERY_DEFAULTS = {"rm": 1, "rollback": "none"}


class Recorder(FakeManager):
    def _route(self):
        url = urlsplit(self.path)
        path = url.path.split("/", 2)[2] if url.path.startswith("/v1.") else url.path[1:]
        if path in LOOKUPS:
            return self._send(200, LOOKUPS[path])
        if path in ("services/c1", "tasks/c1"):
            return self._send(404, {"message": "c1 not found"})
        if path in ("_ping", "info", "version", "services", "services/job") or path.startswith("shoal/"):
            return super()._route()
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        while self.headers.get("Transfer-Encoding") and (size := int(self.rfile.readline(), 16)):
            body += self.rfile.read(size + 2)[:size]
        query = {name: [*map(decode, values)] for name, values in parse_qs(url.query).items()}
        query = {name: values[0] if len(values) == 1 else values for name, values in query.items()}
        query = {**QUERY_DEFAULTS, **query, "keep-storage": None}  # Shoal adds that for older engines
        fields = json.loads(body) if body.startswith(b"{") else {}
        self.posted.append((self.command, path, omit_zeros(query), omit_zeros(fields)))
        self.close_connection = True
        if path == "plugins/pull":  # without --disable, another request follows
            return self._send(200, {})
        return self._send(400, {"message": "recorded"})

    do_GET = do_HEAD = do_POST = do_DELETE = _route  # noqa: N815 - the names that http.server calls


def decode(text):
    with suppress(ValueError):
        return json.loads(text)
    return text


def omit_zeros(value):
    """Go writes the zero values that Python omits."""
    if isinstance(value, dict):
        fields = {name: omit_zeros(field) for name, field in value.items()}
        return {name: field for name, field in fields.items() if field or name in POINTERS}
    return [*filter(None, map(omit_zeros, value))] if isinstance(value, list) else value


@pytest.fixture(scope="module")
def server():
    with Recording(JOB, Recorder) as recording:
        (recording.home / "context").mkdir()
        (recording.home / "context/pairs").write_text("A=1\n# comment\nB=two words\n")
        (recording.home / "context/Dockerfile").write_text("FROM scratch\n")
        Authority(recording.home / "context").issue("new")
        yield recording


def run_both(server, line, **variables):
    """Yield the output of Docker's CLI, and then Shoal's."""
    words = ("-H", f"unix://{server.socket}", *shlex.split(line))
    options = {
        "env": {"PATH": os.environ["PATH"], "HOME": str(server.home), **variables},
        "cwd": server.home / "context",
    }
    server.posted.clear()
    yield subprocess.run((DOCKER, *words), input=b"", capture_output=True, check=False, **options)
    server.posted.clear()
    yield shoal(*words, **options)


@pytest.mark.parametrize("line", LINES, ids=lambda line: " ".join(line.split()[:3]))
def test_request_is_that_of_docker(server, line):
    requests = []
    for done in run_both(server, line, DOCKER_BUILDKIT="0"):
        assert server.posted, done.stderr
        requests.append([*server.posted])
    assert requests[1] == requests[0]


def test_buildx_gets_the_flags_that_docker_gives_it(server, tmp_path):
    plugin = tmp_path / "cli-plugins" / "docker-buildx"
    plugin.parent.mkdir()
    metadata = json.dumps({"SchemaVersion": "0.1.0", "Vendor": "test"})
    plugin.write_text(f"#!/bin/sh\ncase $1 in *metadata) echo '{metadata}';; *) echo \"$@\";; esac\n")
    plugin.chmod(0o755)
    line = """build --allow network.host --annotation a=b --attest type=sbom --build-context a=. --cache-to type=inline
        --no-cache-filter one --output out --policy strict=true --builder mine --call check --metadata-file meta
        --progress plain --provenance=true --sbom=true --check --debug --load --push --ulimit nofile=1:2 ."""
    for done in run_both(server, line, DOCKER_CONFIG=str(tmp_path)):
        assert done.stdout.decode().partition("buildx ")[2].split() == line.split(), done
