"""Baseline for comparisons: one Nomad agent, as both server and client, with its own Docker engine.

By default, Nomad checks for updates and queries cloud metadata addresses. Both are disabled, and the agent
runs in a network namespace that has no route out.
"""

import http.client
import json
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from bench.engines import ROOT
from bench.peers import CONVERGE_TIMEOUT, time_until
from testkit.netlab import Engine, Host, Lab, terminate_process
from testkit.waits import wait_until

IMAGE = "localhost/bench:1"
"""Nomad would try to pull a `latest` tag, even if the engine has the image."""
_PROGRAM = ROOT / ".engines" / "nomad" / "bin" / "nomad"
_API_PORT = 4646
_JOB = "/v1/job/bench"
_CGROUP_ROOT = Path("/sys/fs/cgroup")
_CGROUP_PATTERNS = ("nomad.slice", "*/nomad")
"""The cgroups that the agent creates, in cgroup v2 and v1."""
_CONFIG = """
data_dir = "{directory}/data"
bind_addr = "{address}"
disable_update_check = true
server {{
  enabled = true
  bootstrap_expect = 1
}}
client {{
  enabled = true
  network_interface = "eth0"
  cpu_total_compute = 10000
  # Otherwise, the agent spends the later rounds collecting the allocations of the earlier ones.
  gc_max_allocs = 10000
  gc_disk_usage_threshold = 100
  options = {{
    "driver.allowlist" = "docker"
    "fingerprint.allowlist" = "arch,cgroup,cpu,host,memory,network,nomad,signal,storage"
    "fingerprint.denylist" = "env_aws,env_azure,env_digitalocean,env_gce"
  }}
}}
consul {{
  auto_advertise = false
  client_auto_join = false
  server_auto_join = false
}}
plugin "docker" {{
  config {{
    endpoint = "unix://{engine}"
    gc {{
      image = false
    }}
  }}
}}
"""


class Nomad:
    """A Nomad agent on a lab host."""

    name = "nomad"

    def __init__(self, host: Host, engine: Engine, directory: Path) -> None:
        self._host, self._engine, self._directory = host, engine, directory
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @property
    def release(self) -> str:
        return f"Nomad {self.call('GET', '/v1/agent/self')['member']['Tags']['build']}"

    def start(self) -> None:
        """Start the agent, without waiting for it."""
        for family in ("-4", "-6"):
            if " via " in self._host.run("ip", family, "route", "show", "table", "all"):
                raise RuntimeError(f"refusing to start Nomad: {self._host.name} has a route to a gateway")
        config = self._directory / "agent.hcl"
        config.write_text(
            _CONFIG.format(directory=self._directory, address=self._host.address, engine=self._engine.socket)
        )
        # No inherited proxy settings or NOMAD_*, CONSUL_* and VAULT_* addresses.
        environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "CHECKPOINT_DISABLE": "1"}
        self._process = self._host.start(
            str(_PROGRAM), "agent", f"-config={config}", log=self._directory / "log", env=environment
        )

    def stop(self) -> None:
        if self._process is not None:
            terminate_process(self._process, 30)

    def is_responding(self) -> bool:
        """Send a request that needs no leader. Raises OSError if the API is down."""
        if self._process is not None and self._process.poll() is not None:
            raise RuntimeError(f"Nomad exited: {(self._directory / 'log').read_text()[-2000:]}")
        return bool(self.call("GET", "/v1/agent/self"))

    def wait_ready(self) -> None:
        """Wait until the node can run containers."""

        def is_ready() -> bool:
            return self.is_responding() and any(
                node["Status"] == "ready" and node["Drivers"].get("docker", {}).get("Healthy")
                for node in self.call("GET", "/v1/nodes")
            )

        wait_until(is_ready, what="Nomad's node is ready", seconds=CONVERGE_TIMEOUT)

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Send an API request. Raises OSError, also for an error response."""
        with closing(http.client.HTTPConnection(self._host.address, _API_PORT)) as connection:
            with self._host.inside():
                connection.sock = socket.create_connection((self._host.address, _API_PORT), CONVERGE_TIMEOUT)
            connection.request(method, path, None if body is None else json.dumps(body))
            response = connection.getresponse()
            content = response.read()
        if response.status >= 400:
            raise OSError(f"{method} {path}: {response.status} {content.decode()}")
        return json.loads(content) if content else None

    def measure_convergence(self, count: int, *, every: float) -> float:
        """Return the seconds from submitting a job until its `count` tasks run, then remove the job."""
        task = {
            "Name": "sleep",
            "Driver": "docker",
            "Config": {"image": IMAGE, "args": ["sleep", "100000"]},
            "Resources": {"CPU": 10, "MemoryMB": 16},
            "KillTimeout": 1_000_000,
        }
        group = {"Name": "bench", "Count": count, "Tasks": [task], "EphemeralDisk": {"SizeMB": 110}}
        start = time.monotonic()
        self.call("POST", _JOB, {"Job": {"ID": "bench", "Type": "service", "TaskGroups": [group]}})
        self._wait_running(count, every)
        elapsed = time.monotonic() - start
        self.call("DELETE", _JOB)
        self._wait_running(0, 0.1)
        wait_until(
            lambda: not self._engine.docker("ps", "-aq"),
            what="Nomad's containers are removed",
            seconds=CONVERGE_TIMEOUT,
        )
        self.call("DELETE", f"{_JOB}?purge=true")
        self.call("PUT", "/v1/system/gc")
        return elapsed

    def _wait_running(self, count: int, every: float) -> None:
        def has_count() -> bool:
            allocations = self.call("GET", f"{_JOB}/allocations")
            return [allocation["ClientStatus"] for allocation in allocations].count("running") == count

        time_until(has_count, every=every)


@contextmanager
def start_nomad(directory: Path) -> Iterator[Nomad]:
    """Install Nomad if needed, and yield an agent that is ready and has the image."""
    subprocess.run((ROOT / "packaging" / "engines.sh", "nomad"), check=True)
    if _list_cgroups():
        raise RuntimeError(f"another Nomad agent uses this machine's cgroups: {_list_cgroups()[0]}")
    try:
        with Lab("nomad") as lab:
            host = lab.host("agent", "10.96.200.1/24")
            engine = host.engine(directory / "engine")
            engine.import_image(IMAGE)
            nomad = Nomad(host, engine, directory)
            nomad.start()
            try:
                nomad.wait_ready()
                yield nomad
            finally:
                nomad.stop()
    finally:
        for cgroup in _list_cgroups():
            for path in (*sorted(cgroup.glob("**/"), reverse=True), cgroup):
                with suppress(FileNotFoundError):
                    path.rmdir()


def _list_cgroups() -> list[Path]:
    return [path for pattern in _CGROUP_PATTERNS for path in _CGROUP_ROOT.glob(pattern)]
