"""Conversion of a Compose `build` section to `shoal build` flags."""

import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from shoal.client.builder.context import MAX_DOCKERFILE_BYTES, default_dockerfile, is_remote_context
from shoal.client.builder.dockerfile import replace_images
from shoal.client.util.files import read_path
from shoal_common.api.images.image_gc import normalize_image_name
from stack_specs.compose.model import Build, Service
from stack_specs.compose.project import Project
from stack_specs.compose.swarm.resources import FileReader
from stack_specs.conversion.file_data import read_data
from stack_specs.errors import FieldError
from stack_specs.syntax.limits import SizeBudget, read_limited


def to_build_flags(build: Build, built_images: Mapping[str, str], directory: str) -> Iterator[str]:
    """Yield the flags for a build.

    `built_images` maps services to their images. An inline Dockerfile is written to `directory`.
    """
    if build.dockerfile_inline:
        path = Path(directory, "Dockerfile")
        path.write_text(build.dockerfile_inline, encoding="utf-8")
        yield f"--file={path}"
    # Omit --file for the default name, so that the builder also finds a lowercase `dockerfile`.
    elif build.dockerfile not in ("", "Dockerfile"):
        yield (
            "--file="
            + os.path.join("" if is_remote_context(build.context) else build.context, build.dockerfile)
        )
    contexts = {
        name: f"docker-image://{built_images[source.removeprefix('service:')]}"
        if source.startswith("service:")
        else source
        for name, source in build.additional_contexts.items()
    }
    ulimits = {
        name: f"{limit.get('soft', 0)}:{limit.get('hard', 0)}" if isinstance(limit, dict) else limit
        for name, limit in build.ulimits.items()
    }
    for flag, pairs in (
        ("build-arg", build.args),
        ("label", build.labels),
        ("build-context", contexts),
        ("ulimit", ulimits),
    ):
        yield from (f"--{flag}={name}={value}" for name, value in pairs.items())
    for flag, texts in (
        ("add-host", build.extra_hosts),
        ("allow", build.entitlements),
        ("cache-from", build.cache_from),
        ("cache-to", build.cache_to),
        ("network", [build.network]),
        ("no-cache-filter", build.no_cache_filter),
        ("shm-size", [build.shm_size]),
        ("ssh", build.ssh),
        ("tag", build.tags),
        ("target", [build.target]),
    ):
        yield from (f"--{flag}={text}" for text in texts if text)
    yield from ["--no-cache"] * build.no_cache + ["--pull"] * build.pull


def _find_dockerfile(build: Build) -> str:
    is_default = build.dockerfile in ("", "Dockerfile")
    return os.path.join(build.context, default_dockerfile(build.context) if is_default else build.dockerfile)


def read_dockerfile(build: Build) -> str:
    """Return the text of the Dockerfile, or an empty string if it is remote or unreadable."""
    if build.dockerfile_inline:
        return build.dockerfile_inline
    if is_remote_context(build.context) and not os.path.isabs(build.dockerfile):
        return ""
    try:
        with open(_find_dockerfile(build), "rb") as file:
            return read_limited(file, MAX_DOCKERFILE_BYTES).decode("utf-8-sig", "surrogateescape")
    except OSError:
        return ""


def pin_images(build: Build, results: Mapping[str, str], directory: str) -> Build:
    """Return a build that uses other builds by their build tags, because their names can move meanwhile.

    `results` maps normalized image names to build tags. A changed Dockerfile is written to `directory`.
    """

    def find(image: str) -> str | None:
        return None if "@" in image else results.get(normalize_image_name(image))

    contexts = {
        name: f"docker-image://{pinned}"
        if (pinned := find(source.partition("docker-image://")[2]))
        else source
        for name, source in build.additional_contexts.items()
    }
    build = replace(build, additional_contexts=contexts)
    overridden, text = {*map(normalize_image_name, contexts)}, read_dockerfile(build)
    changed = replace_images(
        text, build.args, lambda image: None if normalize_image_name(image) in overridden else find(image)
    )
    if changed == text:
        return build
    path = Path(directory, "Dockerfile")
    path.write_bytes(changed.encode("utf-8", "surrogateescape"))
    if not build.dockerfile_inline and os.path.isfile(
        ignore_file := f"{_find_dockerfile(build)}.dockerignore"
    ):
        shutil.copyfile(ignore_file, f"{path}.dockerignore")
    return replace(build, dockerfile=str(path), dockerfile_inline="")


def get_optional_flags(build: Build) -> list[str]:
    """Return the flags that require buildx but can be dropped with a warning."""
    flags = ["--allow=security.insecure"] * build.privileged
    for flag, value in (("provenance", build.provenance), ("sbom", build.sbom)):
        if value not in ("", "false"):
            flags.append(f"--{flag}={value}")
    return flags


def select_platforms(service: Service, env: Mapping[str, str], *, all_platforms: bool) -> Sequence[str]:
    """Select the build platforms using Compose's rules. An empty result means the node's platform."""
    declared = service.build.platforms if service.build else []
    if all_platforms and declared:
        return declared
    if platform := service.platform or env.get("DOCKER_DEFAULT_PLATFORM"):
        return [platform]
    return declared if len(declared) == 1 else []


def build_secret_flags(
    project: Project, build: Build, read: FileReader | None
) -> tuple[list[str], dict[str, str]]:
    """Return the --secret flags and the environment variables that they reference.

    Secret values never reach the disk or the command line. See `shoal.deploy.project.build.build_all` for
    `read`. Raises FieldError for an unusable secret.
    """
    flags, env, budget = [], {}, SizeBudget()
    for index, mount in enumerate(build.secrets):
        secret, path = project.model.secrets[mount.source], ("secrets", mount.source)
        if not secret.file and not secret.environment:
            raise FieldError(path, "cannot be used in a build", "specify `file:` or `environment:`")
        data = read_data(
            path,
            secret,
            project.get_environment(path),
            project.with_stored_files(read or read_path),
            budget,
        )
        if secret.file and read is None and secret.file not in project.stored_files:
            source = f"src={secret.file}"
        elif b"\0" in data:
            raise FieldError(
                path,
                "binary build secrets are not supported in GitOps deployments or as stored files",
                "encode the secret as base64",
            )
        else:
            env[f"SHOAL_BUILD_SECRET_{index}"] = os.fsdecode(data)
            source = f"env=SHOAL_BUILD_SECRET_{index}"
        flags.append(
            f"--secret={_quote_csv_field(f'id={mount.target or mount.source}')},{_quote_csv_field(source)}"
        )
    return flags, env


def _quote_csv_field(text: str) -> str:
    return '"' + text.replace('"', '""') + '"'
