"""Benchmark common Docker CLI commands against Docker swarm mode.

Both sides use the same client and engine.

    make bench-docker_commands ENGINE=28
    .venv/bin/python -m bench.clients.docker_commands --rounds 1

Prints four tables:

- bulk transfers through Shoal's socket, and through the socket of the same engine
- a single node on each side
- Docker behind HAProxy in TCP mode, which shows the overhead of any proxy between client and engine
- five nodes, with the same engines accessed through Shoal and directly
"""

import argparse
import os
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from bench.engines import ComparedVersions, add_engine_option, fetch_version_label, use_engine
from bench.peers import IMAGE, Connection, SystemUnderTest, get_versions, start_systems, wait_running
from bench.report import Measurement, publish_partial_results, publish_results, wait_for_idle_cpu
from bench.storage import log_reading
from testkit.certificates import Authority
from testkit.cluster_rig import Cluster
from testkit.commands import run
from testkit.images import busybox_archive
from testkit.netlab import Engine, Lab, run_parallel
from testkit.registry import log_in, serve_registry
from testkit.waits import wait_until

MIB, LINES, SERVICES, TASKS, EVENTS, NODES = 300, 60_000, 15, 1_000, 20, 5
TLS_PORT = 2376
Measure = Callable[["Node"], float]


