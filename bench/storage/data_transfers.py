"""Benchmark whole commands that back up, restore and move data, compared with plain restic and rsync.

A web server mounts each volume. `tiny` has three files of 1 kB, `many` 20,000 of 4 kB, and `large` one of 300 MB.

- `moves`: `volume move`, and a `tiny` drain with each CLI until the task runs again. The baseline is a move by hand
  between the same two hosts: rsync, `docker stop`, rsync, `sync` and `docker run`, through an unencrypted rsync
  daemon. The downtime is the longest gap between two responses, or the baseline's steps from the stop onward.
- `backups`: `volume backup` and `volume restore`. The baseline runs restic on the same files and flushes
  what it restores. Its repository has the same key, which takes half a second to derive.
- `project`: `project restore --from`, for five tiny volumes. The baseline restores them one after another.
- `cluster`: `cluster backup run`, and `cluster restore` on three new hosts, for four tiny volumes and two more
  with a copy on each worker. The baseline handles these eight, but neither the state nor the image.

Shoal's commands also wait until the restarted tasks have stayed up.

    make bench-data_transfers
    .venv/bin/python -m bench.storage.data_transfers moves --data tiny --rounds 1    a trial that saves no results
"""

import argparse
import http.client
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import pairwise, product
from pathlib import Path

from bench.report import Measurement, print_results, publish_partial_results
from testkit.api_client import get
from testkit.cluster_rig import Cluster, Daemon, start_all
from testkit.commands import run
from testkit.images import busybox_archive
from testkit.netlab import run_parallel, terminate_process
from testkit.waits import wait_until

DATA = {"tiny": (3, 1000), "many": (20_000, 4000), "large": (1, 300_000_000)}
"""The number of files, and the size of each."""
ROUNDS = 2
IMAGE, PASSWORD, PORT = "localhost/lab", "benchmark", 8080
SERVER = ("sh", "-c", "trap 'exit 0' TERM; httpd -f -h /data & wait")
PROJECT_VOLUMES, CLUSTER_VOLUMES = 5, 8
RECENT_SECONDS = 61
"""A backup first copies the files that have changed within a minute, so its files are written in advance."""
RETENTION_SECONDS = 1
"""Time for the retention that follows a backup in the background."""


