"""What `up` does with deployed services besides deploying the files.

--no-recreate starts and scales them as they are, and --renew-anon-volumes deletes their anonymous volumes.
Each is a step between the confirmation of the plan and its commit.
"""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial

from shoal.cli.project import failures
from shoal.cli.project.data_loss import confirm_data_loss, describe_volumes
from shoal.cli.services.outages import send_confirmed
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import CliError
from shoal.client.flags.parser import Flags, ParsedArguments
from shoal.deploy.deployed import (
    DeployedProject,
    ProjectTarget,
    ProjectTask,
    fetch_deployed_project,
    fetch_project_tasks,
)
from shoal.deploy.pending import PendingDeployment
from shoal.deploy.plan import ApplyResult
from shoal.deploy.planner.exited_services import needs_restart
from shoal.deploy.progress import Target, WaitOptions
from shoal.deploy.project import lifecycle, removal
from shoal.deploy.project.render import UpOptions
from shoal.deploy.service_order import get_dependencies, with_dependencies
from shoal_common.api.services import replicas
from shoal_common.api.stacks.project_data import build_stopped_spec
from shoal_common.text.suggestion import Suggestion
from stack_specs.compose.model import Service
from stack_specs.compose.project import Project
from stack_specs.names import anonymous_volume_name

_ONE_TIME_WORDS = re.compile(r"(^|[-_.])(migrat|(seed|init|setup)($|[-_.]))")


def select_services(project: Project, parsed: ParsedArguments) -> tuple[str, ...]:
    """Return the services that the command applies to, including dependencies."""
    return (parsed.flags.is_enabled("no-deps") and parsed.args) or tuple(project.model.services)


def select_recreated(project: Project, parsed: ParsedArguments) -> tuple[str, ...]:
    """Return the services whose containers the flags replace, even if nothing has changed."""
    flags = parsed.flags
    is_forced = flags.is_enabled("force-recreate") or flags.is_enabled("renew-anon-volumes")
    return tuple(
        name
        for name in select_services(project, parsed)
        if (is_forced if not parsed.args or name in parsed.args else flags.is_enabled("always-recreate-deps"))
    )


def is_test_run(flags: Flags) -> bool:
    aborts = flags.is_enabled("abort-on-container-exit") or flags.is_enabled("abort-on-container-failure")
    return flags.is_enabled("exit-code-from") or (aborts and not flags.has_any("detach", "wait"))


def find_reruns(project: DeployedProject, selected: Collection[str], flags: Flags) -> list[str]:
    """Return the jobs that a test run repeats, and their stopped dependents.

    A version that has already run would not wait for the job.
    """
    services = {name: project.services[name] for name in selected if name in project.services}
    jobs = {
        name
        for name, service in services.items()
        if service.get("JobStatus")
        and (name == flags.text("exit-code-from") or not (service.get("Shoal") or {}).get("Schedule"))
    }
    return [
        name
        for name, service in services.items()
        if name in jobs or (lifecycle.is_stopped(service) and jobs & get_dependencies(project, name).keys())
    ]


def plan_step(
    session: Session, project: Project, parsed: ParsedArguments, options: UpOptions
) -> Resumption | VolumeRenewal | None:
    if parsed.flags.is_enabled("no-recreate") and not options.policies.no_start:
        return Resumption(session, project, parsed, options.scale)
    if parsed.flags.is_enabled("renew-anon-volumes"):
        return VolumeRenewal(session, project, select_recreated(project, parsed))
    return None


