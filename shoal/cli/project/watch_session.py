"""Setup of `develop.watch` for `project watch` and `up --watch`, including rebuilds and redeploys."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from contextvars import copy_context
from pathlib import Path
from threading import Event, Thread

from msgspec.structs import replace

from shoal.cli.project.failures import ServicesNotRunning
from shoal.cli.project.rollout import deploy_and_wait
from shoal.cli.project.watch_rules import build_watch_rules
from shoal.cli.project.watcher import ProjectWatcher
from shoal.cli.session import Session
from shoal.client.builder.context import read_dockerignore
from shoal.client.errors import CliError
from shoal.client.waiting import WaitLimit
from shoal.deploy.pending import RenderedStack
from shoal.deploy.plan import REPLICA_OUTAGE, STALE_VALUES, UNREACHABLE_DATA, UNUSED_DATA
from shoal.deploy.project import build, built_images
from shoal.deploy.project.build_tags import Holds
from shoal.deploy.project.image_uploads import upload_builds
from shoal.deploy.project.published_images import use_published_images
from shoal.deploy.project.render import COMPOSE_POLICIES, UpOptions
from shoal.deploy.project.stored_values import fetch_stored_keys
from stack_specs.compose.model import Build
from stack_specs.compose.project import Project


def create_project_watcher(
    session: Session,
    project: Project,
    keep_deployed: Callable[[RenderedStack], RenderedStack] = lambda rendered: rendered,
    *,
    reload: Callable[[Session], Project] | None = None,
) -> ProjectWatcher:
    """Create a watcher for the project's `develop.watch` rules. Raises CliError if there are none.

    `reload` loads the project again after its stored variables have changed.
    """
    dockerignores = {}
    for service in project.model.services.values():
        if service.build is not None and Path(service.build.context).is_dir():
            dockerignores[service.build.context] = read_dockerignore(
                service.build.context, service.build.dockerfile or "Dockerfile"
            )
    rules = build_watch_rules(project.model, dockerignores)
    if not rules:
        raise CliError(
            "no service defines watch rules. Add a `develop` section, for example: develop: {watch: "
            "[{path: ./src, target: /app/src, action: sync}]}"
        )

    def redeploy(name: str, files: Mapping[str, str]) -> None:
        nonlocal project
        session.assume_yes = False  # --yes approved the first deployment, not what may happen hours later
        if session.wait_limit:  # it applies to each deployment
            session.wait_limit = WaitLimit(session.wait_limit.seconds)
        if reload is not None and _has_outdated_values(session, project):
            session.stored_values.pop(project.model.name, None)
            latest = reload(session)
            if latest.model.name != project.model.name or project.model.services.keys() - {
                *latest.model.services
            }:
                raise CliError("the project's name or services have changed. Start watching again")
            project = latest
        with closing(Holds(session)) as holds:
            build_and_deploy(name, files, holds)

    def build_and_deploy(name: str, files: Mapping[str, str], holds: Holds) -> None:
        service = project.model.services[name]
        if files:
            base_image = _resolve_base_image(session, project, name)
            image = build.build_image_with_files(session, project, name, base_image, files, holds=holds)
        else:
            (image,) = build.build_all(session, project, {name: service}, holds).values()
        # Mark the image as locally built. It is in no registry, so nodes must fetch it from each other.
        built_service = replace(service, build=service.build or Build())
        services = {**project.model.services, name: built_service}
        updated_project = replace(project, model=replace(project.model, services=services))
        # Force a recreate: the service must restart even if the image is unchanged.
        options = UpOptions(replace(COMPOSE_POLICIES, only=(name,), recreate=(name,)))
        try:
            # Watching publishes every edit, so it does not ask about services that share the files.
            deploy_and_wait(
                session,
                updated_project,
                upload_builds(session, project.model.name, {name: image}),
                options,
                prompts=(UNREACHABLE_DATA, UNUSED_DATA, REPLICA_OUTAGE, STALE_VALUES),
                keep_deployed=keep_deployed,
            )
        except ServicesNotRunning as error:
            session.warn(error.cause)

    return ProjectWatcher(session, project.model.name, rules, redeploy)


def _has_outdated_values(session: Session, project: Project) -> bool:
    stored = fetch_stored_keys(session.client, project.model.name)
    return bool(stored.keys) if project.stored is None else stored.change_id != project.stored.change_id


def _resolve_base_image(session: Session, project: Project, name: str) -> str:
    """Return the service's image without the layer of synced files."""
    service = use_published_images(session, project).model.services[name]
    if service.build is None:
        return service.image
    return built_images.require_existing_builds(session, project, {name: service})[name]


@contextmanager
def watch_in_background(
    session: Session, project: Project, reload: Callable[[Session], Project]
) -> Iterator[None]:
    """Sync file changes to the containers for the duration of the block."""
    # Use a separate session, because logs are streamed concurrently.
    watch_session = session.clone(out=session.out, err=session.err)
    watcher, stop = create_project_watcher(watch_session, project, reload=reload), Event()

    def run() -> None:
        try:
            watcher.run(stop)
        except CliError as error:
            watch_session.warn(error.message)

    Thread(target=copy_context().run, args=(run,), daemon=True).start()
    try:
        yield
    finally:
        stop.set()
