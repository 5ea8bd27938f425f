"""The `engine-out` step: detaches this host's engine from its swarm while its containers keep running.

Input: `{"Engine": "unix:///var/run/docker.sock", "ClusterID": "...", "Networks": {"<overlay name or ID>":
"<replacement network>"}}`. All changes are rolled back on failure. See `engine_files` for the files involved.
"""

import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NoReturn

import msgspec
from msgspec.structs import replace

from node_agent.config import Config
from node_agent.host.dockerd import Dockerd, find_dockerd_pid, inspect_dockerd, parse_bool_flag
from node_agent.host_tools.adoption import dockerd_restart
from node_agent.host_tools.adoption.container_records import TASK_LABEL
from node_agent.host_tools.adoption.engine_files import EngineFiles
from node_agent.host_tools.adoption.engine_rollback import (
    ensure_live_restore,
    get_engine_files,
    roll_back_engine,
    start_standalone,
)
from node_agent.host_tools.adoption.secrets_host import resolve_engine_address
from node_agent.host_tools.engine_journal import (
    DetachRequest,
    EngineJournal,
    EngineJournalFile,
    EnginePhase,
    parse_detach_request,
)
from node_agent.host_tools.engine_settings import parse_dockerd_config
from node_agent.host_tools.http_client import REQUEST_ERRORS, call_api
from shoal_common.api.errors import Conflict, FailedPrecondition, ShoalError, Unavailable
from shoal_common.api.values import Value
from shoal_common.text.humanize import format_count
from worker.engines.processes import identify_process
from worker.interfaces import CLUSTER_LABEL

Json = Mapping[str, Any]


class DetachResult(Value, frozen=True, kw_only=True, omit_defaults=False):
    """Result of the `engine-out` step."""

    seconds: float
    """Engine downtime."""
    containers: int
    """Number of containers that kept running."""
    tasks: int
    """Number of those containers that are tasks."""
    exited: tuple[str, ...] = msgspec.field(default=(), name="Ended")
    """Containers that exited on their own during the step."""
    backup_dir: str = msgspec.field(default="", name="SetAside")
    already_done: bool = msgspec.field(default=False, name="Already")
    """True if the engine was already detached."""


# -- steps ---------------------------------------------------------------------------------------------------
def engine_ready(config: Config, payload: Json) -> EngineJournal | None:
    """Step `engine-ready`: run the preflight checks and return the initial journal, without saving it.

    Returns None if the migration has already started.
    """
    if EngineJournalFile(config).read():
        return None
    return prepare_detach(parse_detach_request({"Engine": resolve_engine_address(config, {}), **payload}))


def engine_out(
    config: Config, payload: Json, *, preflight_journal: EngineJournal | None = None
) -> DetachResult:
    """Step `engine-out`: detach the engine from its swarm.

    `preflight_journal` is the result of `engine_ready`, and is valid while the same dockerd process is
    running.
    """
    request, journal_file = parse_detach_request(payload), EngineJournalFile(config)
    with journal_file.locked():
        journal = _load_or_create_journal(journal_file, request, preflight_journal)
        if journal.phase is EnginePhase.OUT:
            backup_dir = str(get_engine_files(journal).backup_dir)
            return DetachResult(
                seconds=0, containers=len(journal.running), tasks=0, backup_dir=backup_dir, already_done=True
            )
        try:
            return _detach(journal_file, journal)
        except (ShoalError, OSError) as error:
            _roll_back_and_raise(journal_file, journal, cause=error)


def _load_or_create_journal(
    journal_file: EngineJournalFile, request: DetachRequest, preflight_journal: EngineJournal | None
) -> EngineJournal:
    """Resume an earlier attempt's journal or start a new one. Raises Conflict for a different migration."""
    journal = journal_file.read()
    if journal is not None:
        is_in_progress = journal.phase in (EnginePhase.LEAVING, EnginePhase.LEFT)
        if not is_in_progress or get_engine_files(journal).backup_dir.exists():
            _check_same_migration(journal, request)
            return journal
        pid = find_dockerd_pid(journal.dockerd.data_root)
        if pid:
            dockerd_restart.thaw(pid)  # an earlier attempt was interrupted before it changed anything
    # The preflight result only applies to the same process. A restarted dockerd may have different settings.
    if (
        preflight_journal is not None
        and identify_process(find_dockerd_pid(preflight_journal.dockerd.data_root))
        == preflight_journal.dockerd.process
    ):
        return journal_file.write(preflight_journal)
    return journal_file.write(prepare_detach(request))


