"""The tables of docs/benchmarks.md, from the files in bench/results/. Each names its versions and machine."""

import json
from collections.abc import Iterable, Mapping
from typing import Any

from bench.availability import downtime as downtime_benchmark
from testkit.manual.tables import ROOT, format_table

Result = Mapping[str, Any]
"""One metric, as `bench.report` saves it."""


def read_results(*names: str) -> dict[str, Result]:
    files = (ROOT / "bench" / "results" / f"{name}.json" for name in names)
    return {result["metric"]: result for file in files for result in json.loads(file.read_text())}


def format_figure(result: Result, field: str = "value") -> str:
    value = result[field]
    if value is None:
        return ""
    figure = f"{value:,.0f}" if value >= 10 or value == int(value) else f"{value:.{1 if value >= 2 else 2}f}"
    return f"{figure} {result['unit']}".replace(" /", "/").replace(" %", "%")


def describe_runs(results: Iterable[Result]) -> str:
    results = list(results)

    def list_values(*fields: str) -> str:
        values = (result.get(field) for field in fields for result in results)
        return "; ".join(dict.fromkeys(filter(None, values)))

    return f"Versions: {list_values('ours_is', 'peer_is')}.\nMachine: {list_values('machine')}."


def tabulate(names: str, titles: Mapping[str, str], *, peer: str = "") -> str:
    """Return a row for each metric in `titles`, with a column for the peer if there is one.

    `names` are those of the result files, separated by spaces.
    """
    results = read_results(*names.split())
    columns = {"Shoal": "value", peer: "peer"} if peer else {"Result": "value"}
    rows = (
        (title, *(format_figure(results[metric], field) for field in columns.values()), results[metric]["n"])
        for metric, title in titles.items()
    )
    table = format_table(("Measure", *columns, "Samples"), rows)
    return f"{table}\n\n{describe_runs(results[metric] for metric in titles)}"


def downtime() -> str:
    results = read_results("downtime")

    def format_cell(system: str, row: str, start_seconds: int) -> str:
        key = downtime_benchmark.format_key(system, row, start_seconds)
        if f"{key}: failed" not in results:
            return ""
        failed, wait = (results[f"{key}: {metric}"]["value"] for metric in ("failed", "longest wait"))
        return f"{f'**{failed}**' if failed else 0} ({wait:.1f} s)"

    seconds = downtime_benchmark.START_SECONDS[0]
    table = format_table(
        (f"The application listens after {seconds} s", *map(str.title, downtime_benchmark.SYSTEMS)),
        (
            (row.title, *(format_cell(system, name, seconds) for system in downtime_benchmark.SYSTEMS))
            for name, row in downtime_benchmark.ROWS.items()
        ),
    )
    return f"{table}\n\n{describe_runs(results.values())}"


def release() -> str:
    titles = {
        "one node, against Compose": "One node, against `docker compose up -d --build --wait`",
        "one node, until the command ends": "The same, until the command ends",
        "two nodes, against Swarm": "Two nodes, against a build, a push and `docker stack deploy`",
        "two nodes, 1 GB against 100 MB": "Two nodes with a base of 1 GB, against Shoal with 100 MB",
        "sent by a member, two projects": "A member's upload for two projects, against the new layer",
    }
    return tabulate("release", titles, peer="Baseline")


def cluster_size() -> str:
    results = read_results("cluster_size")
    commands = (
        "status",
        "project ls",
        "service ls",
        "service why",
        "stack history",
        "stack deploy",
        "node update --dry",
    )
    pages = ("/", "/services", "/services/app0_web", "/stacks/app0", "/nodes/host-1", "/volumes")
    rows = (
        (
            f"Console: `{metric}`" if metric.startswith("/") else f"`{metric}`",
            *(format_figure(result, field) for field in ("peer", "value")),
        )
        for metric, result in results.items()
        if metric.startswith(commands) or metric in pages
    )
    idle = ("The idle leader's CPU time", "", format_figure(read_results("large_cluster")["idle leader"]))
    table = format_table(("Command or page", "100 replicas", "5,000 replicas"), (*rows, idle))
    return f"{table}\n\n{describe_runs(results.values())}"


