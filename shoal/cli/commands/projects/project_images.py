"""Image commands for Compose projects: `project build`, `pull` and `push`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from msgspec.structs import replace

from shoal.cli.commands.projects.project import PROJECT_FLAGS, load_project
from shoal.cli.framework.command import Command
from shoal.cli.session import Session
from shoal.client.connection.client import get_or_none
from shoal.client.errors import CliError
from shoal.client.flags import values
from shoal.client.flags.parser import LIST, MAP, SWITCH, TEXT, Flag, ParsedArguments
from shoal.client.images.pull_push import pull_for_next_up
from shoal.deploy.project import build as building
from shoal.deploy.project.built_images import find_latest_builds, push_build
from shoal.deploy.project.published_images import is_published, is_pullable
from stack_specs.compose.model import Service
from stack_specs.compose.project import Project


def _pull(session: Session, parsed: ParsedArguments) -> None:
    """Pull service images for use by the next `up`."""
    flags = parsed.flags
    project = load_project(session, flags, parsed.args)
    images = []
    for name, service in project.model.services.items():
        is_selected = not parsed.args or name in parsed.args or flags.is_enabled("include-deps")
        if not is_selected or not is_pullable(service):
            continue
        # An image that can be built may not exist in any registry.
        if service.build is not None and (
            flags.is_enabled("ignore-buildable") or not is_published(session, service.image)
        ):
            continue
        is_present = flags.text("policy") == "missing" and get_or_none(
            session.client, f"/images/{service.image}/json"
        )
        if not is_present:
            images.append(service.image)
    out = None if flags.is_enabled("quiet") else session.err
    _transfer_images(
        session,
        "Pulling",
        images,
        lambda image: pull_for_next_up(session, image, out),
        ignore_failures=flags.is_enabled("ignore-pull-failures"),
    )


def _push(session: Session, parsed: ParsedArguments) -> None:
    flags = parsed.flags
    project = load_project(session, flags, parsed.args)
    selected = () if flags.is_enabled("include-deps") else parsed.args
    services = building.get_buildable_services(project.model)
    services = {name: service for name, service in services.items() if not selected or name in selected}
    _push_built_images(
        session,
        project,
        find_latest_builds(session, project, services),
        is_quiet=flags.is_enabled("quiet"),
        ignore_failures=flags.is_enabled("ignore-push-failures"),
    )


def _push_built_images(
    session: Session,
    project: Project,
    builds: Mapping[str, str | None],
    *,
    is_quiet: bool,
    ignore_failures: bool = False,
) -> None:
    """Push each service's build, if it has one, under the service's image name."""
    images = {
        building.get_image_name(project.model.name, name, project.model.services[name]): build
        for name, build in builds.items()
    }
    out = None if is_quiet else session.err
    _transfer_images(
        session,
        "Pushing",
        images,
        lambda name: push_build(session, name, images[name], out),
        ignore_failures=ignore_failures,
    )


def _transfer_images(
    session: Session,
    action: str,
    images: Iterable[str],
    transfer: Callable[[str], None],
    *,
    ignore_failures: bool,
) -> None:
    """Pull or push every image, then raise CliError if any failed, unless `ignore_failures` is set."""
    errors = []
    for image in dict.fromkeys(images):
        session.warn(f"{action} {image}")
        try:
            transfer(image)
        except CliError as error:
            errors.append(f"{image}: {error.message}")
    if errors and not ignore_failures:
        raise CliError("\n".join(errors))


def _build(session: Session, parsed: ParsedArguments) -> None:
    """Build service images, as `up` also does."""
    flags = parsed.flags
    project = load_project(session, flags, parsed.args)
    services = building.get_buildable_services(project.model)
    if parsed.args and not flags.is_enabled("with-dependencies"):
        services = {name: service for name, service in services.items() if name in parsed.args}
    if not services:
        session.warn("No services to build")
    services = {
        name: _add_build_args(service, flags.get_list("build-arg")) for name, service in services.items()
    }
    build_flags = [f"--{name}" for name in ("no-cache", "pull") if flags.is_enabled(name)]
    build_flags += [
        f"--{name}={flags.text(name)}" for name in ("builder", "provenance", "sbom") if name in flags
    ]
    build_flags += [f"--ssh={key}" for key in flags.get_list("ssh")]
    builds = building.build_all(session, project, services, flags=build_flags, all_platforms=True)
    if flags.is_enabled("push"):
        _push_built_images(session, project, builds, is_quiet=flags.is_enabled("quiet"))


def _add_build_args(service: Service, build_args: Sequence[str]) -> Service:
    """Return a copy of the service with additional build arguments."""
    assert service.build is not None
    return replace(
        service,
        build=replace(service.build, args={**service.build.args, **values.parse_key_values(build_args)}),
    )


# -- command definitions -------------------------------------------------------------------------------------
_BUILDX_HINT = "run `docker compose build` with this flag, then `<up --no-build>`"
pull = Command(
    "pull",
    _pull,
    help="Pull service images for the next `up`",
    arguments="[SERVICE...]",
    flags=(
        *PROJECT_FLAGS,
        Flag("ignore-buildable", SWITCH, "Skip images that can be built"),
        Flag("ignore-pull-failures", SWITCH, "Continue if an image cannot be pulled"),
        Flag("include-deps", SWITCH, "Include service dependencies"),
        Flag("policy", TEXT, "Pull policy: missing or always", complete="missing|always"),
        Flag("quiet", SWITCH, "Suppress progress output", short="q"),
    ),
)
push_ = Command(
    "push",
    _push,
    help="Push the project's built images",
    arguments="[SERVICE...]",
    flags=(
        *PROJECT_FLAGS,
        Flag("ignore-push-failures", SWITCH, "Continue if an image cannot be pushed"),
        Flag("include-deps", SWITCH, "Include service dependencies"),
        Flag("quiet", SWITCH, "Suppress progress output", short="q"),
    ),
)
build = Command(
    "build",
    _build,
    help="Build service images",
    arguments="[SERVICE...]",
    flags=(
        *PROJECT_FLAGS,
        Flag("build-arg", MAP, "Set build arguments"),
        Flag("builder", TEXT, "Name of the buildx builder"),
        Flag("no-cache", SWITCH, "Build without using the cache"),
        Flag("provenance", TEXT, "Provenance attestation to add (e.g. mode=max)"),
        Flag("pull", SWITCH, "Pull newer base images if available"),
        Flag("push", SWITCH, "Push the images after building"),
        Flag("quiet", SWITCH, "Suppress progress output (always enabled)", short="q", hidden=True),
        Flag("sbom", TEXT, "SBOM attestation to add (e.g. true)"),
        Flag("ssh", LIST, "SSH agent or keys to expose to the build (default or ID=KEY)"),
        Flag("with-dependencies", SWITCH, "Include service dependencies"),
    ),
    hints=dict.fromkeys(("check", "memory", "m", "print"), _BUILDX_HINT),
)
