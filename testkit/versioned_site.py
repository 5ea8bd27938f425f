"""A Compose project whose web service responds with its version, and crashes when the test says so."""

import json
from pathlib import Path
from typing import Any

from testkit.cluster_rig import Daemon
from testkit.forked_cli import shoal
from testkit.netlab import Host
from testkit.traffic import Traffic
from testkit.waits import wait_until

IMAGE = "localhost/lab:1"


def define_server(version: str, *, page: str = "page", setup: str = "true") -> dict[str, Any]:
    script = (
        f"mkdir -p /www/api; echo -n {version} >/www/{page}; {setup}; httpd -h /www; "
        "until [ -e /crash ]; do sleep 0.5; done; exit 1"
    )
    return {"image": IMAGE, "init": True, "restart": "always", "command": ["sh", "-c", script]}


class VersionedSite:
    def __init__(self, manager: Daemon, client: Host, directory: Path, name: str, port: int = 80) -> None:
        self._manager, self._client, self._directory, self._port = manager, client, directory, port
        self.name, self.host = name, f"{name}.test"

    def run(self, *arguments: str) -> tuple[int, str]:
        done = shoal("-H", self._manager.url, *arguments, cwd=self._directory)
        output = (done.stdout + done.stderr).decode()
        print(f"$ shoal {' '.join(arguments)}\n{output}")
        return done.returncode, output

    def up(self, *flags: str, **services: dict[str, Any]) -> tuple[int, str]:
        (self._directory / "compose.yaml").write_text(json.dumps({"name": self.name, "services": services}))
        return self.run("up", "-d", *flags)

    def route(self, path: str = "", **options: object) -> dict[str, Any]:
        return {"x-shoal": {"web": {"routes": [f"{self.host}{path}=80"], **options}}}

    def fetch(self, *flags: str, path: str = "/page") -> str:
        """Return the page, or else the status, which is 000 without a response."""
        url = f"http://{self._manager.address}:{self._port}{path}"
        options = ("-s", "-m", "10", "--noproxy", "*", "-w", "%{http_code}", "-H", f"Host: {self.host}")
        try:
            response = self._client.run("curl", *options, *flags, url)
        except RuntimeError:
            return "000"
        return response[:-3] if response.endswith("200") else response[-3:]

    def wait_for(self, expected: str, *flags: str, path: str = "/page") -> None:
        wait_until(
            lambda: self.fetch(*flags, path=path) == expected, what=f"visitors get {expected}", every=0.5
        )

    def visit(self, path: str = "/page") -> Traffic:
        return Traffic(
            self._client,
            [self._manager.address],
            port=self._port,
            target=path,
            host_name=self.host,
            keep_alive_clients=0,
            one_shot_clients=1,
            pause=0.05,
        )

    def list_tasks(self, version: str) -> list[dict[str, Any]]:
        tasks = self._manager.tasks(f"{self.name}_web")
        return [task for task in tasks if f"echo -n {version} " in str(task["Spec"])]

    def crash(self, version: str) -> None:
        task, *_ = wait_until(lambda: self.list_tasks(version), what=f"{version} runs")
        self._manager.docker(
            "exec", "-d", task["Status"]["ContainerStatus"]["ContainerID"], "touch", "/crash"
        )
        wait_until(
            lambda: self._manager.get(f"/tasks/{task['ID']}")["Status"]["State"] != "running", what="it exits"
        )
