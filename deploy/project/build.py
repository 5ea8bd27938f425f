"""Build a project's images on the connected node.

In addition to its Compose name, each image is tagged with its short ID: `shop-web:3f2a9c0d1b2e`. A service
therefore restarts only if its image changed, a rollback finds the previous image, and nodes can distinguish
builds. Nodes copy these images from each other without a registry.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import tempfile
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing

from client.connection.client import get_or_none
from client.context import ClientContext
from client.errors import CliError
from client.services.feature_gate import fetch_feature_level
from cluster.api.features import DEPLOYMENTS
from compose_specs.model import Build, Model, Service
from compose_specs.project import Project
from compose_specs.selecting import build_dependencies
from compose_specs.swarm.resources import FileReader
from stack_specs import images
from stack_specs.errors import FieldError
from stack_specs.names import NAMESPACE_LABEL

_BUILD_TAG = re.compile("[0-9a-f]{12}")
"""Matches a build tag, which is the short image ID."""
_PARALLEL_BUILDS = 4
_RETAINED_BUILDS = 2
"""Most recent builds per service that the node retains even if they were never deployed."""


def get_buildable_services(model: Model) -> dict[str, Service]:
    """Return the services that have a `build` section."""
    return {name: service for name, service in model.services.items() if service.build is not None}


def get_image_name(project: str, name: str, service: Service) -> str:
    """Return the service's `image`, or the Compose default PROJECT-SERVICE."""
    return service.image or f"{project}-{name}".lower()


def build_all(
    session: ClientContext,
    project: Project,
    selected: Mapping[str, Service],
    *,
    flags: Sequence[str] = (),
    all_platforms: bool = False,
    read: FileReader | None = None,
) -> dict[str, str]:
    """Build the selected services and return each one's image name with its build tag.

    `flags` are extra `shoal build` flags. `all_platforms` builds every entry in `platforms` instead of only
    the one to run. `read` reads secret files that cannot be used directly from disk, such as encrypted ones.
    """
    if not selected:
        return {}
    from deploy.project.build_order import group_builds  # noqa: PLC0415 - lazy import

    services = {**project.disabled, **project.model.services, **selected}
    built: dict[str, str] = {}
    ordered: dict[str, tuple[str, Build]] = {}

    def visit(name: str, dependents: tuple[str, ...]) -> None:
        if name in dependents:
            cycle = " -> ".join((*dependents, name))
            raise FieldError(
                ("services", name, "build", "additional_contexts"),
                f"circular build dependency: {cycle}",
                "remove one of the dependencies",
            )
        if name not in ordered:
            service = services[name]
            assert service.build is not None
            for dependency in build_dependencies(service):
                visit(dependency, (*dependents, name))
            ordered[name] = get_image_name(project.model.name, name, service), service.build

    def build(context: ClientContext, name: str) -> None:
        built[name] = _build_image(
            context, project, name, services[name], built, flags=flags, all_platforms=all_platforms, read=read
        )

    try:
        for name in selected:
            visit(name, ())
        for group in group_builds(ordered, _get_parallel_limit(session, project)):
            if len(group) == 1:
                build(session, group[0])
            else:
                _build_together(session, group, build)
    except FieldError as error:
        raise CliError(str(project.locate_error(error))) from error
    return {name: built[name] for name in selected}


def _get_parallel_limit(session: ClientContext, project: Project) -> int:
    """Return how many builds run at once. Over SSH, a build mostly waits for its dozens of round trips."""
    if not session.endpoint.address.startswith("ssh://"):
        return 1
    limit = project.environment.get("COMPOSE_PARALLEL_LIMIT", "")
    return int(limit) if limit.isdecimal() and int(limit) else _PARALLEL_BUILDS


def _build_together(
    session: ClientContext, names: Sequence[str], build: Callable[[ClientContext, str], None]
) -> None:
    """Run each build on its own connection, and raise the first error once all have ended."""
    forks = {name: session.fork() for name in names}
    errors: list[Exception] = []

    def run(name: str) -> None:
        try:
            with closing(forks[name]) as fork:
                build(fork, name)
        except Exception as error:  # noqa: BLE001 - raised in the calling thread
            errors.append(error)

    # Daemon threads, so that Ctrl+C ends the process. That closes the connections, which cancels the builds.
    threads = {name: threading.Thread(target=run, args=(name,), daemon=True) for name in names}
    for name, thread in threads.items():
        session.report_progress(f"Building {name}")
        thread.start()
    for name, thread in threads.items():
        thread.join()
        session.report_warnings({"Warnings": forks[name].warnings})
    if errors:
        raise errors[0]


def require_existing_builds(
    session: ClientContext, project: Project, selected: Mapping[str, Service]
) -> dict[str, str]:
    """Return each service's latest image without building. Raises CliError if a service was never built."""
    images_by_service = {}
    for name, service in selected.items():
        image = tag_latest_build(session, project, name, service)
        if image is None:
            raise CliError(f"no image has been built for service {name}. Omit --no-build to build it")
        images_by_service[name] = image
    return images_by_service


def dry_run_builds(
    session: ClientContext, project: Project, selected: Mapping[str, Service]
) -> dict[str, str]:
    """Report what would be built. Return each service's latest image, or its plain name if never built."""
    images_by_service = {}
    for name, service in selected.items():
        session.report_progress(f"Would build {name}")
        image = get_image_name(project.model.name, name, service)
        built = get_or_none(session.client, f"/images/{image}/json")
        images_by_service[name] = image if built is None else _with_build_tag(image, str(built["Id"]))
    return images_by_service


