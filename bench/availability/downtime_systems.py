"""The systems of the downtime benchmark: Shoal, Swarm behind Traefik, and Compose behind Traefik.

Shoal has its default settings. The others have every setting that helps, short of resending a POST that the
application may have received. Traefik finds the containers by their DNS name, because a route from labels
disappears with the last container, and Swarm's labels are only polled.
"""

import json
import subprocess
import sys
import tarfile
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from bench.availability import downtime_app
from bench.availability.downtime_visitor import HOSTNAME
from bench.docker_swarm import DockerSwarm
from bench.engines import ROOT, fetch_version_label, format_compose_label
from testkit import api_client
from testkit.cluster_rig import Cluster
from testkit.images import add_busybox, python_archive, shared_libraries
from testkit.netlab import Engine
from testkit.waits import wait_until

TRAEFIK = ROOT / ".engines/traefik/bin/traefik"
COMPOSE = ROOT / ".engines/compose/bin/docker-compose"
SUBNET = "10.92.0"
PROJECT = "shop"
RELEASES = ("old", "new", "crashing", "fragile", "failing")
ROLLED_BACK = 2
TRAEFIK_IMAGE = "localhost/traefik:1"
HEALTH_CHECK = {
    "test": ["CMD", "/bin/busybox", "wget", "-qO-", f"http://127.0.0.1:{downtime_app.PORT}/health"],
    "interval": "500ms",
    "timeout": "5s",
    "retries": 20,
}
TRAEFIK_ROUTES = {
    "routers": {"web": {"rule": f"Host(`{HOSTNAME}`)", "service": "web", "middlewares": ["retry"]}},
    "middlewares": {"retry": {"retry": {"attempts": 20, "initialInterval": "500ms", "status": ["502"]}}},
    "services": {
        "web": {
            "loadBalancer": {
                "servers": [{"url": f"http://web:{downtime_app.PORT}"}],
                "serversTransport": "new",
            }
        }
    },
    # A stopping container may close a reused connection just as a POST arrives.
    "serversTransports": {"new": {"maxIdleConnsPerHost": -1, "forwardingTimeouts": {"dialTimeout": "1s"}}},
}


class Site(NamedTuple):
    """What a Compose file says about the application."""

    release: str = "old"
    greeting: str = "hello"
    replicas: int = 1
    start_seconds: int = 1
    has_volume: bool = False
    has_frontend: bool = False
    has_health_check: bool = False
    """Only Shoal ever runs without one."""
    has_reserve: bool = False


class System(ABC):
    """An orchestrator on its own hosts, which end with the cluster's lab."""

    name: str
    address: str
    """Where visitors connect."""
    version: str

    def __init__(self, cluster: Cluster) -> None:
        self._directory = cluster.folder
        self._file = cluster.folder / "compose.yaml"
        self._archive = python_archive(cluster.folder, Path(downtime_app.__file__))
        with tarfile.open(self._archive, "a") as tar:
            add_busybox(tar, "bin/busybox")

    def deploy(self, site: Site) -> None:
        """Write the Compose file and apply it."""

        def define(release: str, **variables: str) -> dict[str, Any]:
            return {
                "image": f"localhost/shop:{release}",
                "restart": "unless-stopped",
                "environment": {"START_SECONDS": str(site.start_seconds), **variables},
                "deploy": {"replicas": site.replicas},
            }

        app = define(site.release, GREETING=site.greeting)
        services = {"web": app}
        if site.has_frontend:
            services = {"web": define("old", UPSTREAM="api") | {"depends_on": ["api"]}, "api": app}
        file: dict[str, Any] = {"services": services}
        if site.has_volume:
            app["volumes"], file["volumes"] = ["data:/data"], {"data": {}}
        self._configure(file, site)
        self._file.write_text(json.dumps(file))
        self._up()

    def _import_releases(self, engine: api_client.HasSocket) -> None:
        for release in RELEASES:
            command = 'CMD ["/bin/python", "-S", "/server.py"]'
            changes = command, f"ENV RELEASE={release}", f"EXPOSE {downtime_app.PORT}"
            api_client.import_image(engine, self._archive, f"localhost/shop:{release}", *changes)

    def _run(self, *command: str | Path, allowed_code: int = 0) -> str:
        result = subprocess.run(command, cwd=self._directory, capture_output=True, text=True, check=False)
        if result.returncode not in (0, allowed_code):
            raise RuntimeError(f"{command} exited with {result.returncode}: {result.stdout}{result.stderr}")
        return result.stdout.strip()

    @abstractmethod
    def _configure(self, file: dict[str, Any], site: Site) -> None:
        """Add this system's settings to the Compose file."""

    @abstractmethod
    def _up(self) -> None: ...

    @abstractmethod
    def down(self) -> None: ...

    @abstractmethod
    def restart_service(self) -> None: ...

    @abstractmethod
    def restart_daemon(self) -> None:
        """Restart the orchestrator on the host to which visitors connect."""

    def set_availability(self, *, manager: str = "active", worker: str = "active") -> None:
        raise NotImplementedError(f"{self.name} has only one node")