def _check_same_migration(journal: EngineJournal, request: DetachRequest) -> None:
    if journal.phase in (EnginePhase.RETURNING, EnginePhase.RETURNED):
        raise Conflict(
            "this host's engine is being rolled back to the old swarm. Run engine-back again to complete "
            "the rollback"
        )
    if journal.cluster_id != request.cluster_id:
        raise Conflict(
            f"this host's engine was already migrated to cluster {journal.cluster_id}. Undo that migration "
            "first"
        )


def _roll_back_and_raise(
    journal_file: EngineJournalFile, journal: EngineJournal, *, cause: Exception
) -> NoReturn:
    """Roll back to the old swarm after a failure, then raise Unavailable."""
    try:
        roll_back_engine(journal_file, journal_file.read() or journal)
    except (ShoalError, OSError) as rollback_error:
        raise Unavailable(
            f"{rollback_error}. Containers are still running. Fix the problem, then rerun the command"
        ) from cause
    raise Unavailable(f"the engine failed to leave the swarm and was rolled back: {cause}") from cause


# -- preflight checks ----------------------------------------------------------------------------------------
def prepare_detach(request: DetachRequest) -> EngineJournal:
    """Run all preflight checks and return the initial journal. Modifies nothing."""
    try:
        info = call_api(request.engine, "/info", timeout=30)
    except REQUEST_ERRORS as error:
        raise Unavailable(f"the engine at {request.engine} is not responding: {error}") from error
    if info["Swarm"]["LocalNodeState"] == "inactive":
        raise FailedPrecondition(f"the engine at {request.engine} is not part of a swarm")
    dockerd = inspect_dockerd(request.engine, info["DockerRootDir"])
    _check_restart(dockerd)
    journal = EngineJournal(
        phase=EnginePhase.LEAVING,
        engine=request.engine,
        cluster_id=request.cluster_id,
        networks=request.networks,
        dockerd=dockerd,
    )
    _check_swarm_directory(get_engine_files(journal), request.engine)
    return journal


def _check_restart(dockerd: Dockerd) -> None:
    """Fail if dockerd could not be restarted, or if a restart would stop its containers."""
    config_file = dockerd.config_file
    parse_dockerd_config(
        config_file.read_bytes() if config_file.exists() else b"", path=config_file
    )  # raises if the file is invalid
    if parse_bool_flag(dockerd.command, "--live-restore") is False:
        raise FailedPrecondition(
            "dockerd is running with --live-restore=false, so a restart would stop its containers. Remove "
            "the flag"
        )
    config_error = dockerd_restart.validate_dockerd_config(dockerd, _read_environ(dockerd.process.pid))
    if config_error:
        raise FailedPrecondition(
            f"cannot restart dockerd: its current configuration is invalid: {config_error}"
        )


def _check_swarm_directory(files: EngineFiles, engine: str) -> None:
    """Fail if the swarm directory cannot be renamed to its backup location."""
    if files.backup_dir.exists():
        raise Conflict(
            f"{files.backup_dir} is left over from an earlier migration. Move it, or delete it if that "
            "swarm is no longer needed"
        )
    if not files.swarm_dir.is_dir():
        raise FailedPrecondition(
            f"the engine at {engine} is part of a swarm, but {files.swarm_dir} is not a directory"
        )
    if files.swarm_dir.is_mount():
        raise FailedPrecondition(
            f"cannot rename {files.swarm_dir}: it is a mount point. Mount it elsewhere and replace it with "
            "a symlink"
        )


def _read_environ(pid: int) -> bytes:
    return Path(f"/proc/{pid}/environ").read_bytes()


