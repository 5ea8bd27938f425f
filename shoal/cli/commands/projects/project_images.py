"""Image commands for Compose projects: `project build`, `pull` and `push`."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, nullcontext
from io import StringIO

from shoal.cli.commands.projects.project import PROJECT_FLAGS, load_project
from shoal.cli.framework.command import Command
from shoal.cli.session import Session
from shoal.client.connection.client import get_or_none
from shoal.client.errors import CliError
from shoal.client.flags.parser import LIST, MAP, SWITCH, TEXT, Flag, Flags, FlagType, ParsedArguments
from shoal.client.images.pull_push import pull_for_next_up
from shoal.deploy.project import build as building
from shoal.deploy.project.built_images import find_latest_builds, push_build
from shoal.deploy.project.published_images import is_published, is_pullable, share_builds
from shoal_common.api.images.image_gc import normalize_image_name
from shoal_common.text.images import with_default_tag
from stack_specs.compose.model import Service
from stack_specs.compose.normalizing import resolve_assignments
from stack_specs.compose.project import Project


def _pull(session: Session, parsed: ParsedArguments) -> None:
    """Pull service images for use by the next `up`."""
    parsed = _drop_parallel_limit(parsed)
    flags = parsed.flags
    project = share_builds(load_project(session, flags, parsed.args, needs_manager=False))
    if flags.text("policy") not in ("", "missing", "always"):
        session.warn(f"WARNING: --policy {flags.text('policy')} is ignored: expected missing or always")
    platforms = {
        image: service.platform
        for name, service in project.model.services.items()
        if not parsed.args or name in parsed.args or flags.is_enabled("include-deps")
        for image in _select_pulled_images(session, project, service, flags)
    }
    out = None if flags.is_enabled("quiet") else session.err
    _transfer_images(
        session,
        "Pulling",
        platforms,
        lambda image: pull_for_next_up(session, image, out, platform=platforms[image]),
        is_quiet=out is None,
        ignore_failures=flags.is_enabled("ignore-pull-failures"),
    )


def _select_pulled_images(
    session: Session, project: Project, service: Service, flags: Flags
) -> Iterator[str]:
    """Yield the images of a service and its hooks that `pull` fetches."""
    built = {
        normalize_image_name(building.get_image_name(project.model.name, name, other))
        for name, other in {**project.disabled, **project.model.services}.items()
        if other.build is not None
    }
    images = {
        hook.image: normalize_image_name(hook.image) in built
        for hook in service.pre_start
        if hook.image != service.image and service.pull_policy != "never"
    }
    if is_pullable(service):
        images[service.image] = service.build is not None
    for image, is_buildable in images.items():
        # An image that can be built may not exist in any registry.
        if is_buildable and (flags.is_enabled("ignore-buildable") or not is_published(session, image)):
            continue
        # As in Compose, `pull_policy: missing` doesn't apply to the `latest` tag.
        default = "" if with_default_tag(image).endswith(":latest") else service.pull_policy
        if flags.text("policy", default) != "missing" or not get_or_none(
            session.client, f"/images/{image}/json"
        ):
            yield image


def _push(session: Session, parsed: ParsedArguments) -> None:
    flags = parsed.flags
    project = load_project(session, flags, parsed.args, needs_manager=False)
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
    """Push each service's build, if it has one, under its `image` and `build.tags`."""
    images: dict[str, str | None] = {}
    for name, image in builds.items():
        service = project.model.services[name]
        if service.image and service.build is not None:
            images |= dict.fromkeys((service.image, *service.build.tags), image)
        else:
            session.warn(f"Not pushing {name}: it has no `image`")
    out = None if is_quiet else session.err
    _transfer_images(
        session,
        "Pushing",
        images,
        lambda name: push_build(session, name, images[name], out),
        is_quiet=is_quiet,
        ignore_failures=ignore_failures,
    )