class Shoal(System):
    name = "shoal"

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._manager = cluster.bring_up(managers=1, workers=1)
        self._import_releases(self._manager)
        self.address, self.version = self._manager.address, fetch_version_label(self._manager)

    def _shoal(self, *arguments: str, allowed_code: int = 0) -> None:
        shoal = Path(sys.executable).with_name("shoal")
        self._run(shoal, "-H", self._manager.url, *arguments, allowed_code=allowed_code)

    def _configure(self, file: dict[str, Any], site: Site) -> None:
        file["name"] = PROJECT
        file["services"]["web"]["x-shoal"] = {"web": [f"{HOSTNAME}={downtime_app.PORT}"]}
        if site.has_reserve:
            file["services"]["web"]["x-shoal"]["update_reserve"] = True
        if site.has_health_check:
            file["services"]["web"]["healthcheck"] = HEALTH_CHECK

    def _up(self) -> None:
        self._shoal("up", "-d", allowed_code=ROLLED_BACK)

    def down(self) -> None:
        self._shoal("down", "--volumes", "--yes")

    def restart_service(self) -> None:
        self._shoal("restart", "web")

    def restart_daemon(self) -> None:
        self._manager.stop()
        self._manager.start()

    def set_availability(self, *, manager: str = "active", worker: str = "active") -> None:
        self._shoal("node", "update", "--availability", manager, "m1")
        self._shoal("node", "update", "--availability", worker, "w1")


class BehindTraefik(System):
    """Traefik runs in a container on the first engine, and shares the network `edge` with the application."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._engines = self._start_engines(cluster)
        self._engine = self._engines[0]
        for engine in self._engines:
            self._import_releases(engine)
        archive, routes = cluster.folder / "traefik.tar", cluster.folder / "routes.yml"
        routes.write_text(json.dumps({"http": TRAEFIK_ROUTES}))
        with tarfile.open(archive, "w", dereference=True) as tar:
            tar.add(TRAEFIK, "traefik")
            tar.add(routes, routes.name)
            for library in shared_libraries([Path("/bin/sh")]):  # includes the dynamic loader
                tar.add(library)
        flags = "--entryPoints.web.address=:80 --providers.file.filename=/routes.yml --global.checkNewVersion=false"
        command = json.dumps(["/traefik", *flags.split()])
        api_client.import_image(self._engine, archive, TRAEFIK_IMAGE, f"CMD {command}")
        self.address = self._engine.host.address
        self.version = f"{self._start_traefik()}, Traefik {self._run(TRAEFIK, 'version').split()[1]}"

    @abstractmethod
    def _start_engines(self, cluster: Cluster) -> Sequence[Engine]: ...

    @abstractmethod
    def _start_traefik(self) -> str:
        """Create the network and the container, and return the orchestrator's version."""

    def _configure(self, file: dict[str, Any], site: Site) -> None:
        del site
        file["networks"] = {"default": {"name": "edge", "external": True}}
        for service in file["services"].values():
            service["healthcheck"] = HEALTH_CHECK

    def restart_daemon(self) -> None:
        self._engine.restart()