class Resumption:
    """Starts and scales deployed services without replacing a running container."""

    def __init__(
        self, session: Session, project: Project, parsed: ParsedArguments, scale: Mapping[str, int]
    ) -> None:
        self._session, self._flags = session, parsed.flags
        deployed, selected = (
            fetch_deployed_project(session, project.model.name),
            select_services(project, parsed),
        )
        ordered = with_dependencies(deployed, deployed.services)
        self._services = {name: service for name, service in ordered.items() if name in selected}
        tasks = fetch_project_tasks(session, deployed, [ProjectTarget(name) for name in self._services])
        reruns = find_reruns(deployed, selected, parsed.flags) if is_test_run(parsed.flags) else ()
        self._specs = {}
        for name, service in self._services.items():
            own = [task for task in tasks if task.service == name]
            is_down = name in reruns or needs_restart(service, own)
            if is_down and any(task.is_running for task in own):
                session.warn(f"! {name}: --no-recreate restarts no replica while another one is running")
                is_down = False
            spec = (lifecycle.build_restarted_spec if is_down else lifecycle.build_started_spec)(
                service["Spec"]
            )
            if "Replicated" in spec["Mode"] and (
                name in scale or not (service.get("Shoal") or {}).get("Autoscale")
            ):
                spec["Mode"]["Replicated"]["Replicas"] = scale.get(
                    name, _count_replicas(project.model.services[name])
                )
            # In Compose, added replicas run the new version, which scripts use for rolling releases.
            if _get_replicas(spec) > _get_replicas(lifecycle.build_started_spec(service["Spec"])):
                session.warn(
                    f"! {name}: with --no-recreate, new replicas get the deployed image and settings. To "
                    "deploy a new version, omit that flag"
                )
            if spec != service["Spec"]:
                self._specs[name] = spec

    def show(self) -> None:
        for name, spec in self._specs.items():
            count = (spec["Mode"].get("Replicated") or {}).get("Replicas")
            self._session.print_line(
                f"~ service  {name}  {'starts' if count is None else f'replicas: {count}'}"
            )

    @contextmanager
    def apply(self) -> Iterator[Mapping[str, Target]]:
        """Yield the services to wait for."""
        for name, spec in self._specs.items():
            update = partial(lifecycle.update_service_spec, self._session, self._services[name], spec)
            send_confirmed(self._session, self._flags, update, self._services[name])
        yield {
            name: Target.after(service) if name in self._specs else Target(service["ID"])
            for name, service in self._services.items()
        }


def _count_replicas(service: Service) -> int:
    counts = (service.deploy.replicas if service.deploy else None, service.scale, 1)
    return next(count for count in counts if count is not None)


class VolumeRenewal:
    """Removes the services' containers, and deletes their anonymous volumes."""

    def __init__(self, session: Session, local: Project, names: Collection[str]) -> None:
        """Raises CliError if another service mounts one of the volumes, or more than they would be lost."""
        project = local.model.name
        self._session, self._project = session, fetch_deployed_project(session, project, with_runs=True)
        # A file can keep the data of an anonymous volume by declaring a volume of that name.
        declared = {volume.name for volume in local.model.volumes.values()}
        volumes = removal.fetch_anonymous_volumes(session, project, names)
        self._volumes = [volume for volume in volumes if volume.name not in declared]
        self._unlisted = [volume for volume in self._volumes if not is_listed_volume(local, volume.name)]
        doomed = {volume.name for volume in self._volumes}
        self._users = [
            name
            for name in (self._project.services if doomed else ())
            if doomed & removal.fetch_used_volume_names(session, self._project, [name], self._volumes)
        ]
        if others := [name for name in self._users if name not in names]:
            raise CliError(
                f"cannot renew anonymous volumes that are shared with {', '.join(others)}. Recreate or "
                "remove those services too"
            )
        if session.is_partial:
            raise CliError("cannot renew anonymous volumes while a node is unreachable. Nothing was changed")
        services = self._project.services
        self._removed = [name for name in self._users if "Replicated" not in services[name]["Spec"]["Mode"]]
        if self._removed and removal.ends_history(session, project, self._removed):
            raise CliError(
                f"renewing these volumes would remove {', '.join(self._removed)}, and with that the "
                f"rollback history. To accept that, first run `{Suggestion('down -v', *self._removed)}`"
            )

    def show(self) -> None:
        for volume in self._volumes:
            self._session.print_line(f"- volume   {describe_volumes([volume])}")
        for name in self._removed:
            self._session.warn(f"! {name} is removed first, so a rollback by one revision omits it")

    @contextmanager
    def apply(self) -> Iterator[Mapping[str, Target]]:
        """If the deployment is not committed, the services get their replicas back."""
        session, project = self._session, self._project
        # A script means to discard what the file lists, but may not know of a database image's VOLUME.
        doubtful = self._volumes if session.is_terminal else self._unlisted
        confirm_data_loss(session, doubtful, assume_yes=session.assume_yes)
        specs = {name: project.services[name]["Spec"] for name in self._users}
        replicated = [name for name, spec in specs.items() if "Replicated" in spec["Mode"]]
        try:
            lifecycle.stop_services(session, project, replicated)
            # A stopped service keeps its containers, unlike one without replicas.
            for name in replicated:
                spec = lifecycle.build_started_spec(specs[name])
                self._update(name, {**spec, "Mode": {"Replicated": {"Replicas": 0}}})
            removal.remove_services(session, project, self._removed)
            removal.remove_service_volumes(session, project.name, specs, self._volumes)
            # The managers would record zero replicas as a manual change, which a rollback would restore.
            for name in replicated:
                self._update(name, build_stopped_spec(specs[name]))
            yield {}
        except CliError, KeyboardInterrupt:
            for name in replicated:
                with suppress(CliError):
                    self._update(name, specs[name])
            raise

    def _update(self, name: str, spec: Json) -> None:
        """Update a service, unless a deployment has started it again."""
        service = self._session.client.get(f"/services/{self._project.services[name]['ID']}")
        if not service["Spec"]["Mode"]["Replicated"].get("Replicas"):
            lifecycle.update_service_spec(self._session, service, spec)


