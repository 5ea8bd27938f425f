"""`make demo`: deploys a stack on a local five-node cluster, then kills a worker and the leader.

Each node is a network namespace with its own daemon and engine. Where containers can't run, the daemons listen
on loopback and their tasks are plain processes. A client sends requests throughout. The demo removes everything
that it creates, and exits with 0 only if all checks pass. It prints durations, but never fails because of them.
"""

import os
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from rich.console import Console
from rich.panel import Panel
from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn
from rich.table import Table
from rich.text import Text

from testkit import loopback
from testkit.api_client import send_request
from testkit.cluster_rig import REPOSITORY, Cluster, Daemon, start_all
from testkit.commands import CommandFailed
from testkit.images import busybox_archive
from testkit.loopback.cluster import LoopbackCluster
from testkit.netlab import Host, engine_skip_reason
from testkit.ports import free_port
from testkit.traffic import Traffic
from testkit.waits import wait_until

REPLICAS = 6
REQUESTS = 300
SECRET = "the fish swim at dawn"
NOT_SHOWN = (
    "images, isolation, overlay networks, service discovery, virtual IPs, kernel load balancing, preserved "
    "client IPs or in-memory secrets"
)
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Mode(NamedTuple):
    """What differs between the demo with containers and the demo with plain processes."""

    has_containers: bool
    cluster: type[Cluster]
    node_parts: str
    balancer: str
    stack: Path
    image: str
    command: tuple[str, ...]
    target_port: int
    stack_port: int
    service_port: int


CONTAINERS = Mode(
    has_containers=True,
    cluster=Cluster,
    node_parts="network namespace, daemon and container engine",
    balancer="The kernel",
    stack=REPOSITORY / "stack_specs" / "examples" / "demo.yml",
    image="shoal/demo:latest",
    command=("/bin/demo-web",),
    target_port=8000,
    stack_port=8080,
    service_port=8081,
)


def prepare_process_mode() -> Mode:
    """Choose free ports, and export the variables of the stack file."""
    script, port = str(REPOSITORY / "integration" / "demo_web.py"), free_port()
    os.environ.update(DEMO_IMAGE=loopback.IMAGE, DEMO_SCRIPT=script, DEMO_PORT=str(port))
    return Mode(
        has_containers=False,
        cluster=LoopbackCluster,
        node_parts="loopback address and daemon",
        balancer="Shoal's userspace proxy",
        stack=REPOSITORY / "integration" / "demo_processes.yml",
        image=loopback.IMAGE,
        command=(script, str(port)),
        target_port=port,
        stack_port=port,
        service_port=free_port(),
    )


class Story:
    """Prints the demo's progress and records the results of its checks."""

    def __init__(self) -> None:
        self.console = Console(highlight=False)
        self.claims: list[tuple[str, str, bool]] = []
        self.begun = time.monotonic()
        self.excused: list[tuple[float, float]] = []
        """Start and end time of each failover."""

    def excuse(self, begun: float, ended: float) -> None:
        self.excused.append((begun, ended))

    def warn(self, text: str) -> None:
        self.console.print(Text(text, style="yellow"), soft_wrap=True)

    def chapter(self, title: str, text: str) -> None:
        self.console.print()
        self.console.rule(f"[bold]{title}", align="left")
        self.console.print(text, style="dim")

    @contextmanager
    def step(self, text: str) -> Iterator[None]:
        with Progress(
            SpinnerColumn(finished_text="[green]ok[/]"),
            TextColumn("{task.description}"),
            TimeElapsedColumn(),
            console=self.console,
        ) as progress:
            task = progress.add_task(text, total=1)
            yield
            progress.update(task, completed=1)

    def claim(self, what: str, shown: str, *, held: bool) -> None:
        self.claims.append((what, shown, held))
        mark = "[green]PASS[/]" if held else "[red]FAIL[/]"
        self.console.print(f"  {mark}  {what}: [bold]{shown}")

    def run(self, command: str, output: str) -> None:
        self.console.print(f"[bold cyan]$ {command}")
        self.console.print(Text(output))

    @property
    def held(self) -> bool:
        return bool(self.claims) and all(held for _, _, held in self.claims)


