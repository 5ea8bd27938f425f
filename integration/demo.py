"""`make demo`: deploys a stack on a local five-node cluster, then kills a worker and the leader.

Each node is a network namespace with its own daemon and engine. A client in a sixth namespace sends requests
throughout. The demo removes everything that it creates, and exits with 0 only if all checks pass.
"""

import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from rich.console import Console
from rich.panel import Panel
from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn
from rich.table import Table
from rich.text import Text

from testkit.cluster_rig import REPOSITORY, Cluster, Daemon
from testkit.commands import CommandFailed
from testkit.images import busybox_archive
from testkit.netlab import engine_skip_reason
from testkit.traffic import REQUEST_TIMEOUT, Traffic
from testkit.waits import wait_until

STACK = REPOSITORY / "stack_specs" / "examples" / "demo.yml"
IMAGE = "shoal/demo:latest"
PORT = 8080
REPLICAS = 6
SECRET = "the fish swim at dawn"
OUTSIDE = "10.99.0.106"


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
    """What `demo_web.sh` answers."""
    head, _, secret = said.strip().partition(" secret=")
    facts = dict(part.split("=", 1) for part in head.split())
    client = facts["client"].replace("[", "").replace("]", "").removeprefix("::ffff:")
    return Who(facts["task"], facts["node"], client.split(":")[0], secret)


def main() -> int:
    if reason := engine_skip_reason():
        print(f"make demo: {reason}", file=sys.stderr)
        return 1
    story = Story()
    folder = Path(tempfile.mkdtemp(prefix="shoal-demo-"))
    try:
        with Cluster("demo", folder) as cluster:
            tell(story, cluster, folder)
    except (CommandFailed, TimeoutError, RuntimeError) as failed:
        story.console.print(f"[red]The demo failed: {failed}")
        story.claim("The demo completes", str(failed).splitlines()[0][:120], held=False)
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    end(story)
    return 0 if story.held else 1


def tell(story: Story, cluster: Cluster, folder: Path) -> None:
    first = five_machines(story, cluster, folder)
    deploy(story, first)
    outside = cluster.client("world")
    addresses = [daemon.address for daemon in cluster.daemons.values()]
    with Traffic(
        outside, addresses, port=PORT, target="/cgi-bin/who", keep_alive_clients=0, one_shot_clients=1
    ) as load:
        spread(story, cluster, load)
        inside(story, cluster, first)
        lose_a_worker(story, cluster, load)
        lose_the_leader(story, cluster, load)
        settle(story, load)


def five_machines(story: Story, cluster: Cluster, folder: Path) -> Daemon:
    story.chapter(
        "Create a cluster",
        "Three managers and two workers run on this host. Each has its own network namespace, daemon and "
        "container engine.",
    )
    with story.step("Building a web server image from BusyBox"):
        archive = busybox_archive(folder, {"demo-web": REPOSITORY / "integration" / "demo_web.sh"})
    with story.step("Starting five nodes"):
        daemons = [cluster.add(name).start(wait=False) for name in ("m1", "m2", "m3", "w1", "w2")]
        for daemon in daemons:
            daemon.wait_ready()
            daemon.import_image(IMAGE, archive, "ENV PATH=/bin")
    first = daemons[0]
    with story.step("Running `swarm init` on m1 and `swarm join` on the other nodes"):
        first.shoal("swarm", "init", "--advertise-addr", first.address)
        for daemon in daemons[1:]:
            cluster.join(daemon, first, "manager" if daemon.name.startswith("m") else "worker")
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


def deploy(story: Story, first: Daemon) -> None:
    story.chapter(
        "Deploy a stack",
        f"{STACK.relative_to(REPOSITORY)} defines a web service with {REPLICAS} replicas on port {PORT}, "
        "a secret and an overlay network.",
    )
    first.shoal("secret", "create", "greeting", "-", stdin=SECRET.encode())
    begun = time.monotonic()
    with story.step("Running `shoal stack deploy -c demo.yml demo`"):
        first.shoal("stack", "deploy", "-c", str(STACK), "demo")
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


