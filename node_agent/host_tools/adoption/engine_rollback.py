"""The `engine-back` and `engine-forget` steps: roll the engine back to its old swarm, or discard the backup.

The old swarm comes back with its original IDs and starts new tasks. The containers that Shoal adopted are
removed first, because the old swarm would recognize their task IDs, mark them as failed and later delete
their anonymous volumes. This module never removes volumes.
"""

import re
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from node_agent.config import Config
from node_agent.docker_socket.controller import release_takeover_if_enabled
from node_agent.host.dockerd import find_dockerd_pid, parse_bool_flag
from node_agent.host_tools.adoption import dockerd_restart
from node_agent.host_tools.adoption.engine_files import EngineFiles
from node_agent.host_tools.adoption.remove_state import clear_networks
from node_agent.host_tools.engine_journal import EngineJournal, EngineJournalFile, EnginePhase
from node_agent.host_tools.http_client import REQUEST_ERRORS, call_api, container_name
from shoal_common.api.errors import Conflict, Unavailable
from shoal_common.api.values import Value
from worker.engines.processes import identify_process
from worker.interfaces import CLUSTER_LABEL

Json = Mapping[str, Any]
_DEFAULT_STOP_TIMEOUT = 10
"""dockerd's default stop timeout, in seconds."""
_GATEWAY_NETWORK = "docker_gwbridge"
"""Docker's bridge network between overlays and the host."""
_REJOIN_TIMEOUT = 60.0
_NETWORK_TIMEOUT = 60.0
"""In seconds. Overlays only return once the old swarm has a leader, which may depend on other hosts."""


class RollbackResult(Value, frozen=True, kw_only=True, omit_defaults=False):
    """Result of the `engine-back` step."""

    seconds: float = 0
    """Engine downtime."""
    volumes: Mapping[str, tuple[str, ...]] = {}
    """Anonymous volumes left behind, by the name of the removed container."""
    not_started: tuple[str, ...] = ()
    """Names of previously running standalone containers that failed to restart."""
    locked: bool = False
    """True if the old swarm is waiting for its unlock key."""
    already_done: bool = msgspec.field(default=False, name="Already")
    """True if there was nothing to roll back."""


class ForgetResult(Value, frozen=True, kw_only=True, omit_defaults=False):
    """Result of the `engine-forget` step: the size of the deleted swarm state."""

    bytes: int = 0


def get_engine_files(journal: EngineJournal) -> EngineFiles:
    return EngineFiles(journal.dockerd.data_root, journal.dockerd.config_file)


def ensure_live_restore(journal: EngineJournal) -> None:
    """Enable `live-restore` in dockerd's config file, unless it is set on the command line."""
    if parse_bool_flag(journal.dockerd.command, "--live-restore") is None:
        get_engine_files(journal).enable_live_restore()


def start_standalone(journal_file: EngineJournalFile, journal: EngineJournal) -> Json:
    """Start dockerd outside any swarm, and return its `/info`.

    Re-enables `live-restore` in case the config was edited, because dockerd would otherwise stop all
    containers.
    """
    ensure_live_restore(journal)
    return dockerd_restart.restart(
        journal.dockerd,
        journal.engine,
        get_engine_files(journal).load_environment(),
        log=journal_file.log_path,
    )


# -- steps ---------------------------------------------------------------------------------------------------
def engine_back(config: Config, payload: Json) -> RollbackResult:
    """Step `engine-back`: return the engine to the old swarm.

    Input: `{"Closed": true}` if the node is paused or drained, so that the old swarm schedules nothing on it.
    """
    journal_file = EngineJournalFile(config)
    with journal_file.locked():
        journal = journal_file.read()
        if journal is None:
            return RollbackResult(already_done=True)
        release_takeover_if_enabled(config)  # the engine must be reachable at its default socket again
        return roll_back_engine(
            journal_file,
            journal,
            cleanup=lambda: clear_networks(config),
            is_unschedulable=bool(payload.get("Closed")),
        )


def engine_forget(config: Config, _: Json) -> ForgetResult:
    """Step `engine-forget`: delete the old swarm's state, which makes rollback impossible.

    Raises Conflict while a migration or rollback is in progress.
    """
    journal_file = EngineJournalFile(config)
    with journal_file.locked():
        journal = journal_file.read()
        if journal is None:
            return ForgetResult()
        if journal.phase is not EnginePhase.OUT:
            raise Conflict(
                "this host's engine is only partially migrated. Run engine-out or engine-back again"
            )
        size = get_engine_files(journal).delete_backup()
        journal_file.delete()
        return ForgetResult(bytes=size)