class Node(NamedTuple):
    """A node driven through the Docker CLI."""

    side: SystemUnderTest
    directory: Path
    """Directory for the CLI's input files."""
    client: tuple[str, ...] = ()
    """Docker CLI command prefix. If empty, the CLI connects to `side.socket`."""
    file_container: str = "box"
    """Container that holds a large file."""
    log_container: str = "lines"
    """Container that has a long log."""

    def command(self, *args: str) -> tuple[str, ...]:
        return (*(self.client or ("docker", "-H", f"unix://{self.side.socket}")), *args)

    def docker(self, *args: str) -> str:
        return subprocess.run(self.command(*args), check=True, capture_output=True, text=True).stdout.strip()

    def time_command(self, *args: str, stdin: Path = Path(os.devnull)) -> float:
        """Run a command and return its wall-clock time in seconds, including process startup."""
        with stdin.open("rb") as source:
            start = time.perf_counter()
            subprocess.run(
                self.command(*args),
                check=True,
                stdin=source,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
            return time.perf_counter() - start

    @property
    def content(self) -> Path:
        return self.directory / "content"

    @property
    def archive(self) -> Path:
        return self.directory / "image.tar"

    @property
    def stack(self) -> Path:
        return self.directory / "stack.yml"


def write_random_file(path: Path) -> None:
    """Write MIB mebibytes of incompressible data."""
    with path.open("wb") as file:
        for _ in range(MIB):
            file.write(os.urandom(1 << 20))


def prepare_containers(node: Node) -> None:
    """Create a container with a large file, an image and archive of it, and a container with a long log."""
    write_random_file(node.content)
    node.docker("run", "-d", "--name", "box", "--network", "none", IMAGE, "sleep", "100000")
    node.docker("cp", str(node.content), "box:/content")
    node.docker("commit", "box", "large")
    node.docker("save", "-o", str(node.archive), "large")
    node.docker("run", "--name", "lines", "--network", "none", IMAGE, "seq", str(LINES))


def prepare_services(node: Node) -> None:
    """Create a stack file, a service with a long log, and a service whose tasks are unschedulable."""
    service = f"{{image: {IMAGE}, command: sleep 100000, stop_grace_period: 1ms}}"
    node.stack.write_text("services:\n" + "".join(f"  s{number}: {service}\n" for number in range(SERVICES)))
    script = f"seq {LINES - 1}; echo end; sleep 100000"
    node.docker(
        "service", "create", "--name", "said", "--detach", "--no-resolve-image", IMAGE, "sh", "-c", script
    )
    log_reading.wait_for_last_lines(node.command("service", "logs", "--raw", "said"), 1)
    options = (
        "--detach",
        "--no-resolve-image",
        "--constraint",
        "node.hostname==none",
        "--replicas",
        str(TASKS),
    )
    node.docker("service", "create", "--name", "waiting", *options, IMAGE)
    wait_until(
        lambda: node.docker("service", "ps", "-q", "waiting").count("\n") == TASKS - 1,
        what="all tasks are there",
        seconds=60,
    )


def remove_services(node: Node) -> None:
    connection = Connection(node.side.socket)
    node.docker("service", "rm", "waiting", "said")
    wait_until(lambda: not connection.call("GET", "/tasks"), what="all tasks are gone", seconds=90)


def make_create_benchmark(kind: str, *args: str) -> Measure:
    """Return a benchmark that times the creation of an object. Its removal is not timed."""

    def measure(node: Node) -> float:
        elapsed = node.time_command(
            kind, "create", *args, "made", *((str(node.stack),) if kind == "secret" else ())
        )
        node.docker(kind, "rm", "made")
        return elapsed

    return measure


def measure_events(node: Node) -> float:
    """Return the total seconds to create EVENTS volumes, waiting for each to appear in `docker events`."""
    args = ("events", "--since", f"{time.time():.3f}", "--filter", "type=volume", "--format", "{{.Action}}")
    with subprocess.Popen(node.command(*args), stdout=subprocess.PIPE) as reader:
        assert reader.stdout is not None
        connection = Connection(node.side.socket)
        connection.call("POST", "/volumes/create", {"Name": "seen"})
        reader.stdout.readline()  # wait until the client has subscribed
        start = time.perf_counter()
        for number in range(EVENTS):
            connection.call("POST", "/volumes/create", {"Name": f"seen-{number}"})
            reader.stdout.readline()
        elapsed = time.perf_counter() - start
        reader.kill()
    for name in ("seen", *(f"seen-{number}" for number in range(EVENTS))):
        connection.call("DELETE", f"/volumes/{name}")
    return elapsed


def measure_stack(node: Node) -> Mapping[str, float]:
    """Time the deployment, no-op redeployment and removal of a stack."""
    connection = Connection(node.side.socket)
    deploy = ("stack", "deploy", "--detach", "--resolve-image", "never", "-c", str(node.stack), "shop")
    start = time.perf_counter()
    node.docker(*deploy)
    for number in range(SERVICES):
        wait_running(connection, f"shop_s{number}", 1)
    deploy_seconds = time.perf_counter() - start
    redeploy_seconds = node.time_command(*deploy)
    start = time.perf_counter()
    node.docker("stack", "rm", "--detach", "shop")
    rm_seconds = time.perf_counter() - start
    wait_until(
        lambda: not node.docker("ps", "-aq", "--filter", "name=shop_"), what="the stack is gone", seconds=90
    )
    cleanup_seconds = time.perf_counter() - start
    return {
        f"until the {SERVICES} tasks of a stack run": deploy_seconds,
        "`stack deploy` without a change": redeploy_seconds,
        f"`stack rm` of {SERVICES} services returns": rm_seconds,
        "until the stack is gone": cleanup_seconds,
    }


CONTAINER_BENCHMARKS: Mapping[str, Measure] = {
    f"`logs`, {LINES:,} lines": lambda node: log_reading.time_readers(
        LINES, node.command("logs", node.log_container)
    ),
    f"`exec -i`, {MIB} MiB in": lambda node: node.time_command(
        "exec", "-i", node.file_container, "dd", "of=/dev/null", "bs=1M", stdin=node.content
    ),
    f"`exec`, {MIB} MiB out": lambda node: node.time_command(
        "exec", node.file_container, "dd", "if=/content", "bs=1M"
    ),
    f"`cp` out, {MIB} MiB": lambda node: node.time_command("cp", f"{node.file_container}:/content", "-"),
    f"`cp` in, {MIB} MiB": lambda node: node.time_command(
        "cp", str(node.content), f"{node.file_container}:/copy"
    ),
    "`exec`": lambda node: node.time_command("exec", node.file_container, "true"),
}
SINGLE_NODE_BENCHMARKS: Mapping[str, Measure] = {
    f"`service logs`, {LINES:,} lines": lambda node: log_reading.time_readers(
        LINES, node.command("service", "logs", "--raw", "said")
    ),
    f"`load`, {MIB} MiB": lambda node: node.time_command("load", "-i", str(node.archive)),
    f"`save`, {MIB} MiB": lambda node: node.time_command("save", "large"),
    **CONTAINER_BENCHMARKS,
    "`ps`": lambda node: node.time_command("ps"),
    "`run --rm`": lambda node: node.time_command("run", "--rm", "--network", "none", IMAGE, "true"),
    "`secret create`": make_create_benchmark("secret"),
    "`network create`": make_create_benchmark("network", "--driver", "overlay"),
    f"`service ps`, {TASKS:,} tasks": lambda node: node.time_command("service", "ps", "waiting"),
    f"`events`, {EVENTS} volumes": measure_events,
}
SLOWEST_BENCHMARKS = (
    f"`logs`, {LINES:,} lines",
    f"`load`, {MIB} MiB",
    f"`cp` in, {MIB} MiB",
    f"`events`, {EVENTS} volumes",
)


class Table:
    """Samples of both sides for each row. `ours` is the name of the side compared with Docker."""

    def __init__(self, ours: str) -> None:
        self._sides = (ours, "Docker")
        self._samples: dict[str, tuple[list[float], list[float]]] = {}

    def add(self, row: str, side: int, value: float) -> None:
        self._samples.setdefault(row, ([], []))[side].append(value)
        print(f"{row}: {self._sides[side]} {value:.3g}", flush=True)

    def to_metrics(self) -> Sequence[Measurement]:
        return [Measurement(row, "s", ours, peer) for row, (ours, peer) in self._samples.items()]


def alternate_sides[T](rounds: int, sides: Sequence[T]) -> Iterator[tuple[int, int, T]]:
    """Yield (round, side index, side), alternating the order between rounds."""
    for number in range(rounds):
        for side_index in (0, 1) if number % 2 else (1, 0):
            yield number, side_index, sides[side_index]


def measure_rows(
    rows: Mapping[str, Measure], label_suffix: str, rounds: int, nodes: Sequence[Node], table: Table
) -> None:
    for row, measure in rows.items():
        for node in nodes:
            measure(node)  # warm up the caches
        wait_for_idle_cpu(timeout=3)
        for _, side_index, node in alternate_sides(rounds, nodes):
            table.add(f"{row}{label_suffix}", side_index, measure(node))


def bench_single_node(rounds: int, table: Table) -> ComparedVersions:
    with start_systems() as sides, tempfile.TemporaryDirectory(prefix="shoal-everyday-") as directory:
        nodes = [Node(side, Path(directory, side.name)) for side in sides]
        for node in nodes:
            node.directory.mkdir()
            prepare_containers(node)
            prepare_services(node)
        measure_rows(SINGLE_NODE_BENCHMARKS, "", rounds, nodes, table)
        for node in nodes:
            remove_services(node)
        for _, side_index, node in alternate_sides(rounds, nodes):
            for row, elapsed in measure_stack(node).items():
                table.add(row, side_index, elapsed)
        return get_versions(sides)


def bench_transfers(rounds: int, table: Table) -> ComparedVersions:
    """Measure the cost of the relay alone: both sides use the same engine, container and image."""
    with (
        tempfile.TemporaryDirectory(prefix="shoal-everyday-") as name,
        Cluster("everyday", Path(name), network="10.94.0") as cluster,
    ):
        directory = Path(name)
        daemon = cluster.bring_up(managers=1, workers=0, archive=busybox_archive(directory), image=IMAGE)
        nodes = [
            Node(SystemUnderTest("docker", socket, "none", ()), directory)
            for socket in (daemon.socket, daemon.engine_socket)
        ]
        prepare_containers(nodes[1])
        rows = {row: measure for row, measure in SINGLE_NODE_BENCHMARKS.items() if f"{MIB} MiB" in row}
        measure_rows(rows, ", same engine", rounds, nodes, table)
        return ComparedVersions(fetch_version_label(daemon), "the engine's own socket")


def bench_haproxy_relay(rounds: int, table: Table) -> ComparedVersions:
    """Run the benchmarks with Shoal's highest relative overhead, with HAProxy in place of Shoal."""
    with tempfile.TemporaryDirectory(prefix="shoal-everyday-") as name, Lab("everyday") as lab:
        directory = Path(name)
        host = lab.host("relay", "10.94.0.1/24")
        engine = host.engine(directory / "engine")
        engine.import_image(IMAGE)
        relay = directory / "relay.sock"
        config_path = directory / "haproxy.cfg"
        config_path.write_text(
            "defaults\n mode tcp\n option splice-auto\n timeout connect 5s\n timeout client 1h\n timeout "
            "server 1h\n"
            f"listen relay\n bind unix@{relay}\n server engine unix@{engine.socket}\n"
        )
        host.start("haproxy", "-db", "-f", str(config_path), log=directory / "log")
        wait_until(relay.exists, what="HAProxy listens")
        nodes = [
            Node(SystemUnderTest("docker", socket, "none", ()), directory)
            for socket in (relay, engine.socket)
        ]
        prepare_containers(nodes[1])
        measure_rows(
            {row: SINGLE_NODE_BENCHMARKS[row] for row in SLOWEST_BENCHMARKS},
            ", behind HAProxy",
            rounds,
            nodes,
            table,
        )
        return ComparedVersions("HAProxy", fetch_version_label(engine.socket))


def bench_five_nodes(rounds: int, table: Table) -> ComparedVersions:
    """Measure commands on a remote node's container, and a concurrent image pull on all nodes."""
    with (
        tempfile.TemporaryDirectory(prefix="shoal-everyday-") as name,
        Cluster("everyday", Path(name), network="10.94.0") as cluster,
    ):
        directory, daemons = Path(name), [cluster.add(f"n{number}") for number in range(1, NODES + 1)]
        engines = run_parallel(
            lambda daemon: daemon.host.engine(directory / f"engine-{daemon.name}"), daemons
        )
        run_parallel(lambda engine: engine.import_image(IMAGE), engines)
        first, remote = daemons[0], daemons[-1]
        tls_args = enable_tls_listener(engines[-1], directory)
        run_parallel(
            lambda pair: pair[0].start("--engine", f"unix://{pair[1].socket}"),
            zip(daemons, engines, strict=True),
        )
        first.docker("swarm", "init", "--advertise-addr", first.address)
        run_parallel(lambda daemon: cluster.join(daemon, first, "worker"), daemons[1:])

        script = (
            f"dd if=/dev/urandom of=/content bs=1M count={MIB} 2>/dev/null; seq {LINES - 1}; echo end; "
            "sleep 100000"
        )
        options = ("--detach", "--no-resolve-image", "--constraint", f"node.hostname=={remote.name}")
        first.docker("service", "create", "--name", "box", *options, IMAGE, "sh", "-c", script)
        container = str(first.wait_running("box", 1)[0]["Status"]["ContainerStatus"]["ContainerID"])
        clients = [first.host.command("docker", *args) for args in (("-H", first.url), tls_args)]
        side = SystemUnderTest("shoal", first.socket, "none", ())
        nodes = [Node(side, directory, client, container, container) for client in clients]
        log_reading.wait_for_last_lines(nodes[0].command("logs", container), 1)
        write_random_file(nodes[0].content)
        measure_rows(CONTAINER_BENCHMARKS, ", on another node", rounds, nodes, table)

        with serve_registry([daemon.host for daemon in daemons], directory / "registry") as registry:
            image = f"{registry}/large"
            engines[-1].docker("commit", container, image)
            engines[-1].docker("--config", str(log_in(directory / "client")), "push", image)
            engines[-1].docker("rmi", image)
            sockets = [[daemon.socket for daemon in daemons], [engine.socket for engine in engines]]
            for _, side_index, side_sockets in alternate_sides(rounds, sockets):
                start = time.perf_counter()
                run_parallel(
                    lambda socket: run(("docker", "-H", f"unix://{socket}", "pull", "-q", image)),
                    side_sockets,
                )
                table.add(
                    f"`pull` by {NODES} nodes at once, {MIB} MiB", side_index, time.perf_counter() - start
                )
                run_parallel(lambda engine: engine.docker("rmi", image), engines)
        return ComparedVersions(fetch_version_label(first), fetch_version_label(engines[0].socket))


def enable_tls_listener(engine: Engine, directory: Path) -> tuple[str, ...]:
    """Restart the engine with an additional TLS listener, and return the Docker CLI flags to reach it."""
    cert_dir = directory / "certificates"
    cert_dir.mkdir()
    authority = Authority(cert_dir, engine.host.address)
    authority.issue("server")
    authority.issue("cert")
    server_flags = (
        f"--tlscacert={cert_dir}/ca.pem",
        f"--tlscert={cert_dir}/server.pem",
        f"--tlskey={cert_dir}/server-key.pem",
    )
    engine.restart("-H", f"tcp://{engine.host.address}:{TLS_PORT}", "--tlsverify", *server_flags)
    client_flags = (
        f"--tlscacert={cert_dir}/ca.pem",
        f"--tlscert={cert_dir}/cert.pem",
        f"--tlskey={cert_dir}/key.pem",
    )
    return ("--tlsverify", *client_flags, "-H", f"tcp://{engine.host.address}:{TLS_PORT}")


PARTS = {
    "transfers": ("Shoal", bench_transfers),
    "one": ("Shoal", bench_single_node),
    "relay": ("HAProxy", bench_haproxy_relay),
    "five": ("Shoal", bench_five_nodes),
}


def format_table(ours: str, metrics: Sequence[Measurement]) -> str:
    """Format a Markdown table."""
    lines = [f"| what | {ours} | Docker | ratio |", "|---|---|---|---|"]
    for figure in metrics:
        median, peer = statistics.median(figure.ours), statistics.median(figure.peer)
        lines.append(
            f"| {figure.metric} | {_format_duration(median)} | {_format_duration(peer)} | {median / peer:.2f} |"
        )
    return "\n".join(lines)


def _format_duration(seconds: float) -> str:
    return f"{seconds:.2f} s" if seconds >= 0.1 else f"{seconds * 1000:.0f} ms"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--part", choices=PARTS, help="these rows alone; the results of the others stay")
    add_engine_option(parser)
    args = parser.parse_args()
    use_engine(args.engine)
    write = publish_partial_results if args.part else publish_results
    for name, (ours, measure) in PARTS.items():
        if args.part in (None, name):
            load, table = os.getloadavg()[0], Table(ours)
            versions = measure(args.rounds, table)
            write("docker_commands", table.to_metrics(), versions)
            write = publish_partial_results
            print(
                (
                    f"\nLoad average before and after: {load:.1f}, "
                    f"{os.getloadavg()[0]:.1f}\n\n{format_table(ours, table.to_metrics())}"
                ),
                flush=True,
            )


if __name__ == "__main__":
    main()
