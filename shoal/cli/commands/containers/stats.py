"""`stats`: show a live table of container resource usage. A service expands to its tasks on all nodes.

The engine streams samples per container. One thread reads each stream, and the table is redrawn from the
latest samples.
"""

import threading
from collections.abc import Sequence
from contextlib import suppress
from itertools import chain

from shoal.cli.cmdutil.batch import fetch_parallel
from shoal.cli.containers.resolve_target import resolve_containers
from shoal.cli.formatting.render import (
    NO_TRUNC,
    Listing,
    Row,
    get_output_format,
    make_format_flag,
    print_listing,
)
from shoal.cli.framework.command import Command, Names
from shoal.cli.project_directory import describe_node_scope
from shoal.cli.session import Session
from shoal.client.connection.client import Json, iter_json_stream
from shoal.client.container_stats import calculate_cpu_usage, calculate_memory_usage
from shoal.client.errors import ApiError, CliError
from shoal.client.flags.parser import SWITCH, Flag, ParsedArguments
from shoal.client.util import humanize
from shoal.client.util.names import short_id
from shoal.client.waiting import Pace, Poller
from shoal_common.text.suggestion import Suggestion

REFRESH_INTERVAL = 0.5
"""Seconds between redraws. The engine sends one sample per second."""
HEADERS = {
    "ID": "CONTAINER ID",
    "Name": "NAME",
    "CPUPerc": "CPU %",
    "MemUsage": "MEM USAGE / LIMIT",
    "MemPerc": "MEM %",
    "NetIO": "NET I/O",
    "BlockIO": "BLOCK I/O",
    "PIDs": "PIDS",
}
LISTING = Listing(HEADERS, tuple(HEADERS))
CLEAR_SCREEN = "\x1b[H\x1b[J"
"""ANSI sequence that moves the cursor home and clears the screen."""


def _show_stats(session: Session, parsed: ParsedArguments) -> None:
    """Refresh the table until Ctrl-C, or until all named containers have exited.

    Without arguments, new containers are picked up as they appear.
    """
    flags = parsed.flags
    containers_by_target = fetch_parallel(
        session, parsed.args, lambda target: _resolve_containers(session, target)
    )
    names = [*chain.from_iterable(containers_by_target.values())]
    no_trunc, output_format = flags.is_enabled("no-trunc"), get_output_format(flags)
    notice = "" if parsed.args else describe_node_scope(session, flags, Suggestion("project stats"))

    def draw(samples: Sequence[Json]) -> None:
        rows = [_build_row(sample, no_trunc=no_trunc) for sample in samples]
        print_listing(session, LISTING, rows, output_format, no_trunc=no_trunc)
        session.out.flush()
        # On a terminal, each refresh clears the screen.
        if notice and session.is_terminal and session.is_interactive:
            session.warn(notice)

    if notice and not (session.is_terminal and session.is_interactive):
        session.warn(notice)
    if flags.is_enabled("no-stream"):
        containers = names or _list_container_ids(session, with_stopped=flags.is_enabled("all"))
        draw([*fetch_parallel(session, containers, lambda name: _fetch_sample(session, name)).values()])
        return
    collector = _StatsCollector(session)
    poller = Poller(session, pace=Pace.every(REFRESH_INTERVAL))
    with suppress(KeyboardInterrupt):
        while True:
            # Relist on each refresh to pick up new containers.
            containers = names or _list_container_ids(session, with_stopped=flags.is_enabled("all"))
            collector.subscribe(containers, must_exist=bool(names))
            # There are no samples yet on the first pass.
            if samples := collector.get_latest_samples():
                if session.is_terminal and output_format in {"", "table"}:
                    session.out.write(CLEAR_SCREEN)
                draw(samples)
                session.flush()
            if names and collector.is_finished:
                return
            poller.pause()


def _resolve_containers(session: Session, target: str) -> Sequence[str]:
    with session.open_client() as client:
        return resolve_containers(client, target)


def _list_container_ids(session: Session, *, with_stopped: bool) -> list[str]:
    containers = session.client.get("/containers/json", {"all": True} if with_stopped else None)
    return [container["Id"] for container in containers or ()]