def ingress() -> str:
    results = read_results("web")
    titles = {
        "GET": "GET",
        "POST": "POST of 500 bytes",
        "new TLS connection": "GET on a new TLS connection",
        "1 MB response": "Response of 1 MB",
        "1 MB upload": "Upload of 1 MB",
    }
    titles |= {
        f"{key} beside 1000 names": f"{titles[key]}, 1,000 hostnames" for key in titles if "1 MB" in key
    }
    titles |= {f"HTTP/2 {key}": f"{titles[key]}, HTTP/2" for key in ("GET", "1 MB response", "1 MB upload")}

    def format_row(key: str) -> list[str]:
        old, new = (
            results[f"web.cpu {key}, {name} against Traefik"] for name in ("installed HAProxy", "HAProxy 3")
        )
        return [titles[key], *(f"{value:,.0f} µs" for value in (old["value"], new["value"], new["peer"]))]

    table = format_table(
        ("Request", "Shoal, HAProxy 2", "Shoal, HAProxy 3", "Traefik"), map(format_row, titles)
    )
    return f"{table}\n\n{describe_runs(results.values())}"


def transfers() -> str:
    titles = {
        "`load`, 300 MiB, same engine": "`docker load` of 300 MiB",
        "`exec`, 300 MiB out, same engine": "`docker exec` with 300 MiB of output",
        "docker logs, local, 200,000 lines": "`docker logs` of 200,000 lines",
        "docker service logs, remote, 200,000 lines": "The same with `docker service logs`, from another node",
        "shoal service logs, remote, 10 lines": "`shoal service logs` of 10 lines",
    }
    return tabulate("docker_commands log_interfaces", titles, peer="Docker")


def stack_commands() -> str:
    titles = {
        "first stack of 3, served": "`docker stack deploy` of three new services, against Swarm",
        "changed stack of 3, served": "The same for an update",
        "service run, against compose run, 3 services": "`service run`, against `docker compose run`",
        "exec --image, against docker run, 3 services": "`exec --image`, against `docker run`",
        "egress.connect by address": "A new connection with `egress`, and without",
        "egress.connect by name, new address": "The same to a name with a new address",
    }
    return tabulate("deployments_swarm task_commands egress", titles, peer="Baseline")


def data_transfers() -> str:
    titles = {
        "first backup, large": "First backup of 300 MB",
        "unchanged backup, large": "The same, unchanged",
        "restore, large": "Its restore",
        "project restore": "`project restore --from`, five small volumes",
        "cluster restore": "`cluster restore`, eight small volumes",
        "move, large": "Move of 300 MB",
        "downtime in move, large": "Its downtime",
        "downtime in docker drain, tiny": "Downtime in a drain of a small volume",
    }
    return tabulate("data_transfers", titles, peer="restic or rsync")


def failover() -> str:
    titles = {
        "failover.leader_kill_s": "The leader is killed, until the next committed write",
        "failover.leader_kill_sessions_s": "The same, until all nodes reconnect",
        "failover.leader_vanish_s": "The leader is disconnected, until the next committed write",
        "failover.leader_stop_s": "The leader shuts down, until writes resume",
        "failover.worker_loss_s": "A worker is lost, until its tasks run again",
    }
    return tabulate("failover", titles, peer="Swarm")


def starts_on_docker() -> str:
    titles = {
        "converge.n1_ratio": "Start 1 task",
        "converge.n10_ratio": "Start 10 tasks",
        "converge.n50_ratio": "Start 50 tasks",
        "failover.task_kill_ratio": "Replace a killed task",
    }
    return tabulate("converge", titles, peer="Swarm")