# -- rollback ------------------------------------------------------------------------------------------------
def roll_back_engine(
    journal_file: EngineJournalFile,
    journal: EngineJournal,
    *,
    cleanup: Callable[[], object] = lambda: None,
    is_unschedulable: bool = False,
) -> RollbackResult:
    """Restore the engine from any phase of a migration or of an interrupted rollback.

    `cleanup` removes Shoal's kernel networking state, because Docker's tasks fail while their networks' VNIs
    are in use.
    """
    files, pid = get_engine_files(journal), find_dockerd_pid(journal.dockerd.data_root)
    was_leaving = journal.phase in (EnginePhase.LEAVING, EnginePhase.LEFT)
    if was_leaving and pid and identify_process(pid) == journal.dockerd.process:
        files.restore()  # dockerd is still frozen and has not seen the modified files
        files.delete_originals()
        dockerd_restart.thaw(pid)
        journal_file.delete()
        return RollbackResult()

    volumes: Mapping[str, tuple[str, ...]] = {}
    if journal.phase is not EnginePhase.RETURNED:
        if files.backup_dir.exists():  # otherwise the files are already restored
            journal, volumes = _stop_containers(journal_file, journal)
            cleanup()
        journal = _restore_files(journal_file, journal)

    started_at = time.monotonic()
    dockerd_restart.restart(
        journal.dockerd, journal.engine, files.load_environment(), log=journal_file.log_path
    )
    seconds = round(time.monotonic() - started_at, 3)

    is_locked = _wait_for_swarm(journal.engine) == "locked"
    not_started = _start_containers(
        journal.engine,
        journal.stopped,
        # A locked swarm does not restore its networks, so don't wait.
        timeout=0 if is_locked else _NETWORK_TIMEOUT,
        skip_networks=journal.networks if is_unschedulable else (),
    )
    # Delete these last, because resuming an interrupted rollback needs them.
    files.delete_originals()
    journal_file.delete()
    return RollbackResult(seconds=seconds, volumes=volumes, not_started=not_started, locked=is_locked)


def _stop_containers(
    journal_file: EngineJournalFile, journal: EngineJournal
) -> tuple[EngineJournal, Mapping[str, tuple[str, ...]]]:
    """Remove task containers and stop standalone ones, because swarm mode does not support live restore.

    Returns the updated journal and the remaining anonymous volumes by container name. Raises Unavailable or
    Conflict.
    """
    engine = journal.engine
    pid = find_dockerd_pid(journal.dockerd.data_root)
    if pid:
        dockerd_restart.thaw(pid)
    else:
        start_standalone(journal_file, journal)
    try:
        if call_api(engine, "/info", timeout=60)["Swarm"]["LocalNodeState"] != "inactive":
            raise Conflict(f"the engine at {engine} has joined another swarm. Run `docker swarm leave` first")
        tasks: dict[str, str] = {}
        standalone: list[str] = []
        for entry in call_api(engine, "/containers/json?all=1", timeout=60):
            if entry["Labels"].get(CLUSTER_LABEL) == journal.cluster_id:
                tasks[entry["Id"]] = container_name(entry)
            elif entry["State"] == "running":
                standalone.append(entry["Id"])
        # Record the containers before stopping them, so that a resumed rollback still restarts them.
        stopped = tuple({*journal.stopped, *standalone})
        journal = journal_file.write(replace(journal, phase=EnginePhase.RETURNING, stopped=stopped))
        # Stop in parallel, because each container may use its full stop timeout.
        with ThreadPoolExecutor(max_workers=max(1, len(tasks) + len(standalone))) as pool:
            volumes = list(pool.map(lambda container: _remove_container(engine, container), tasks))
            list(pool.map(lambda container: _stop_container(engine, container), standalone))
    except REQUEST_ERRORS as error:
        raise Unavailable(f"cannot stop containers on the engine at {engine}: {error}") from error
    for network in set(journal.networks.values()):
        with suppress(*REQUEST_ERRORS):  # already removed, or never created
            call_api(engine, f"/networks/{quote(network)}", method="DELETE", timeout=60)
    volumes_by_container = dict(zip(tasks.values(), volumes, strict=True))
    return journal, {name: names for name, names in volumes_by_container.items() if names}