def _fetch_sample(session: Session, name: str) -> Json:
    """Fetch a single stats sample.

    CPU usage is a delta, so the engine takes two readings one second apart.
    """
    with session.open_client() as client:
        return client.get(f"/containers/{name}/stats", {"stream": False})


# -- samples -------------------------------------------------------------------------------------------------
class _StatsCollector:
    """Collects the latest stats sample of each container, using one stream per container."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._samples: dict[str, Json] = {}
        self._open_streams: set[str] = set()
        self._errors: list[CliError] = []

    @property
    def is_finished(self) -> bool:
        """True if all streams have ended."""
        return not self._open_streams

    def subscribe(self, names: Sequence[str], *, must_exist: bool) -> None:
        """Stream stats for any new containers. With `must_exist`, raises CliError for a missing one."""
        if must_exist and self._errors:
            raise self._errors[0]
        for name in names:
            if name not in self._samples and name not in self._open_streams:
                self._open_streams.add(name)
                # Use a daemon thread, so that a long-lived stream doesn't block exit.
                threading.Thread(target=self._read_stream, args=(name,), daemon=True).start()

    def get_latest_samples(self) -> list[Json]:
        """Return a copy of the latest samples, which the reader threads modify concurrently."""
        return list(self._samples.copy().values())

    def _read_stream(self, name: str) -> None:
        """Store each sample from a container's stream until the container is removed."""
        try:
            with self._session.open_client() as client:
                response = client.stream(f"/containers/{name}/stats", {"stream": True})
                for sample in iter_json_stream(response):
                    self._samples[name] = sample
        except ApiError as error:
            self._errors.append(error)
        except CliError:
            pass
        finally:
            self._samples.pop(name, None)
            self._open_streams.discard(name)


# -- table ---------------------------------------------------------------------------------------------------
def _build_row(sample: Json, *, no_trunc: bool) -> Row:
    container_id, name = sample.get("id", ""), (sample.get("name") or "").removeprefix("/")
    return {
        "ID": container_id if no_trunc else short_id(container_id),
        "Name": name or "--",
        **format_usage(sample),
    }


def format_usage(sample: Json) -> dict[str, str]:
    """Format a stats sample as table cells."""
    used, limit = calculate_memory_usage(sample), (sample.get("memory_stats") or {}).get("limit") or 0
    received, sent = 0, 0
    for network in (sample.get("networks") or {}).values():
        received += network["rx_bytes"]
        sent += network["tx_bytes"]
    disk = {"read": 0, "write": 0}
    for counter in (sample.get("blkio_stats") or {}).get("io_service_bytes_recursive") or ():
        operation = counter["op"].lower()
        # Ignore the kernel's counters for other operations and the total.
        if operation in disk:
            disk[operation] += counter["value"]
    return {
        "CPUPerc": f"{100 * calculate_cpu_usage(sample):.2f}%",
        "MemUsage": f"{humanize.format_binary_size(used)} / {humanize.format_binary_size(limit)}",
        "MemPerc": f"{100 * used / limit if limit else 0:.2f}%",
        "NetIO": _format_io(received, sent),
        "BlockIO": _format_io(disk["read"], disk["write"]),
        "PIDs": str((sample.get("pids_stats") or {}).get("current") or 0),
    }


def _format_io(bytes_in: int, bytes_out: int) -> str:
    """Format a pair of byte counts, such as "1.2kB / 648B"."""
    return (
        f"{humanize.format_decimal_size(bytes_in, digits=3)} / "
        f"{humanize.format_decimal_size(bytes_out, digits=3)}"
    )


stats = Command(
    "stats",
    _show_stats,
    help="Show live resource usage of containers",
    arguments="[CONTAINER|SERVICE[.SLOT]...]",
    flags=(
        Flag("all", SWITCH, "Include stopped containers", short="a"),
        make_format_flag("statsFormat"),
        Flag("no-stream", SWITCH, "Print a single sample and exit"),
        NO_TRUNC,
    ),
    complete="container",
    names=Names("container", "resolve", "project stats"),
)
