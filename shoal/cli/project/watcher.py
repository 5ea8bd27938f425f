"""File watcher that syncs a project's changes to its containers on all nodes.

The kernel reports changes within milliseconds. Files are copied to all of a service's containers in parallel,
and to any that start later.

In a swarm, a restart always creates a new container. The synced files are therefore added as an image layer,
so that they exist before the process starts. The next `up` reverts to the image in the Compose file.
"""

import os
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from queue import Empty, SimpleQueue
from threading import Event, Thread
from typing import IO

lazy from watchfiles import Change, watch

from shoal.cli.containers.exec_result import fetch_finished_exec
from shoal.cli.project.watch_rules import (
    WatchActions,
    WatchRule,
    find_initial_sync_files,
    find_matching_files,
    plan_watch_actions,
)
from shoal.cli.session import Session
from shoal.client.archive.upload import iter_chunks
from shoal.client.connection.client import Client, iter_frames
from shoal.client.errors import ApiError, CliError
from shoal.deploy.deployed import ProjectTarget, fetch_deployed_project, fetch_project_tasks
from shoal.deploy.project.lifecycle import is_stopped
from shoal_common.text.humanize import format_count
from stack_specs.compose.model import Hook

DEBOUNCE_MS = 50
"""Maximum time for batching related changes, such as a branch checkout."""
QUIET_PERIOD_MS = 10
"""A batch is flushed after this long without further changes."""
CONTAINER_POLL_INTERVAL = 1.0
"""Seconds between polls for new containers."""
_CONTAINER_GONE_STATUSES = (404, 409)
"""HTTP statuses for a container that was removed or has exited."""

RedeployCallback = Callable[[str, Mapping[str, str]], None]
"""Redeploys a service with the given files layered on its image, or rebuilds the image if there are none."""