class Swarm(BehindTraefik):
    """Uses DNS round robin and a host port, which work on a kernel without IPVS."""

    name = "swarm"

    def _start_engines(self, cluster: Cluster) -> Sequence[Engine]:
        swarm = DockerSwarm(
            cluster.lab, cluster.folder, SUBNET, archive=self._archive, image="localhost/base:1", workers=1
        )
        self._node_ids = [swarm.node_id(name) for name in swarm.nodes]
        return list(swarm.nodes.values())

    def _start_traefik(self) -> str:
        self._engine.docker("network", "create", "--driver=overlay", "edge")
        self._engine.docker(
            *("service", "create", "--name=traefik", "--no-resolve-image", "--network=edge", "--detach"),
            *("--endpoint-mode=dnsrr", "--publish=mode=host,published=80,target=80", "--restart-delay=100ms"),
            *("--constraint=node.role==manager", TRAEFIK_IMAGE),
        )
        return fetch_version_label(self._engine)

    def _configure(self, file: dict[str, Any], site: Site) -> None:
        super()._configure(file, site)
        # Two tasks must not write to one volume, and the data is on one node.
        order = "stop-first" if site.has_volume else "start-first"
        for service in file["services"].values():
            service["deploy"] |= {
                "endpoint_mode": "dnsrr",
                "update_config": {"order": order, "failure_action": "rollback", "monitor": "60s"},
                "rollback_config": {"order": order},
                "restart_policy": {"delay": "100ms"},
                "placement": {"constraints": ["node.role==manager"] if site.has_volume else []},
            }

    def _up(self) -> None:
        self._engine.docker("stack", "deploy", "--resolve-image=never", "-c", str(self._file), PROJECT)

    def down(self) -> None:
        self._engine.docker("stack", "rm", PROJECT)
        wait_until(
            lambda: (
                not any(engine.docker("ps", "-q", f"--filter=name={PROJECT}_") for engine in self._engines)
            ),
            what="the stack's containers have stopped",
            every=0.5,
        )

    def restart_service(self) -> None:
        self._engine.docker(
            "service", "update", "--force", "--detach", "--no-resolve-image", f"{PROJECT}_web"
        )

    def set_availability(self, *, manager: str = "active", worker: str = "active") -> None:
        for node_id, availability in zip(self._node_ids, (manager, worker), strict=True):
            self._engine.docker("node", "update", "--availability", availability, node_id)


class Compose(BehindTraefik):
    name = "compose"

    def _start_engines(self, cluster: Cluster) -> Sequence[Engine]:
        directory = cluster.folder / "engine"
        directory.mkdir()
        (directory / "daemon.json").write_text(json.dumps({"live-restore": True}))
        return [cluster.client("server").engine(directory)]

    def _start_traefik(self) -> str:
        self._engine.docker("network", "create", "edge")
        self._engine.docker(
            "run", "-d", "--network=edge", "--publish=80:80", "--restart=always", TRAEFIK_IMAGE
        )
        docker = fetch_version_label(self._engine).removesuffix(" in swarm mode")
        return f"{format_compose_label(self._compose('version', '--short'))} on {docker}"

    def _compose(self, *arguments: str) -> str:
        return self._run(COMPOSE, "-H", f"unix://{self._engine.socket}", "-p", PROJECT, *arguments)

    def _up(self) -> None:
        self._compose("up", "-d")

    def down(self) -> None:
        self._compose("down", "--volumes")

    def restart_service(self) -> None:
        self._compose("restart", "web")
