"""Test rig with a multi-host Docker Swarm, where each host has shoald installed but not running.

This is the starting state for `shoal swarm adopt`.

    with AdoptionLab("move", directory) as lab:
        lab.run_docker("service", "create", ...)
        lab.adopt("run")
"""

import json
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType
from typing import Any

from testkit.cluster_rig import REPOSITORY
from testkit.commands import output, run
from testkit.images import busybox_archive
from testkit.leftovers import remove_engine
from testkit.netlab import Engine, Host, Lab, run_parallel
from testkit.waits import WAIT_TIMEOUT, engine_start_lock


class NamedEngine(Engine):
    """A dockerd in a separate UTS namespace, so that it has a distinct hostname."""

    def __init__(self, host: Host, directory: Path, name: str) -> None:
        super().__init__(host, directory)
        directory.mkdir(parents=True)
        self.uts_namespace = directory / "uts"
        """Bind mount target that keeps the UTS namespace alive."""
        self.uts_namespace.touch()
        run(("unshare", f"--uts={self.uts_namespace}", "hostname", name))

    def command(self, *flags: str) -> tuple[str, ...]:
        return ("nsenter", f"--uts={self.uts_namespace}", *super().command(*flags))

    def wrap_command(self, *command: str) -> tuple[str, ...]:
        """Wrap a command to run in this host's network and UTS namespaces."""
        return ("nsenter", f"--net={self.host.namespace}", f"--uts={self.uts_namespace}", *command)


class AdoptionLab:
    """A Docker Swarm to adopt. Nodes are named n1, n2 and so on, and the first `managers` are managers."""

    def __init__(
        self, tag: str, directory: Path, *, nodes: int = 3, managers: int = 3, network: str = "10.94.0"
    ) -> None:
        self.lab = Lab(tag)
        self.directory = directory
        self.names = [f"n{number}" for number in range(1, nodes + 1)]
        self._managers = self.names[:managers]
        self._network = network
        self.engines: dict[str, NamedEngine] = {}

    def __enter__(self) -> AdoptionLab:
        self.lab.create()
        try:
            with engine_start_lock():
                self._build()
        except BaseException:
            self.destroy()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.destroy()

    # -- Docker Swarm ----------------------------------------------------------------------------------------
    def _build(self) -> None:
        archive = busybox_archive(self.directory)
        hosts = {
            name: self.lab.host(name, f"{self._network}.{number}/24")
            for number, name in enumerate(self.names, start=1)
        }
        for name, host in hosts.items():
            self.engines[name] = NamedEngine(host, self.directory / name / "engine", name)
            self._install(name, host)

        def start_engine(engine: Engine) -> None:
            engine.start()
            engine.docker("import", "-c", "ENV PATH=/bin", str(archive), "lab")

        run_parallel(start_engine, self.engines.values())
        first = self.engines[self.names[0]]
        first.docker("swarm", "init", "--advertise-addr", first.host.address)
        for name in self.names[1:]:
            engine = self.engines[name]
            token = first.docker(
                "swarm", "join-token", "-q", "manager" if name in self._managers else "worker"
            )
            engine.docker(
                "swarm",
                "join",
                "--token",
                token,
                "--advertise-addr",
                engine.host.address,
                f"{first.host.address}:2377",
            )

    def run_docker(self, *arguments: str) -> str:
        """Run the Docker CLI on the Docker Swarm's first manager."""
        return self.engines[self.names[0]].docker(*arguments)

    # -- Shoal -----------------------------------------------------------------------------------------------
    def _install(self, name: str, host: Host) -> None:
        """Install a configured `shoald` launcher, and a remote shell script for reaching this host."""
        node_dir, settings = self.directory / name, self.build_daemon_settings(name)
        node_dir.mkdir(parents=True, exist_ok=True)
        (node_dir / "shoald.json").write_text(json.dumps(settings))
        launcher = node_dir / "shoald"
        launcher.write_text(
            f"#!/bin/sh\nexport PYTHONPATH='{REPOSITORY}'\n"
            f"exec {shlex.quote(sys.executable)} -m node_agent.main "
            f'--config-file {node_dir}/shoald.json "$@"\n'
        )
        launcher.chmod(0o755)
        remote_shell = self.directory / f"way-{host.address}"
        remote_shell.write_text(
            f'#!/bin/sh\nPATH={node_dir}:$PATH\nexec {" ".join(self.engines[name].wrap_command())} "$@"\n'
        )
        remote_shell.chmod(0o755)

    def build_daemon_settings(self, name: str) -> Mapping[str, Any]:
        """Return the shoald settings for a node."""
        node_dir = self.directory / name
        return {
            "hosts": [f"unix://{node_dir}/run/shoal.sock"],
            "data-root": f"{node_dir}/data",
            "exec-root": f"{node_dir}/run",
            "pidfile": f"{node_dir}/run/shoald.pid",
            "hostname": name,
            "engine": f"unix://{self.engines[name].socket}",
        }

    @property
    def remote_shell(self) -> str:
        return f"{self.directory}/way-{{address}}"

    def adopt(self, command: str, *flags: str, node: str = "n1", timeout: float = 300) -> str:
        """Run `shoald adopt` on a node, and return its output, including progress messages."""
        result = subprocess.run(
            self.build_adopt_command(command, *flags, node=node),
            capture_output=True,
            timeout=timeout,
            check=False,
        )
        output(result)
        return (result.stderr + result.stdout).decode()

    def kill_adopt(self, command: str, *flags: str, after_output: str, node: str = "n1") -> None:
        """Run `shoald adopt`, and kill its process group as soon as it prints `after_output`."""
        command_line = self.build_adopt_command(command, *flags, node=node)
        with subprocess.Popen(
            command_line, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, start_new_session=True
        ) as process:
            assert process.stderr is not None
            if not any(after_output in line.decode() for line in process.stderr):
                raise AssertionError(f"adopt {command} ended before it said {after_output!r}")
            os.killpg(process.pid, signal.SIGKILL)

    def build_adopt_command(self, command: str, *flags: str, node: str = "n1") -> tuple[str, ...]:
        engine = self.engines[node]
        source_flags = (
            ("--from", f"unix://{engine.socket}", "--remote-shell", self.remote_shell)
            if command not in ("undo", "finish")
            else ()
        )
        return engine.wrap_command(
            str(self.directory / node / "shoald"), "adopt", command, *flags, *source_flags
        )

    def get_socket_path(self, name: str) -> Path:
        """Return the path of a node's shoald API socket."""
        return self.directory / name / "run" / "shoal.sock"

    def run_docker_on_shoal(self, *arguments: str, node: str = "n1") -> str:
        """Run the Docker CLI against a node's shoald."""
        return run(("docker", "-H", f"unix://{self.get_socket_path(node)}", *arguments))

    def curl(self, url: str, *, node: str) -> str:
        return run(self.engines[node].wrap_command("curl", "-sS", "--max-time", str(WAIT_TIMEOUT), url))

    # -- teardown --------------------------------------------------------------------------------------------
    def destroy(self) -> None:
        def destroy_node(name: str) -> None:
            if name in self.engines:
                self.engines[name].destroy()
            remove_engine(self.directory / name / "run", self.directory / name)

        run_parallel(destroy_node, self.names)
        self.lab.destroy()