class ProjectWatcher:
    """Watches a project's files and applies its `develop.watch` rules."""

    def __init__(
        self, session: Session, project: str, rules: Iterable[WatchRule], redeploy: RedeployCallback
    ) -> None:
        self._session = session
        self._project = project
        self._rules = [*rules]
        self._redeploy = redeploy
        self._containers: dict[str, tuple[str, ...]] = {}
        """IDs of the running containers, keyed by service."""
        self._files: dict[str, dict[str, str]] = {}
        """Files synced since each service's image was built, keyed by service and container path."""
        self._synced: set[str] = set()
        """Services with synced files that are not in their image."""
        self._file_stats: dict[str, tuple[int, int] | None] = {}
        """Each file's (mtime, size) when its last change was handled, or None if it was deleted."""
        self._watched: set[str] = set()
        """The rules' paths for which the kernel reports changes. The others are polled until they exist."""
        self._unwatch = Event()

    def run(self, stop: Event) -> None:
        """Watch for changes until `stop` is set. Raises CliError if a path cannot be watched."""
        try:
            self._handle_changes(stop)
        finally:
            self._unwatch.set()

    def _watch_new_paths(self, changes: SimpleQueue[set[str] | CliError]) -> set[str]:
        """Start to watch the paths that have appeared since the last call, and return them."""
        existing = {rule.watch.path for rule in self._rules if os.path.exists(rule.watch.path)}
        new, self._watched = existing - self._watched, existing
        if not new:
            return new
        previous, self._unwatch = self._unwatch, Event()
        files = {*filter(os.path.isfile, existing)}
        # Watch a file's parent directory, because editors save by replacing the file.
        for paths, recursive in ((existing - files, True), ({*map(os.path.dirname, files)}, False)):
            if paths:
                ready = Event()
                arguments = (paths, recursive, self._unwatch, changes, ready)
                Thread(target=self._watch_paths, args=arguments, daemon=True).start()
                ready.wait()
        previous.set()
        return new

    def _handle_changes(self, stop: Event) -> None:
        changes: SimpleQueue[set[str] | CliError] = SimpleQueue()
        for path in sorted({rule.watch.path for rule in self._rules} - self._watch_new_paths(changes)):
            self._session.warn(f"Waiting for {path}, which does not exist yet")
        self._session.print_line("Watching for changes")
        self._session.out.flush()
        self._refresh_containers()
        self.apply_changes(find_initial_sync_files(self._rules))
        while not stop.is_set():
            try:
                changed = changes.get(timeout=CONTAINER_POLL_INTERVAL)
            except Empty:
                changed = set()
            if isinstance(changed, CliError):
                raise changed
            for path in self._watch_new_paths(changes):
                changed.update(find_matching_files(self._rules, path))
            # Drop duplicates: one save can cause several events, which queue up during a rebuild.
            changed = {path for path in changed if self._record_change(path)}
            try:
                self.apply_changes(changed) if changed else self._refresh_containers()
                self._restart_crashed()
            except CliError as error:
                self._session.warn(error.message)

    def _watch_paths(
        self,
        paths: set[str],
        recursive: bool,
        stop: Event,
        changes: SimpleQueue[set[str] | CliError],
        ready: Event,
    ) -> None:
        """Put changed paths on the `changes` queue until `stop` is set, or a CliError if the watch fails.

        Sets `ready` once the watch is established.
        """
        batches = watch(
            *paths,
            watch_filter=None,
            debounce=DEBOUNCE_MS,
            step=QUIET_PERIOD_MS,
            recursive=recursive,
            stop_event=stop,
            rust_timeout=200,
            yield_on_timeout=True,
        )
        try:
            for changed in batches:
                ready.set()
                files: set[str] = set()
                for kind, path in changed:
                    if kind == Change.deleted and path in paths:
                        self._watched.discard(path)  # a build tool may create it again
                    # A directory that is moved in causes no events for its files.
                    files.update(
                        find_matching_files(self._rules, path, with_empty=True)
                        if kind == Change.added
                        else (path,)
                    )
                if files:
                    changes.put(files)
        except FileNotFoundError:
            self._watched.clear()  # a path was deleted meanwhile, so start again
        except (OSError, RuntimeError) as error:
            # The usual cause is the inotify watch limit.
            hint = "To raise the inotify watch limit, run `sysctl fs.inotify.max_user_watches=1000000`"
            changes.put(CliError(f"cannot watch {', '.join(sorted(paths))}: {error}. {hint}"))
        finally:
            ready.set()

    def _record_change(self, path: str) -> bool:
        """Record the file's mtime and size, and return True if they changed since it was last handled."""
        try:
            status = os.lstat(path)
            state = (status.st_mtime_ns, status.st_size)
        except OSError:
            state = None
        has_changed = path not in self._file_stats or self._file_stats[path] != state
        self._file_stats[path] = state
        return has_changed

    def apply_changes(self, paths: Iterable[str]) -> None:
        """Sync, restart or rebuild the services affected by the changed paths."""
        for service, actions in plan_watch_actions(self._rules, paths).items():
            files = self._files.setdefault(service, {})
            files.update(actions.files)
            try:
                if actions.rebuild:
                    files.clear()
                    self._recreate_containers(service, "rebuilding")
                elif actions.restart:
                    self._recreate_containers(service, "restarting")
                else:
                    if actions.files:
                        self._synced.add(service)
                    self._sync(service, actions)
            except CliError as error:
                self._session.warn(error.message)  # continue with the other services
            self._session.out.flush()

    def _recreate_containers(self, service: str, action: str) -> None:
        """Recreate the service's containers from an image that includes the changed files."""
        self._session.print_line(f"{service}: {action}")
        self._session.out.flush()
        self._synced.discard(service)
        self._redeploy(service, self._files[service])
        self._refresh_containers(image_has_files=True)

    def _restart_crashed(self) -> None:
        """Redeploy crashed services with their changed files, because they have no container to sync to."""
        for name in sorted(self._synced):
            if self._containers.get(name):
                continue
            service = fetch_deployed_project(self._session, self._project).services.get(name)
            if service is None or is_stopped(service):
                continue
            tasks = self._session.client.list("/tasks", {"service": [service["ID"]]})
            image = service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]
            if any(
                task["Status"]["State"] == "failed" and task["Spec"]["ContainerSpec"]["Image"] == image
                for task in tasks
            ):
                self._recreate_containers(name, "restarting with the changed files")

    # -- containers ------------------------------------------------------------------------------------------
    def _refresh_containers(self, commands: tuple[Hook, ...] = (), *, image_has_files: bool = False) -> None:
        """Refresh the list of running containers, and sync earlier changes to the new ones.

        Skips the sync if `image_has_files` is set.
        """
        project = fetch_deployed_project(self._session, self._project)
        services = {rule.service for rule in self._rules} & project.services.keys()
        running: dict[str, list[str]] = {service: [] for service in services}
        for task in fetch_project_tasks(
            self._session, project, [ProjectTarget(service) for service in services]
        ):
            if task.is_running and task.container:
                running[task.service].append(task.container)
        for service, containers in running.items():
            previous = self._containers.get(service, ())
            self._containers[service] = tuple(containers)
            new_containers = [container for container in containers if container not in previous]
            if new_containers and self._files.get(service) and not image_has_files:
                self._copy_and_exec(new_containers, WatchActions(self._files[service], commands))

    def _sync(self, service: str, actions: WatchActions) -> None:
        """Sync changed files to the service's containers, run the exec hooks and print a summary."""
        started_at = time.monotonic()
        if not self._copy_and_exec(self._containers.get(service, ()), actions):
            # Some containers were replaced since the last poll.
            self._refresh_containers(actions.commands)
        elapsed_ms = (time.monotonic() - started_at) * 1000
        count = len(self._containers.get(service, ()))
        file_count = format_count(len(actions.files), "file")
        self._session.print_line(
            f"{service}: synced {file_count} to {format_count(count, 'container')} in {elapsed_ms:.0f} ms"
        )

    def _copy_and_exec(self, containers: Iterable[str], actions: WatchActions) -> bool:
        """Copy files to the containers and run the exec hooks. Return False if a container is no longer
        running.
        """
        # Propagate local deletions.
        existing = {
            container_path: path for container_path, path in actions.files.items() if os.path.lexists(path)
        }
        removed = [container_path for container_path in actions.files if container_path not in existing]
        container_ids = [*containers]
        for container_path, path in [*existing.items()] if container_ids else ():
            if os.path.isdir(path) and not os.path.islink(path):
                # The entry would reset the owner of an existing directory, or replace a link to one.
                with suppress(ApiError):
                    self._session.client.head(
                        f"/containers/{container_ids[0]}/archive", {"path": container_path}
                    )
                    del existing[container_path]
        with tempfile.NamedTemporaryFile() as archive:
            write_archive(archive, existing)
            archive.flush()

            def sync_container(container: str) -> bool:
                with self._session.open_client() as client, open(archive.name, "rb") as data:
                    try:
                        if existing:
                            path = f"/containers/{container}/archive"
                            client.stream(path, {"path": "/"}, method="PUT", body=iter_chunks(data)).close()
                        if removed:
                            exec_hook(
                                self._session,
                                client,
                                container,
                                Hook(command=["rm", "-rf", "--", *removed], user="0"),
                            )
                        for command in actions.commands:
                            for line in exec_hook(self._session, client, container, command).splitlines():
                                self._session.print_line(line)
                    except ApiError as error:
                        if error.status not in _CONTAINER_GONE_STATUSES:
                            raise
                        return False
                return True

            with ThreadPoolExecutor(max(len(container_ids), 1)) as executor:
                # Consume all results, so that short-circuiting does not hide an exception.
                return all([*executor.map(sync_container, container_ids)])