def spread(story: Story, cluster: Cluster, load: Traffic) -> None:
    story.chapter(
        "Send external traffic",
        f"A client outside the cluster sends requests to port {PORT} of each node in turn, with a new "
        "connection for each request.",
    )
    with story.step("Sending 1,000 requests"):
        wait_until(lambda: len(load.answered) >= 1000, what="1,000 requests are answered")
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
    clients = {answer.client for answer in answers}
    story.claim("The client IP is preserved", ", ".join(sorted(clients)), held=clients == {OUTSIDE})
    missing = {answer.task for answer in answers if answer.secret != SECRET}
    story.claim(
        "The secret is mounted", f"{len(tasks) - len(missing)} of {REPLICAS} replicas", held=not missing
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
        "for i in $(seq 60); do printf 'GET /cgi-bin/who HTTP/1.0\\r\\n\\r\\n' | nc -w 3 web 8000 | grep "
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
        f"{len(seen)} of {REPLICAS} replicas, {len(lines)} of 60 requests",
        held=len(seen) == REPLICAS and len(lines) == 60,
    )


def lose_a_worker(story: Story, cluster: Cluster, load: Traffic) -> None:
    story.chapter(
        "Kill a worker",
        "The daemon on w2 is killed and its network is disconnected. The client keeps sending requests to "
        "the other nodes.",
    )
    alive = cluster.daemons["m1"]
    victim = cluster.daemons["w2"]
    load.avoid(victim.address)
    begun = time.monotonic()
    victim.kill()
    cluster.lab.unplug("w2")
    with story.step("Waiting for w2 to be marked down"):
        wait_until(lambda: node_state(alive, "w2") == "down", what="w2 is down")
    down = time.monotonic() - begun
    with story.step(f"Waiting for {REPLICAS} replicas on the remaining nodes"):
        wait_until(lambda: len(elsewhere(alive, "w2")) == REPLICAS, what="all replicas run elsewhere")
    recovered = time.monotonic() - begun
    story.claim(
        "Lost tasks are replaced",
        f"detected in {down:.1f} s, running in {recovered:.1f} s",
        held=recovered <= 15,
    )
    story.excuse(begun, begun + recovered)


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
        f"The daemon on the leader, {leader.name}, is killed and later restarted. Its containers keep serving "
        "requests.",
    )
    before = {task["ID"] for task in survivors[0].tasks("demo_web")}
    there = leader.running()
    begun = time.monotonic()
    leader.kill()
    with story.step("Waiting for another manager to accept a write"):
        wrote = wait_until(
            lambda: survivors[0].docker("config", "create", "after-the-leader", "-", stdin=b"x", timeout=20),
            what="a write succeeds",
        )
    took = time.monotonic() - begun
    new = cluster.leader(survivors)
    story.claim(
        "A new leader is elected",
        f"{new.name}, first write after {took:.2f} s",
        held=bool(wrote) and took <= 5,
    )
    after = {task["ID"] for task in new.tasks("demo_web")}
    untouched = leader.running() == there
    story.claim(
        "No container is restarted",
        f"{len(before & after)} of {REPLICAS} tasks unchanged",
        held=before == after and untouched,
    )
    leader.start()
    wait_until(lambda: node_state(new, leader.name) == "ready", what=f"{leader.name} is back")
    wait_until(lambda: "Unreachable" not in nodes(new), what=f"{leader.name} follows the new leader")
    story.excuse(begun, begun + took)
    story.run("shoal node ls", nodes(new))


def settle(story: Story, load: Traffic) -> None:
    """Check that requests failed only during a failover."""
    peace = time.monotonic()
    time.sleep(3)
    failures = load.failures
    story.chapter(
        "Check the traffic",
        f"{len(load.answered):,} requests succeeded and {len(failures)} failed. Requests that are routed to "
        "a failed node can be lost until the failure is detected.",
    )
    late = [one for one in failures if one.at >= peace]  # one from before may wait for its answer until now
    story.claim("No errors after recovery", f"{len(late)} failed requests in 3 s", held=not late)
    unexcused = [
        one
        for one in failures
        if not any(begun - REQUEST_TIMEOUT <= one.at <= ended for begun, ended in story.excused)
    ]
    shown = f"{len(failures) - len(unexcused)} during failover, {len(unexcused)} at other times"
    story.claim("No errors outside failover", shown, held=not unexcused)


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