class Who(NamedTuple):
    """Which replica answered, where, and whom it saw."""

    task: str
    node: str
    client: str
    secret: str


def who(said: str) -> Who:
    """Parse an answer of `demo_web.sh` or `demo_web.py`."""
    head, _, secret = said.strip().partition(" secret=")
    facts = dict(part.split("=", 1) for part in head.split())
    client = facts["client"].replace("[", "").replace("]", "").removeprefix("::ffff:")
    return Who(facts["task"], facts["node"], client.split(":")[0], secret)


def main() -> int:
    story, reason = Story(), engine_skip_reason()
    if reason:
        story.warn(
            f"The tasks in this demo are plain processes, not containers, so it can't show {NOT_SHOWN}."
        )
        story.warn(f"The full demo {reason}")
    for signum in STOP_SIGNALS:
        signal.signal(signum, interrupt)
    try:
        run(story, prepare_process_mode() if reason else CONTAINERS)
    except KeyboardInterrupt:
        story.warn("The demo was interrupted, and has removed its cluster.")
        return 130
    except (CommandFailed, OSError, RuntimeError) as failed:
        story.console.print(Text(f"The demo failed: {failed}", style="red"))
        story.claim("The demo completes", "no", held=False)
    end(story)
    if reason:
        story.warn(f"The tasks were plain processes, not containers, so this demo didn't show {NOT_SHOWN}.")
    return 0 if story.held else 1


def interrupt(*_: object) -> None:
    protect_cleanup()
    raise KeyboardInterrupt


def protect_cleanup() -> None:
    for signum in STOP_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)


def run(story: Story, mode: Mode) -> None:
    with tempfile.TemporaryDirectory(prefix="shoal-demo-", ignore_cleanup_errors=True) as folder:
        Daemon.forks = True
        with mode.cluster("demo", Path(folder)) as cluster:
            try:
                tell(story, cluster, mode)
            except Exception:
                show_logs(story, cluster)
                raise
            finally:
                protect_cleanup()
            if not story.held:
                show_logs(story, cluster)


def show_logs(story: Story, cluster: Cluster) -> None:
    for daemon in cluster.daemons.values():
        story.console.print(Text(f"\nLog of {daemon.name}:\n{daemon.tail()}", style="dim"), soft_wrap=True)


def tell(story: Story, cluster: Cluster, mode: Mode) -> None:
    first = five_machines(story, cluster, mode)
    outside = cluster.client("world")
    create_service(story, first, outside, mode)
    deploy(story, first, mode)
    everyone = cluster.daemons.values()
    # The managers report a task as running just before the other nodes learn of it.
    with send_requests(outside, everyone, mode.stack_port) as load:
        wait_for_answers(load, everyone, replicas(first))
    with send_requests(outside, everyone, mode.stack_port) as load:
        spread(story, cluster, load, mode)
        if mode.has_containers:
            clients = {who(sample.body).client for sample in load.answered}
            story.claim(
                "The client IP is preserved", ", ".join(sorted(clients)), held=clients == {outside.address}
            )
            inside(story, cluster, first)
        lose_a_worker(story, cluster, load)
        lose_the_leader(story, cluster, load)
        recovered = time.monotonic()
        wait_for_answers(load, [daemon for daemon in everyone if daemon.is_up], replicas(first))
    settle(story, load, recovered)


def send_requests(client: Host, daemons: Collection[Daemon], port: int) -> Traffic:
    addresses = [daemon.address for daemon in daemons]
    return Traffic(
        client,
        addresses,
        port=port,
        target="/cgi-bin/who",
        keep_alive_clients=0,
        one_shot_clients=1,
        pause=0.07,
    )


def replicas(asked: Daemon, service: str = "demo_web", count: int = REPLICAS) -> set[str]:
    """Wait until all replicas are running, and return their task IDs."""
    return {task["ID"] for task in asked.wait_running(service, count)}