def is_listed_volume(project: Project, volume: str) -> bool:
    """Return True for an anonymous volume that the files declare, as in `volumes: [/app/node_modules]`."""
    for name, service in project.model.services.items():
        owner = f"{project.model.name}_{name}"
        replica = volume.removeprefix(f"{owner}.").partition("_")[0]
        for mount in service.volumes:
            first = anonymous_volume_name(project.model.name, name, mount.target)
            later = replicas.anonymous_volume_name(owner, replica, mount.target)
            if mount.type == "volume" and not mount.source and volume in (first, later):
                return True
    return False


def check_main_services(session: Session, project: Project, names: Collection[str]) -> None:
    """Raise CliError if a sidecar would wait for a container that neither exists nor is selected."""
    for name in names:
        service = project.model.services[name]
        for namespace, mode in (
            ("network", service.network_mode),
            ("pid", service.pid),
            ("ipc", service.ipc),
        ):
            kind, _, main = (mode or "").partition(":")
            if kind != "service" or main in names:
                continue
            deployed = fetch_deployed_project(session, project.model.name)
            targets = [ProjectTarget(main)] if main in deployed.services else []
            if all(task.is_finished for task in fetch_project_tasks(session, deployed, targets)):
                raise CliError(
                    f"cannot share {namespace} namespace with service {main}: container missing. To start it "
                    f"with {name}, omit --no-deps"
                )


def wait_until_created(
    session: Session, pending: PendingDeployment, result: ApplyResult, earlier: Sequence[Json]
) -> None:
    """Wait until the containers that --no-start replaces have stopped, and the files have arrived."""
    project = fetch_deployed_project(session, pending.plan.stack)
    planned = {service.key for service in pending.plan.services}
    stopped = {
        service["ID"]: name
        for name, service in project.services.items()
        if name in planned and lifecycle.is_stopped(service)
    }
    if stopped:
        targets = {name: Target(key) for key, name in stopped.items()}
        options = (
            WaitOptions(stack=project.name, revision=result.revision) if result.changed else WaitOptions()
        )
        failures.wait_until_running(session, project.name, targets, options)
    tasks = [ProjectTask("", "", task) for task in earlier if task["ServiceID"] in stopped]
    lifecycle.wait_for_tasks_to_exit(session, project, tasks)
    removal.wait_for_removed_replicas(session, project.name, earlier)
    for request in pending.manifest.objects.services:
        service = project.services.get(request.stack_name) if request.stack_name in planned else None
        if (
            service
            and service["ID"] not in stopped
            and _get_replicas(request.body) > _get_replicas(service["Spec"])
        ):
            session.warn(f"! {request.stack_name} is running, so only `{Suggestion('up')}` adds its replicas")


def _get_replicas(spec: Json) -> int:
    return int(((spec.get("Mode") or {}).get("Replicated") or {}).get("Replicas") or 0)


def report_unfinished(session: Session, project: Project, pending: PendingDeployment) -> None:
    """Name the services that seem to run once, such as a migration, and whose result is still open."""
    services, planned = project.model.services, {service.key for service in pending.plan.services}
    needed = {name for service in services.values() for name in service.depends_on}
    names = [
        name
        for name, service in services.items()
        if name in planned - needed
        and not (service.ports or service.expose or service.healthcheck)
        and (service.restart == "no" or _ONE_TIME_WORDS.search(name))
    ]
    if not names:
        return
    with suppress(CliError):  # the outcome is already known
        deployed = fetch_deployed_project(session, project.model.name)
        running = dict.fromkeys(
            task.service
            for task in fetch_project_tasks(session, deployed, deployed.resolve_targets(names))
            if task.is_running and (task.task["Spec"].get("RestartPolicy") or {}).get("Condition") == "none"
        )
        if running:
            session.warn(
                f"! {', '.join(running)}: still running, and not restarted after an exit. For the result of "
                f"a one-time task, run `{Suggestion('project wait', *running)}`"
            )