def _transfer_images(
    session: Session,
    action: str,
    images: Iterable[str],
    transfer: Callable[[str], None],
    *,
    is_quiet: bool,
    ignore_failures: bool,
) -> None:
    """Pull or push every image, then raise CliError if any failed, unless `ignore_failures` is set."""
    errors = []
    for image in dict.fromkeys(images):
        if not is_quiet:
            session.warn(f"{action} {image}")
        try:
            transfer(image)
        except CliError as error:
            errors.append(f"{image}: {error.message}")
    if errors and not ignore_failures:
        raise CliError("\n".join(errors))
    for message in errors:
        session.warn(f"WARNING: {message}")


def _build(session: Session, parsed: ParsedArguments) -> None:
    """Build service images, as `up` also does."""
    parsed = _drop_parallel_limit(parsed)
    flags = parsed.flags
    if "memory" in flags:
        session.warn("WARNING: --memory is ignored, because BuildKit does not support it")
    project = load_project(session, flags, parsed.args, needs_manager=False)
    services = building.get_buildable_services(project.model)
    if parsed.args and not flags.is_enabled("with-dependencies"):
        services = {name: service for name, service in services.items() if name in parsed.args}
    if not services:
        session.warn("No services to build")
    arguments = resolve_assignments(flags.get_list("build-arg"), project.environment)
    build_flags = [f"--{name}" for name in ("no-cache", "pull") if flags.is_enabled(name)]
    build_flags += [
        f"--{name}={flags.text(name)}" for name in ("builder", "provenance", "sbom") if name in flags
    ]
    build_flags += [f"--ssh={key}" for key in flags.get_list("ssh")]
    is_quiet = flags.is_enabled("quiet")
    with (
        closing(session.clone(out=StringIO(), err=session.err))
        if is_quiet
        else nullcontext(session) as builder
    ):
        builds = building.build_all(
            builder, project, services, flags=build_flags, all_platforms=True, arguments=arguments
        )
    if flags.is_enabled("push"):
        _push_built_images(session, project, builds, is_quiet=is_quiet)


def _drop_parallel_limit(parsed: ParsedArguments) -> ParsedArguments:
    """Accept `--parallel 4` as other commands do, although the flag takes no value here."""
    if parsed.flags.text("parallel") != "true":
        return parsed
    return parsed._replace(args=tuple(word for word in parsed.args if not word.isdecimal()))


# -- command definitions -------------------------------------------------------------------------------------
_IGNORED = "Ignored, for Compose compatibility"
# In `build --parallel web`, the last word is a service.
_FLAGS = tuple(
    flag._replace(kind=FlagType("", is_boolean=True)) if flag.name == "parallel" else flag
    for flag in PROJECT_FLAGS
)
pull = Command(
    "pull",
    _pull,
    help="Pull service images for the next `up`",
    arguments="[SERVICE...]",
    flags=(
        *_FLAGS,
        Flag("no-parallel", SWITCH, _IGNORED, hidden=True),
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
        *_FLAGS,
        *(Flag(name, SWITCH, _IGNORED, hidden=True) for name in ("compress", "force-rm", "no-rm")),
        Flag("memory", TEXT, _IGNORED, short="m", hidden=True),
        Flag("build-arg", MAP, "Set build arguments"),
        Flag("builder", TEXT, "Name of the buildx builder"),
        Flag("no-cache", SWITCH, "Build without using the cache"),
        Flag("provenance", TEXT, "Provenance attestation to add (e.g. mode=max)"),
        Flag("pull", SWITCH, "Pull newer base images if available"),
        Flag("push", SWITCH, "Push the images after building"),
        Flag("quiet", SWITCH, "Suppress progress output", short="q"),
        Flag("sbom", TEXT, "SBOM attestation to add (e.g. true)"),
        Flag("ssh", LIST, "SSH agent or keys to expose to the build (default or ID=KEY)"),
        Flag("with-dependencies", SWITCH, "Include service dependencies"),
    ),
)
