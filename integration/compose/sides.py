"""Runs a step with one of the two programs, and observes its effects in the engines and containers."""

import os
import re
import shlex
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from integration.apps.rig import BUILDX, SHOAL
from integration.compose.steps import Interruption, Step
from testkit import api_client, forked_cli
from testkit.netlab import Host, terminate_process
from testkit.registry import REGISTRY, log_in
from testkit.waits import wait_until

Observations = dict[str, Any]
_LABEL = "com.docker.compose."


class Side:
    """A project directory on the client, the program that runs it, and the sockets of its engines."""

    def __init__(self, directory: Path, host: Host, program: Sequence[str], engines: Sequence[Path]) -> None:
        self._directory, self._host, self._program, self._name = directory, host, program, directory.name
        self._engines = [SimpleNamespace(socket=socket) for socket in engines]
        self._earlier: set[int] = set()
        self.printed = ""
        (directory / "out").mkdir(parents=True)
        (directory / ".env").touch()  # without it, Shoal asks before it drops a variable
        plugins = log_in(directory / ".docker") / "cli-plugins"
        plugins.mkdir()
        (plugins / BUILDX.name).symlink_to(BUILDX)

    def run(self, step: Step) -> Observations:
        """Return the command's exit code and output, and what was running at the moment when it returned."""
        self._earlier = {container["State"]["Pid"] for container in self._inspect_running().values()}
        done = self._execute(step)
        stdout = done.stdout.decode(errors="replace")
        self.printed = stdout[-1500:] + done.stderr.decode(errors="replace")[-1500:]
        seen: Observations = {"exit code": done.returncode}
        if step.output:
            seen["output"] = sorted(re.findall(step.output, stdout))
        if self._program[0] == SHOAL and not step.is_async:
            seen["running"] = sorted(self._inspect_running())
        if "down" in step.line.split():
            seen["services with containers"] = sorted({_get_service(one) for _, one in self._list("?all=1")})
        return seen

    def _execute(self, step: Step) -> subprocess.CompletedProcess[bytes]:
        for name, text in step.files.items():
            (self._directory / name).parent.mkdir(exist_ok=True)
            (self._directory / name).write_text(text)
        words = shlex.split(step.line.replace("PROJECT", self._name)) or ["version"]
        is_shoal, home = self._program[0] == SHOAL, self._directory.parent
        if is_shoal and "down" in words:
            words.append("--yes")
        env = {
            **os.environ,
            "HOME": str(home),
            "PWD": str(self._directory),
            "DOCKER_CONFIG": f"{self._directory}/.docker",
            "REGISTRY": REGISTRY,
            "PROGRAM": home.name,
            **step.env,
        }
        if not is_shoal:
            env["DOCKER_BUILDKIT"] = "0"  # Compose rejects conda-forge's Buildx, which has no version number
        command = self._host.command(*self._program, *words)
        if step.interruption:
            return self._interrupt(command, env, step.interruption)
        options: dict[str, Any] = {"env": env, "cwd": self._directory, "timeout": 200}
        if is_shoal:
            return forked_cli.shoal(
                *self._program[1:], *words, stdin=step.stdin, namespace=self._host.namespace, **options
            )
        return subprocess.run(command, input=step.stdin, capture_output=True, check=False, **options)

    def _interrupt(
        self, command: Sequence[str], env: Mapping[str, str], plan: Interruption
    ) -> subprocess.CompletedProcess[bytes]:
        log = self._directory.with_suffix(".log")
        with log.open("wb") as file:
            process = subprocess.Popen(
                command, env=env, cwd=self._directory, stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )

        def wait_for(text: str) -> None:
            wait_until(
                lambda: text in log.read_text() or process.poll() is not None, what=f"{log} has {text}"
            )

        try:
            wait_for(plan.after)
            if plan.meanwhile:
                self._execute(plan.meanwhile).check_returncode()
            wait_for(plan.until)
            process.send_signal(plan.signal)
            return subprocess.CompletedProcess(command, process.wait(200), log.read_bytes(), b"")
        finally:
            self.printed = log.read_text()[-1500:]
            terminate_process(process)

    def observe(self) -> Observations:
        """Raises OSError while a container is starting or exiting."""
        running = self._inspect_running()
        seen: Observations = {"running": sorted(running), "local files": _read_files(self._directory / "out")}
        for name, container in running.items():
            state = container["State"]
            root = Path(f"/proc/{state['Pid']}/root")
            (root / "tmp/ready").stat()
            seen[name] = {
                "started": state["Pid"] not in self._earlier,
                "paused": state["Paused"],
                "environment": sorted(text for text in container["Config"]["Env"] if text.startswith("V_")),
                "files": {folder: _read_files(root / folder) for folder in ("anon", "in")},
            }
        volumes = [
            volume
            for engine in self._engines
            for volume in api_client.get(engine, "/volumes")["Volumes"] or ()
            if volume["Name"] == f"{self._name}_data"
        ]
        seen["volumes"] = [volume["Name"] for volume in volumes]
        seen["data"] = _read_files(Path(volumes[0]["Mountpoint"])) if volumes else {}
        seen["has own image"] = any(
            re.match(f"{REGISTRY}/{self._name}[:@]", name)
            for engine in self._engines
            for image in api_client.get(engine, "/images/json")
            for name in (*(image["RepoTags"] or ()), *(image["RepoDigests"] or ()))
        )
        return seen

    def _list(self, query: str = "") -> list[tuple[Any, Any]]:
        return [
            (engine, container)
            for engine in self._engines
            for container in api_client.get(engine, f"/containers/json{query}")
            if container["Labels"].get(f"{_LABEL}project") == self._name
        ]

    def _inspect_running(self) -> dict[str, Any]:
        running = {}
        for engine, container in self._list():
            labels = container["Labels"]
            number = "run" if labels[f"{_LABEL}oneoff"] == "True" else labels[f"{_LABEL}container-number"]
            name = f"{_get_service(container)}-{number}"
            name += " (twice)" if name in running else ""
            # An engine still lists a container for a moment after its process has exited.
            with suppress(api_client.RequestFailed):
                details = api_client.get(engine, f"/containers/{container['Id']}/json")
                if os.path.exists(f"/proc/{details['State']['Pid']}/root"):
                    running[name] = details
        return running


def _get_service(container: Any) -> str:
    return str(container["Labels"][f"{_LABEL}service"])


def _read_files(directory: Path) -> dict[str, list[str]]:
    return {path.name: sorted(path.read_text().split()) for path in directory.glob("*") if path.is_file()}