def wait_for_answers(load: Traffic, daemons: Collection[Daemon], tasks: Collection[str]) -> None:
    """Wait until each of the tasks has answered a new request through each of the nodes."""
    begun = time.monotonic()
    expected = {(daemon.address, task) for daemon in daemons for task in tasks}
    wait_until(
        lambda: (
            expected
            <= {(one.via, who(one.body).task.rpartition(".")[2]) for one in load.answered if one.at >= begun}
        ),
        what=f"{len(tasks)} replicas answer through {', '.join(daemon.name for daemon in daemons)}",
    )


def five_machines(story: Story, cluster: Cluster, mode: Mode) -> Daemon:
    story.chapter(
        "Create a cluster",
        f"Three managers and two workers run on this host. Each has its own {mode.node_parts}.",
    )
    daemons = [cluster.add(name) for name in ("m1", "m2", "m3", "w1", "w2")]
    with story.step("Starting five nodes"):
        start_all(*daemons)
    if mode.has_containers:
        with story.step("Building a web server image from BusyBox"):
            archive = busybox_archive(
                cluster.folder, {"demo-web": REPOSITORY / "integration" / "demo_web.sh"}
            )
            for daemon in daemons:
                daemon.import_image(mode.image, archive, "ENV PATH=/bin")
    first = daemons[0]
    with story.step("Running `swarm init` on m1 and `swarm join` on the other nodes"):
        cluster.init_by_cli(first)
        for daemon in daemons[1:]:
            cluster.join_by_cli(daemon, first, "manager" if daemon.name.startswith("m") else "worker")
        wait_until(
            lambda: sum(node["Status"]["State"] == "ready" for node in first.get("/nodes")) == 5,
            what="five nodes are ready",
        )
        wait_until(
            lambda: (
                sum(
                    node.get("ManagerStatus", {}).get("Reachability") == "reachable"
                    for node in first.get("/nodes")
                )
                == 3
            ),
            what="three managers are reachable",
        )
    story.run("shoal node ls", nodes(first))
    return first


def nodes(asked: Daemon) -> str:
    return asked.shoal(
        "node", "ls", "--format", "table {{.Hostname}}\t{{.Status}}\t{{.Availability}}\t{{.ManagerStatus}}"
    )


def create_service(story: Story, first: Daemon, outside: Host, mode: Mode) -> None:
    story.chapter("Create a service", f"Two replicas of a web server share port {mode.service_port}.")
    with story.step("Running `shoal service create --name hello --replicas 2`"):
        first.shoal(
            *("service", "create", "--name", "hello", "--replicas", "2", "--detach", "--no-resolve-image"),
            *("--publish", f"{mode.service_port}:{mode.target_port}", "--stop-grace-period", "0s"),
            *("--env", "TASK={{.Task.Name}}", "--env", "NODE={{.Node.Hostname}}", mode.image, *mode.command),
        )
        tasks = replicas(first, "hello", 2)
        with send_requests(outside, [first], mode.service_port) as load:
            wait_for_answers(load, [first], tasks)
    story.claim("The service answers", f"{len(tasks)} of 2 replicas", held=True)
    with story.step("Running `shoal service rm hello`"):
        first.shoal("service", "rm", "hello")
        wait_until(lambda: not first.get("/tasks"), what="the service's tasks are gone")


def deploy(story: Story, first: Daemon, mode: Mode) -> None:
    story.chapter(
        "Deploy a stack",
        f"{mode.stack.relative_to(REPOSITORY)} defines a web service with a secret and {REPLICAS} replicas on "
        f"port {mode.stack_port}.",
    )
    first.shoal("secret", "create", "greeting", "-", stdin=SECRET.encode())
    begun = time.monotonic()
    with story.step(f"Running `shoal stack deploy -c {mode.stack.name} demo`"):
        first.shoal("stack", "deploy", "--resolve-image", "never", "-c", str(mode.stack), "demo")
        first.wait_running("demo_web", REPLICAS)
    story.claim(
        "The stack is running",
        f"{REPLICAS} of {REPLICAS} replicas after {time.monotonic() - begun:.1f} s",
        held=True,
    )
    story.run(
        "shoal service ps demo_web",
        first.shoal("service", "ps", "--format", "table {{.Name}}\t{{.Node}}\t{{.CurrentState}}", "demo_web"),
    )