def starts_on_containerd() -> str:
    titles = {
        "converge.containerd_n1_ratio": "Start 1 task",
        "converge.containerd_n100_ratio": "Start 100 tasks",
        "converge.containerd_overlay_ratio": "Start 10 tasks on an overlay network",
        "converge.containerd_update20_ratio": "Update 20 tasks, one at a time",
        "converge.containerd_remove100_ratio": "Remove 100 tasks",
    }
    return tabulate("containerd", titles, peer="Swarm")


def compose() -> str:
    titles = {
        "first `up -d` of 10 services": "First `up -d`",
        "`up -d` without a change": "Unchanged `up -d`",
        "from a saved file to the container": "`watch`, from a saved file to the container",
        "`down`": "`down`",
    }
    return tabulate("compose", titles, peer="Compose")


def compose_over_ssh() -> str:
    titles = {
        "unchanged `up -d`": "Unchanged",
        "`up -d` after an edit": "After a one-line edit",
        "unchanged `up -d`, shared login": "Unchanged, with a shared login",
        "`up -d` after an edit, shared login": "After a one-line edit, with a shared login",
    }
    return tabulate("laptop", titles, peer="Compose")


def api() -> str:
    titles = {
        "api.create_per_s_1m_1c": "One manager, one connection",
        "api.create_per_s_1m_8c": "One manager, eight connections",
        "api.create_per_s_3m_1c": "Three managers, one connection",
        "api.create_per_s_3m_8c": "Three managers, eight connections",
    }
    return tabulate("api", titles, peer="Swarm")


def memory() -> str:
    titles = {
        "converge.containerd_memory_quiet": "A single manager and its engine, without tasks",
        "converge.containerd_memory_task": "In addition, for each task",
    }
    return tabulate("containerd", titles, peer="Swarm")


def real_nodes() -> str:
    titles = {
        "nodes.worker_memory": "Memory of a worker's daemon and its helper processes",
        "nodes.worker_cpu": "CPU use of an idle worker, as a share of one core",
        "nodes.idle_elections": "Elections in two idle minutes",
        "nodes.update_rate": "Rolling update, 15 tasks at a time",
        "nodes.update_failed_requests": "Failed requests during that update",
        "nodes.writes_resume": "The leader is killed, until writes resume",
        "nodes.recovery_from_loss": "Five nodes are lost at once, until all tasks run again",
    }
    return tabulate("nodes", titles)


def simulated_nodes() -> str:
    titles = {
        "leader_load.beats": "The leader's CPU use for heartbeats",
        "leader_load.failures": "The same with 100 status reports and 10 task failures a second",
        "leader_load.memory_mib": "The leader's memory",
        "leader_load.disk_mib": "The Raft log and its snapshots",
        "leader_load.return_s": "All connections drop, until every node has reconnected",
    }
    return tabulate("leader_load", titles)


def upgrade() -> str:
    titles = {
        "whole command": "The whole command",
        "restart and trial of a node": "A node's restart and trial",
    }
    return tabulate("upgrade", titles)


def volume_moves() -> str:
    titles = {
        "volumes.pages_away_s": "Downtime in a move of 1 GB in 20,000 files",
        "volumes.postgres_away_s": "Downtime in a move of PostgreSQL with 1.2 GB",
        "volumes.copy_still_s": "Freeze in a replication of PostgreSQL with 0.4 GB",
        "volumes.backup_still_s": "Freeze in a backup of 1 GB in 20,000 files",
    }
    return tabulate("volumes", titles, peer="Baseline")


def nomad() -> str:
    titles = {
        "nomad.start_1_tasks": "Start 1 task",
        "nomad.start_50_tasks": "Start 50 tasks",
        "nomad.restart": "Restart the daemon",
        "nomad.idle_cpu": "CPU time of the idle daemon",
        "nomad.idle_anonymous_memory": "Memory of the idle daemon, without program files",
    }
    return tabulate("comparison", titles, peer="Nomad")