class _Bench:
    def __init__(self, cluster: Cluster, rounds: int, data: Sequence[str], prepared: Path) -> None:
        self.cluster, self.manager, self.rounds, self.data = cluster, cluster.daemons["m1"], rounds, data
        self.ours, self.peer = defaultdict[str, list[float]](list), defaultdict[str, list[float]](list)
        self.repository, self.prepared = cluster.folder / "repository", prepared

    def shoal(self, *arguments: str) -> str:
        """Run the CLI as users do, without the tests' fork server."""
        return run((str(Path(sys.executable).with_name("shoal")), "-H", self.manager.url, *arguments))

    def restic(self, *arguments: str) -> str:
        options = ("-r", str(self.repository), "--cache-dir", str(self.cluster.folder / "cache"))
        return run(
            ("restic", "--quiet", *options, *arguments), env=os.environ | {"RESTIC_PASSWORD": PASSWORD}
        )

    def enable_backups(self) -> None:
        self.restic("init")
        self.manager.shoal("secret", "create", "keys", "-", stdin=f"RESTIC_PASSWORD={PASSWORD}".encode())
        flags = ("--backup-repository", str(self.repository), "--backup-keys", "keys")
        self.manager.shoal("swarm", "update", *flags)

    def serve(self, name: str, *flags: str, is_sticky: bool = True) -> None:
        mount = f"type=volume,source={name},target=/data" + ",volume-label=io.shoal.sticky=true" * is_sticky
        flags = ("-d", "--no-resolve-image", "--constraint", "node.role==worker", "--mount", mount, *flags)
        self.manager.shoal("service", "create", "--name", name, *flags, IMAGE, *SERVER)

    def find_node(self, service: str) -> Daemon:
        (task,) = self.manager.wait_running(service, 1)
        return self.cluster.daemons[self.manager.get(f"/nodes/{task['NodeID']}")["Description"]["Hostname"]]

    def find_files(self, service: str) -> Path:
        return Path(self.find_node(service).get(f"/volumes/{service}")["Mountpoint"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("parts", nargs="*", choices=PARTS)
    parser.add_argument("--data", nargs="+", choices=DATA, default=["many", "large"])
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    options = parser.parse_args()
    parts = options.parts or [*PARTS]
    with tempfile.TemporaryDirectory(prefix="dt-") as prepared:
        if "backups" in parts:
            for number, data in product(range(options.rounds), options.data):
                _fill(Path(prepared, f"{data}{number}"), data)
        for part in parts:
            with tempfile.TemporaryDirectory(prefix="dt-") as name, Cluster("data", Path(name)) as cluster:
                cluster.bring_up(managers=1, workers=2, archive=busybox_archive(Path(name)), image=IMAGE)
                PARTS[part](bench := _Bench(cluster, options.rounds, options.data, Path(prepared)))
            rows = [Measurement(key, "s", times, bench.peer[key]) for key, times in bench.ours.items()]
            (publish_partial_results if options.rounds > 1 else print_results)("data_transfers", rows)


def _time(action: Callable[..., object], *arguments: object) -> float:
    started_at = time.monotonic()
    action(*arguments)
    return time.monotonic() - started_at


def _fill(directory: Path, data: str) -> None:
    """Write new content, which no repository and no other node has."""
    count, size = DATA[data]
    for number in range(count):
        path = directory / str(number // 100) / str(number)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.urandom(size))
    run(("sync", "-f", str(directory)))


def _check_equal(first: Path, second: Path) -> None:
    run(("diff", "--recursive", "--brief", str(first), str(second)))


# -- backups and restores ------------------------------------------------------------------------------------
def _bench_backups(bench: _Bench) -> None:
    bench.enable_backups()
    empty, plain = bench.cluster.folder / "empty", bench.cluster.folder / "plain"
    shutil.copytree(bench.repository, empty)
    for number, data in product(range(bench.rounds), bench.data):
        bench.serve(name := f"{data}{number}")
        files, prepared = bench.find_files(name), bench.prepared / name
        time.sleep(max(0.0, prepared.stat().st_ctime + RECENT_SECONDS - time.time()))
        # Hide the engine's own mount, across which `mv` would write the files anew.
        script = 'mount --bind "$0" "$0" && mv "$1" "$2"'
        run(("unshare", "--mount", "sh", "-c", script, tempfile.gettempdir(), str(prepared), str(files)))
        # A copy has the same key, but none of the data.
        shutil.copytree(empty, plain / "repository")
        own = ("-r", str(plain / "repository"), "--cache-dir", str(plain / "cache"))
        for metric in (f"first backup, {data}", f"unchanged backup, {data}"):
            bench.peer[metric].append(_time(bench.restic, *own, "backup", str(files)))
            bench.ours[metric].append(_time(bench.shoal, "volume", "backup", name))
            time.sleep(RETENTION_SECONDS)
        metric, backup = f"restore, {data}", bench.manager.get(f"/shoal/volumes/{name}/backup")["Backup"]
        bench.peer[metric].append(_time(_restore_with_restic, bench, [backup["ID"]], plain))
        bench.ours[metric].append(_time(bench.shoal, "volume", "restore", "--yes", name))
        _check_equal(files, plain / backup["ID"] / files.name)
        shutil.rmtree(plain)


def _restore_with_restic(bench: _Bench, backups: Sequence[str], target: Path) -> None:
    for backup in backups:
        bench.restic("restore", backup, "--target", str(target / backup))
    run(("sync", "-f", str(target)))


def _bench_project(bench: _Bench) -> None:
    bench.enable_backups()
    names = [f"part{number}" for number in range(PROJECT_VOLUMES)]
    service = {
        "image": IMAGE,
        "command": SERVER,
        "deploy": {"placement": {"constraints": ["node.hostname==w1"]}},
    }
    services = {name: service | {"volumes": [f"{name}:/data"]} for name in names}
    file, plain = bench.cluster.folder / "compose.json", bench.cluster.folder / "plain"
    file.write_text(json.dumps({"services": services, "volumes": {name: {} for name in names}}))
    for project in ("shop", "staging"):
        bench.shoal("up", "-d", "-f", str(file), "-p", project)
    for name in names:
        _fill(bench.find_files(f"shop_{name}"), "tiny")
    bench.shoal("project", "backup", "-p", "shop")
    backups = [bench.manager.get(f"/shoal/volumes/shop_{name}/backup")["Backup"]["ID"] for name in names]
    metric, command = "project restore", ("project", "restore", "-p", "staging", "--yes", "--from", "shop")
    for _ in range(bench.rounds):
        bench.ours[metric].append(_time(bench.shoal, *command))
        bench.peer[metric].append(_time(_restore_with_restic, bench, backups, plain))
        shutil.rmtree(plain)
    for name in names:
        _check_equal(bench.find_files(f"shop_{name}"), bench.find_files(f"staging_{name}"))


def _bench_cluster(bench: _Bench) -> None:
    bench.enable_backups()
    cluster, plain = bench.cluster, bench.cluster.folder / "plain"
    services = {f"single{number}": 1 for number in range(CLUSTER_VOLUMES // 2)}
    services |= {f"global{number}": 2 for number in range(CLUSTER_VOLUMES // 4)}
    for name, count in services.items():
        bench.serve(name, "--mode", "global" if count > 1 else "replicated", is_sticky=count == 1)
    for name, count in services.items():
        bench.manager.wait_running(name, count)
    for directory in (directories := _list_copies(cluster, services)):
        _fill(directory, "tiny")
    contents, recovery_file = _read_copies(directories), str(cluster.folder / "recovery")
    bench.shoal("cluster", "backup", "enable", str(bench.repository), "--recovery-file", recovery_file)
    for _ in range(bench.rounds):
        time.sleep(RETENTION_SECONDS * CLUSTER_VOLUMES / 2)
        bench.peer["cluster backup"].append(
            _time(lambda: [bench.restic("backup", str(one)) for one in directories])
        )
        bench.ours["cluster backup"].append(_time(bench.shoal, "cluster", "backup", "run"))
    latest = {(row["Volume"]): row["ID"] for row in reversed(bench.manager.get("/shoal/backups"))}
    backups = [backup for name, backup in latest.items() if name.partition("@")[0] in services]
    assert len(backups) == len(directories) == CLUSTER_VOLUMES

    def restore(manager: Daemon, *workers: Daemon) -> None:
        command = ("cluster", "restore", "--advertise-addr", manager.address, "--nodes", "3", recovery_file)
        bench.shoal(*command, "--detach")
        run_parallel(lambda worker: cluster.join(worker, manager, "worker"), workers)
        bench.shoal(*command)

    for number in range(bench.rounds):
        run_parallel(Daemon.destroy, [cluster.daemons.pop(name) for name in [*cluster.daemons]])
        bench.peer["cluster restore"].append(_time(_restore_with_restic, bench, backups, plain))
        shutil.rmtree(plain)
        start_all(*(daemons := [cluster.add(f"new{number}{letter}") for letter in "abc"]))
        bench.manager = daemons[0]
        bench.ours["cluster restore"].append(_time(restore, *daemons))
        assert _read_copies(_list_copies(cluster, services)) == contents


def _list_copies(cluster: Cluster, names: Collection[str]) -> list[Path]:
    workers = [*cluster.daemons.values()][1:]
    volumes = (volume for node in workers for volume in get(node.engine_socket, "/volumes")["Volumes"])
    return [Path(volume["Mountpoint"]) for volume in volumes if volume["Name"] in names]


def _read_copies(directories: Sequence[Path]) -> list[bytes]:
    return sorted(path.read_bytes() for directory in directories for path in directory.glob("*/*"))


# -- moves ---------------------------------------------------------------------------------------------------
def _bench_moves(bench: _Bench) -> None:
    for data in bench.data:
        _measure_moves(
            bench, "move", data, lambda name, _, target: bench.shoal("volume", "move", name, target)
        )

    def drain(cli: Callable[..., str], _name: str, source: str, _target: str) -> None:
        cli("node", "update", "--availability", "drain", source)
        wait_until(lambda: _is_drained(bench, source), what="the task runs on the other node", every=0.05)

    _measure_moves(bench, "drain", "tiny", partial(drain, bench.shoal))
    _measure_moves(bench, "docker drain", "tiny", partial(drain, bench.manager.docker))


def _is_drained(bench: _Bench, node: str) -> bool:
    node_id = bench.cluster.daemons[node].get("/info")["Swarm"]["NodeID"]
    running = {task["NodeID"] for task in bench.manager.get("/tasks") if task["Status"]["State"] == "running"}
    return bool(running) and node_id not in running


def _measure_moves(bench: _Bench, kind: str, data: str, move: Callable[[str, str, str], object]) -> None:
    total, downtime = f"{kind}, {data}", f"downtime in {kind}, {data}"
    for number in range(bench.rounds):
        name = f"{kind.replace(' ', '-')}-{data}-{number}"
        bench.serve(name, "--publish", f"{PORT}:80", is_sticky=kind == "move")
        source, files = bench.find_node(name), bench.find_files(name)
        target = bench.cluster.daemons["w2" if source.name == "w1" else "w1"]
        _fill(files, data)
        (files / "index.html").write_text(name)
        whole, stopped = _move_by_hand(source, target, files)
        bench.peer[total].append(whole)
        bench.peer[downtime].append(stopped)
        with _record_responses(bench.manager, name) as times:
            bench.ours[total].append(_time(move, name, source.name, target.name))
        bench.ours[downtime].append(max(later - earlier for earlier, later in pairwise(times)))
        assert bench.find_node(name) is target
        _check_equal(files, bench.find_files(name))
        bench.manager.remove_services()
        bench.manager.docker("node", "update", "--availability", "active", source.name)


@contextmanager
def _record_responses(daemon: Daemon, expected: str) -> Iterator[list[float]]:
    """Yield the times of the responses on the published port, from before the block until after it."""
    times, has_ended = list[float](), threading.Event()

    def request_repeatedly() -> None:
        with daemon.host.inside():
            while not has_ended.wait(0.02):
                connection = http.client.HTTPConnection(daemon.address, PORT, timeout=0.1)
                with closing(connection), suppress(OSError, http.client.HTTPException):
                    connection.request("GET", "/")
                    if connection.getresponse().read() == expected.encode():
                        times.append(time.monotonic())

    thread = threading.Thread(target=request_repeatedly)
    thread.start()
    try:
        wait_until(lambda: times, what="the server responds")
        yield times
        count = len(times)
        wait_until(lambda: len(times) > count, what="the server responds again")
    finally:
        has_ended.set()
        thread.join()


def _move_by_hand(source: Daemon, target: Daemon, files: Path) -> tuple[float, float]:
    """Move a plain container that serves the files. Return the whole time, and the time from its stop."""
    copy, settings = target.folder / "by-hand", target.folder / "rsyncd.conf"
    copy.mkdir()
    settings.write_text(f"[data]\npath = {copy}\nread only = no\nuid = 0\ngid = 0\nreverse lookup = no\n")
    daemon = ("rsync", "--daemon", "--no-detach", f"--config={settings}", f"--address={target.address}")
    server, url = (
        target.host.start(*daemon, log=target.folder / "rsyncd.log"),
        f"rsync://{target.address}/data",
    )
    start = ("run", "-d", "--name", "by-hand", "--network", "none", "-v")

    def synchronize() -> None:
        source.host.run("rsync", "-aHAX", "--numeric-ids", "--delete", f"{files}/", url)
        run(("sync", "-f", str(copy)))

    def switch() -> None:
        source.engine("stop", "by-hand")
        synchronize()
        target.engine(*start, f"{copy}:/data", IMAGE, *SERVER)

    try:
        source.engine(*start, f"{files}:/data", IMAGE, *SERVER)
        probe = source.host.command("rsync", url)
        wait_until(
            lambda: not subprocess.run(probe, capture_output=True, check=False).returncode, what="rsync"
        )
        copying, switching = _time(synchronize), _time(switch)
    finally:
        terminate_process(server)
    for node in (source, target):
        node.engine("rm", "-f", "by-hand")
    shutil.rmtree(copy)
    return copying + switching, switching


PARTS = {
    "moves": _bench_moves,
    "project": _bench_project,
    "cluster": _bench_cluster,
    "backups": _bench_backups,
}

if __name__ == "__main__":
    main()