def spread(story: Story, cluster: Cluster, load: Traffic, mode: Mode) -> None:
    story.chapter(
        "Send external traffic",
        f"A client outside the cluster sends requests to port {mode.stack_port} of each node, with a new "
        f"connection for each request. {mode.balancer} spreads them over the replicas.",
    )
    with story.step(f"Sending {REQUESTS} requests"):
        wait_until(lambda: len(load.answered) >= REQUESTS, what=f"{REQUESTS} requests are answered")
    served = load.answered
    answers = [who(sample.body) for sample in served]
    entered = {sample.via for sample in served}
    tasks = Counter(answer.task for answer in answers)
    table = Table("REPLICA", "NODE", "REQUESTS", "", box=None, header_style="bold")
    nodes = {answer.task: answer.node for answer in answers}
    most = max(tasks.values())
    for task, count in sorted(tasks.items()):
        table.add_row(task.rsplit(".", 1)[0], nodes[task], str(count), "█" * round(30 * count / most))
    story.console.print(table)
    story.claim("All replicas get requests", f"{len(tasks)} of {REPLICAS}", held=len(tasks) == REPLICAS)
    story.claim(
        "All nodes serve the port",
        f"{len(entered)} of {len(cluster.daemons)}",
        held=len(entered) == len(cluster.daemons),
    )
    missing = {answer.task for answer in answers if answer.secret != SECRET}
    story.claim(
        "Replicas can read the secret",
        f"{len(tasks) - len(missing)} of {REPLICAS} replicas",
        held=not missing,
    )


def inside(story: Story, cluster: Cluster, first: Daemon) -> None:
    story.chapter(
        "Send internal traffic",
        "A container on the overlay network connects to `web` by name. The name resolves to a virtual IP "
        "(VIP), which balances connections across the replicas.",
    )
    (task,) = first.wait_running("demo_client", 1)
    node = next(one for one in first.get("/nodes") if one["ID"] == task["NodeID"])
    home = cluster.daemons[node["Description"]["Hostname"]]
    container = task["Status"]["ContainerStatus"]["ContainerID"]
    script = (
        "for i in $(seq 120); do printf 'GET /cgi-bin/who HTTP/1.0\\r\\n\\r\\n' | nc -w 3 web 8000 | grep "
        "task=; done"
    )
    lines = [
        line
        for line in home.docker("exec", container, "sh", "-c", script).splitlines()
        if line.startswith("task=")
    ]
    seen = Counter(line.split()[0] for line in lines)
    name = home.docker("exec", container, "nslookup", "web").split()
    story.console.print(
        f"  web resolves to {name[-1]}. Requests per replica: "
        f"{', '.join(str(count) for count in seen.values())}"
    )
    story.claim(
        "The VIP balances requests",
        f"{len(seen)} of {REPLICAS} replicas, {len(lines)} of 120 requests",
        held=len(seen) == REPLICAS and len(lines) == 120,
    )


def lose_a_worker(story: Story, cluster: Cluster, load: Traffic) -> None:
    story.chapter(
        "Kill a worker",
        "w2 and its replicas vanish without warning. The client keeps sending requests to the other nodes.",
    )
    alive = cluster.daemons["m1"]
    victim = cluster.daemons["w2"]
    before = replicas(alive)
    load.avoid(victim.address)
    begun = time.monotonic()
    cluster.lose(victim)
    with story.step("Waiting for traffic to leave w2"):
        wait_until(lambda: node_state(alive, "w2") != "ready", what="w2 is silent")
    silent = time.monotonic() - begun
    with story.step("Giving w2 20 seconds to come back"):
        wait_until(lambda: node_state(alive, "w2") == "down", what="w2 is down")
    with story.step(f"Waiting for {REPLICAS} replicas on the remaining nodes"):
        wait_until(lambda: len(elsewhere(alive, "w2")) == REPLICAS, what="all replicas run elsewhere")
        recovered = time.monotonic() - begun
        replacements = replicas(alive) - before
        wait_for_answers(load, [daemon for daemon in cluster.daemons.values() if daemon.is_up], replacements)
    story.claim(
        "Lost tasks are replaced",
        f"detected in {silent:.1f} s, running in {recovered:.1f} s",
        held=bool(replacements),
    )
    story.excuse(begun, time.monotonic())