# -- detaching -----------------------------------------------------------------------------------------------
def _detach(journal_file: EngineJournalFile, journal: EngineJournal) -> DetachResult:
    started_at = time.monotonic()
    if journal.phase is EnginePhase.LEAVING:
        journal = _rewrite_files(journal_file, journal)
    info = start_standalone(journal_file, journal)
    seconds = time.monotonic() - started_at
    result = replace(_verify_detached(journal, info), seconds=round(seconds, 3))
    journal_file.write(replace(journal, phase=EnginePhase.OUT))
    return result


def _rewrite_files(journal_file: EngineJournalFile, journal: EngineJournal) -> EngineJournal:
    """Rewrite dockerd's files while it is frozen, because it may otherwise write to them at any time."""
    files, dockerd = get_engine_files(journal), journal.dockerd
    pid = find_dockerd_pid(dockerd.data_root)
    if pid:
        if identify_process(pid) != dockerd.process:  # the host rebooted since an earlier attempt
            dockerd = inspect_dockerd(journal.engine, dockerd.data_root)
        dockerd_restart.freeze(pid)
        files.move_swarm_to_backup()
        files.save_environment(_read_environ(pid))
    records = files.adopt_records(cluster_id=journal.cluster_id, networks=journal.networks)
    ensure_live_restore(replace(journal, dockerd=dockerd))
    running = {}
    for container, record in records.items():
        # The container may have exited since dockerd wrote the record.
        if record.pid and identify_process(record.pid) is not None:
            running[container] = record.pid
    process = identify_process(
        find_dockerd_pid(dockerd.data_root)
    )  # any dockerd started before this point must be killed
    if process is not None:
        dockerd = replace(dockerd, process=process)
    return journal_file.write(replace(journal, phase=EnginePhase.LEFT, running=running, dockerd=dockerd))


def _verify_detached(journal: EngineJournal, info: Json) -> DetachResult:
    """Verify that the engine has left swarm mode and restored every running container.

    Each container must have its original PID, and each task the cluster label. Raises Unavailable.
    """
    if info["Swarm"]["LocalNodeState"] != "inactive" or not info["LiveRestoreEnabled"]:
        raise Unavailable(
            "dockerd restarted with unexpected settings. Check that --config-file and --data-root have not "
            "changed"
        )
    labels, pids = _fetch_labels_and_pids(journal)
    tasks = [container for container, container_labels in labels.items() if TASK_LABEL in container_labels]
    if any(labels[task].get(CLUSTER_LABEL) != journal.cluster_id for task in tasks):
        raise Unavailable("dockerd did not load the new cluster label for its task containers")

    exited, alive, lost = [], set(), []
    for container, pid in journal.running.items():
        if identify_process(pid) is None:
            exited.append(container)
            continue
        alive.add(container)
        # A different or missing PID means that dockerd did not reattach to the container.
        if pids.get(container) != pid:
            lost.append(container)
    if lost:
        raise Unavailable(
            f"dockerd failed to reattach to {format_count(len(lost), 'running container')}, including "
            f"{lost[0][:12]}"
        )
    # Some containers may exit on their own, but not all of them.
    if exited and not alive:
        raise Unavailable("all containers exited when dockerd was restarted")
    return DetachResult(
        seconds=0,
        containers=len(alive),
        tasks=len(alive.intersection(tasks)),
        exited=tuple(exited),
        backup_dir=str(get_engine_files(journal).backup_dir),
    )


def _fetch_labels_and_pids(
    journal: EngineJournal,
) -> tuple[Mapping[str, Mapping[str, str]], Mapping[str, int]]:
    """Return the labels of all containers, and the current PIDs of those that were running before."""
    engine = journal.engine
    try:
        labels = {
            entry["Id"]: entry["Labels"] for entry in call_api(engine, "/containers/json?all=1", timeout=60)
        }
        pids = {}
        for container in journal.running:
            if container in labels:
                details = call_api(engine, f"/containers/{container}/json", timeout=60)
                pids[container] = details["State"]["Pid"]
    except REQUEST_ERRORS as error:
        raise Unavailable(f"cannot list dockerd's containers: {error}") from error
    return labels, pids