def _stop_container(engine: str, container: str) -> Json:
    """Stop a container gracefully, and return its inspect data from before the stop.

    Releases its ports first. Outside a swarm, the engine permanently leaks the ports of an overlay container
    that exits.
    """
    details: Json = call_api(engine, f"/containers/{container}/json", timeout=60)
    with suppress(*REQUEST_ERRORS):  # not connected, or already moved to Shoal's network
        call_api(
            engine,
            f"/networks/{_GATEWAY_NETWORK}/disconnect",
            method="POST",
            json_body={"Container": container, "Force": True},
            timeout=60,
        )
    stop_timeout = details["Config"].get("StopTimeout") or _DEFAULT_STOP_TIMEOUT
    with suppress(*REQUEST_ERRORS):  # already stopped
        call_api(engine, f"/containers/{container}/stop", method="POST", timeout=60 + stop_timeout)
    return details


def _remove_container(engine: str, container: str) -> tuple[str, ...]:
    """Stop and remove a container, and return the anonymous volumes that it leaves behind."""
    details = _stop_container(engine, container)
    # Omit `v=1` to keep anonymous volumes.
    call_api(engine, f"/containers/{container}?force=1", method="DELETE", timeout=60)
    volumes = [mount["Name"] for mount in details["Mounts"] if mount["Type"] == "volume"]
    # Anonymous volumes have 64-digit hex names.
    return tuple(name for name in volumes if re.fullmatch("[0-9a-f]{64}", name))


def _restore_files(journal_file: EngineJournalFile, journal: EngineJournal) -> EngineJournal:
    files, dockerd = get_engine_files(journal), journal.dockerd
    pid = find_dockerd_pid(dockerd.data_root)
    if pid:
        # Freeze dockerd so that it cannot overwrite the restored files.
        dockerd_restart.freeze(pid)
    files.restore()
    process = identify_process(
        find_dockerd_pid(dockerd.data_root)
    )  # any dockerd started before this point must be killed
    if process is not None:
        dockerd = replace(dockerd, process=process)
    return journal_file.write(replace(journal, phase=EnginePhase.RETURNED, dockerd=dockerd))


# -- after the restart ---------------------------------------------------------------------------------------
def _wait_for_swarm(engine: str) -> str:
    """Wait for the engine to rejoin the old swarm, and return its `LocalNodeState`."""

    def fetch_state() -> str:
        with suppress(*REQUEST_ERRORS):
            return str(call_api(engine, "/info", timeout=60)["Swarm"]["LocalNodeState"])
        return "inactive"

    if not dockerd_restart.wait_until(lambda: fetch_state() != "inactive", timeout=_REJOIN_TIMEOUT):
        raise Unavailable(
            f"the engine at {engine} restarted but did not rejoin the old swarm. Check the engine log"
        )
    return fetch_state()


def _start_containers(
    engine: str, containers: Iterable[str], *, timeout: float, skip_networks: Collection[str]
) -> tuple[str, ...]:
    """Start containers, and return the names of those that did not start.

    Containers on `skip_networks` are not attempted, because dockerd would take 20 s to fail each one.
    """

    def start_with_retry(entry: Json) -> bool:
        return dockerd_restart.wait_until(lambda: _try_start_container(engine, entry["Id"]), timeout=timeout)

    entries = {entry["Id"]: entry for entry in call_api(engine, "/containers/json?all=1", timeout=60)}
    # `run --rm` containers were removed when they stopped.
    stopped = [entries[container] for container in set(containers) if container in entries]
    startable = [entry for entry in stopped if not is_attached_to_any(entry, skip_networks)]
    with ThreadPoolExecutor(max_workers=max(1, len(startable))) as pool:
        attempts = list(pool.map(start_with_retry, startable))
    started = {entry["Id"] for entry, is_running in zip(startable, attempts, strict=True) if is_running}
    return tuple(sorted(container_name(entry) for entry in stopped if entry["Id"] not in started))


def _try_start_container(engine: str, container: str) -> bool:
    """Try to start a container, and return True if it is running."""
    with suppress(*REQUEST_ERRORS):
        call_api(engine, f"/containers/{container}/start", method="POST", timeout=60)
    with suppress(*REQUEST_ERRORS):
        return bool(call_api(engine, f"/containers/{container}/json", timeout=60)["State"]["Running"])
    return False


def is_attached_to_any(container: Json, networks: Collection[str]) -> bool:
    """Return True if a container list entry is attached to any of the networks."""
    settings = container.get("NetworkSettings") or {}
    return any(network in networks for network in settings.get("Networks") or {})