def node_state(asked: Daemon, name: str) -> str:
    return next(
        str(node["Status"]["State"])
        for node in asked.get("/nodes")
        if node["Description"]["Hostname"] == name
    )


def elsewhere(asked: Daemon, name: str) -> list[str]:
    """Running tasks of the web service that are not on the named machine."""
    lost = next(node["ID"] for node in asked.get("/nodes") if node["Description"]["Hostname"] == name)
    return [task["ID"] for task in asked.tasks("demo_web") if task["NodeID"] != lost]


def lose_the_leader(story: Story, cluster: Cluster, load: Traffic) -> None:
    leader = cluster.leader()
    survivors = [
        daemon for name, daemon in cluster.daemons.items() if name.startswith("m") and daemon is not leader
    ]
    story.chapter(
        "Kill the leader",
        f"The daemon on the leader, {leader.name}, is killed and later restarted. Its replicas keep serving "
        "requests.",
    )
    before, others = replicas(leader), set(elsewhere(leader, leader.name))

    def label_a_node() -> bool:
        """Use the API, so that the time leaves out the start of a client."""
        node = survivors[0].get("/nodes/w1")
        target = f"/nodes/{node['ID']}/update?version={node['Version']['Index']}"
        spec = {**node["Spec"], "Labels": {**node["Spec"]["Labels"], "after": "failover"}}
        return send_request(survivors[0], "POST", target, spec).status == 200

    with story.step("Waiting for another manager to accept a write"):
        begun = time.monotonic()
        leader.kill()
        wait_until(label_a_node, what="a write succeeds")
        took = time.monotonic() - begun
    new = cluster.leader(survivors)
    story.claim(
        "A new leader is elected", f"{new.name}, first write after {took:.2f} s", held=new is not leader
    )
    # The old leader's replicas get replacements if it stays away for long, but its own port still leads to them.
    wait_for_answers(load, [leader], before)
    story.claim(
        "No replica is restarted",
        f"the same {len(before)} replicas still answer",
        held=others <= set(elsewhere(new, leader.name)),
    )
    leader.start()
    wait_until(lambda: node_state(new, leader.name) == "ready", what=f"{leader.name} is back")
    wait_until(lambda: "Unreachable" not in nodes(new), what=f"{leader.name} follows the new leader")
    story.excuse(begun, begun + took)
    story.run("shoal node ls", nodes(new))


def settle(story: Story, load: Traffic, recovered: float) -> None:
    """Check that requests failed only during a failover."""
    failures = load.failures
    story.chapter(
        "Check the traffic",
        f"{len(load.answered):,} requests succeeded and {len(failures)} failed. Requests that are routed to "
        "a failed node can be lost until the failure is detected.",
    )
    late = [one for one in failures if one.at >= recovered]
    story.claim("No errors after recovery", f"{len(late)} failed requests", held=not late)
    unexcused = [
        one
        for one in failures
        if not any(begun - one.seconds <= one.at <= ended for begun, ended in story.excused)
    ]
    shown = f"{len(failures) - len(unexcused)} during failover, {len(unexcused)} at other times"
    story.claim("No errors outside failover", shown, held=not unexcused)
    for one in unexcused[:10]:
        story.warn(
            f"A request to {one.via} failed {recovered - one.at:.1f} s before the recovery: {one.failed}"
        )


def end(story: Story) -> None:
    table = Table(box=None, show_header=False, padding=(0, 1))
    for what, shown, held in story.claims:
        table.add_row("[green]✓[/]" if held else "[red]✗[/]", what, f"[bold]{shown}")
    seconds = time.monotonic() - story.begun
    story.console.print()
    story.console.print(
        Panel(
            table,
            title="[bold]Shoal",
            subtitle=f"{seconds:.0f} seconds",
            expand=False,
            border_style="green" if story.held else "red",
        )
    )


if __name__ == "__main__":
    sys.exit(main())