def write_archive(archive: IO[bytes], files: Mapping[str, str]) -> None:
    """Write a tar archive with root-owned entries. `files` maps container paths to local paths."""

    def reset_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid = entry.gid = 0
        entry.uname = entry.gname = ""
        return entry

    with tarfile.open(fileobj=archive, mode="w", format=tarfile.PAX_FORMAT) as tar:
        for container_path, path in files.items():
            try:
                tar.add(path, container_path.lstrip("/"), recursive=False, filter=reset_owner)
            except FileNotFoundError:
                continue  # deleted concurrently; the next event handles it
            except OSError as error:
                raise CliError(f"cannot read {path}: {error.strerror}") from error


def exec_hook(session: Session, client: Client, container: str, hook: Hook) -> str:
    """Run a command in a container, and return its output. Raises CliError if it fails."""
    command = hook.command or []
    request = {
        "Cmd": command,
        "AttachStdout": True,
        "AttachStderr": True,
        "User": hook.user,
        "Privileged": hook.privileged,
        "WorkingDir": hook.working_dir,
        "Env": [f"{name}={value}" for name, value in hook.environment.items() if value is not None],
    }
    exec_id = client.post(f"/containers/{container}/exec", request)["Id"]
    with client.hijack(f"/exec/{exec_id}/start", {"Detach": False, "Tty": False}) as output:
        raw_output = b"".join(text for _, text in iter_frames(output))
    text = raw_output.decode("utf-8", "replace").strip()
    if code := fetch_finished_exec(session, client, exec_id)["ExitCode"]:
        raise CliError(f"{' '.join(command)}: exit code {code}: {text}".rstrip(": "))
    return text