def has_build_tag(image: str) -> bool:
    return bool(_BUILD_TAG.fullmatch(image.rpartition(":")[2]))


def tag_latest_build(session: ClientContext, project: Project, name: str, service: Service) -> str | None:
    """Return the service's latest image with its build tag, or None if it was never built.

    Adds the build tag if another tool built the image.
    """
    return _tag_build(session, get_image_name(project.model.name, name, service))


def _tag_build(session: ClientContext, image: str) -> str | None:
    """Tag an image with its short ID and return the new name, or None if the node lacks the image."""
    built = get_or_none(session.client, f"/images/{image}/json")
    if built is None:
        return None
    # The regular tag moves with each build, so services use this immutable one.
    name = _with_build_tag(image, str(built["Id"]))
    if name not in (built.get("RepoTags") or ()):
        repository, _, tag = name.rpartition(":")
        session.client.post(f"/images/{built['Id']}/tag", None, {"repo": repository, "tag": tag})
    return name


def _with_build_tag(image: str, image_id: str) -> str:
    """Return the image name with its tag replaced by the short image ID."""
    repository = images.parse(image)._replace(tag="", digest="").familiar
    return f"{repository}:{image_id.removeprefix('sha256:')[:12]}"


def _build_image(
    session: ClientContext,
    project: Project,
    name: str,
    service: Service,
    built: Mapping[str, str],
    *,
    flags: Sequence[str] = (),
    all_platforms: bool = False,
    read: FileReader | None = None,
) -> str:
    """Build one image and return its name with the build tag. `built` holds its dependencies' images."""
    assert service.build is not None
    from client.builder.build import build_quietly  # noqa: PLC0415 - lazy import
    from client.plugins import find_plugin  # noqa: PLC0415 - lazy import
    from deploy.project import build_flags  # noqa: PLC0415 - lazy import

    image = get_image_name(project.model.name, name, service)
    secrets, env = build_flags.build_secret_flags(project, service.build, read)
    # Attestations contain timestamps, so every build would get a new ID and restart the service.
    env["BUILDX_NO_DEFAULT_ATTESTATIONS"] = "1"
    optional = build_flags.get_optional_flags(service.build)
    if optional and not find_plugin(session.config_dir, "buildx"):
        session.warn(
            f"WARNING: building {name} without {' '.join(optional)}: Docker's buildx plugin is not installed"
        )
        optional = []
    platforms = build_flags.select_platforms(service, project.environment, all_platforms=all_platforms)
    session.report_progress(f"Building {name}")
    with tempfile.TemporaryDirectory() as directory:
        arguments = [
            *build_flags.to_build_flags(service.build, built, directory),
            *secrets,
            *optional,
            *flags,
            *([f"--platform={','.join(platforms)}"] if platforms else []),
            f"--label={NAMESPACE_LABEL}={project.model.name}",  # lets `down --rmi` find the image
            *(f"--tag={image}", "--load", service.build.context),
        ]
        with closing(session.fork(env)) as builder:
            try:
                build_quietly(builder, arguments)
            finally:
                session.report_warnings({"Warnings": builder.warnings})
    # Look up the ID by name: with the containerd image store, older buildx versions report a different
    # digest.
    tagged = _tag_build(session, image)
    if tagged is None:
        raise CliError(
            f"cannot use the image for service {name}: the builder did not load {image} onto the node"
        )
    repository, _, tag = tagged.rpartition(":")
    _prune_old_builds(session, repository, keep=tag)
    return tagged


def build_image_with_files(
    session: ClientContext, project: Project, name: str, image: str, files: Mapping[str, str]
) -> str:
    """Build an image that layers `files` on top of `image`. `files` maps container paths to local paths."""
    with tempfile.TemporaryDirectory() as directory:
        lines, removed = [f"FROM {image}"], []
        for target, path in files.items():
            # Propagate local deletions to the image.
            if not os.path.lexists(path):
                removed.append(target)
                continue
            copy = f"{directory}/files{target}"
            os.makedirs(os.path.dirname(copy), exist_ok=True)
            shutil.copy2(path, copy, follow_symlinks=False)
        if len(removed) < len(files):
            lines.append("COPY files/ /")
        if removed:
            lines.append(f"RUN {json.dumps(['rm', '-rf', '--', *removed])}")
        settings = Build(context=directory, dockerfile_inline="\n".join(lines))
        # Use a separate name so that `--no-build` never picks up this image.
        return _build_image(session, project, f"{name}-watched", Service(build=settings), {})


def _prune_old_builds(session: ClientContext, repository: str, *, keep: str) -> None:
    """Remove all but the most recent builds from this node. The daemon refuses those that are needed."""
    # This daemon has revisions, but does not protect their images. Its leader cleans up after a deployment.
    if fetch_feature_level(session.client) == DEPLOYMENTS.level:
        return
    tagged = session.client.list("/images/json", {"reference": [repository]})
    builds = []
    for image in tagged:
        short_id = str(image["Id"]).removeprefix("sha256:")[:12]
        # Only touch build tags. Other tags belong to the user.
        if f"{repository}:{short_id}" in (image.get("RepoTags") or ()):
            builds.append((int(image["Created"]), short_id))
    others = [tag for _, tag in sorted(builds, reverse=True) if tag != keep]
    # `keep` counts toward the limit.
    for tag in others[_RETAINED_BUILDS - 1 :]:
        try:
            session.client.delete(f"/images/{repository}:{tag}")
        except CliError:
            continue  # needed by a container, a service or a revision
