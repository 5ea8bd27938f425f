"""Image pull, push, import, load and save handlers for nodes without dockerd.

Pull and push stream progress in Docker's format. An error before the first line is returned as an HTTP error;
a later error is sent as the last line.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing

import msgspec

from node_agent.containerd_api.image_views import repository_name
from node_agent.containerd_api.images import ImageHandlers
from node_agent.containerd_api.import_changes import parse_import_changes
from node_agent.containerd_api.progress import (
    PULL_STATUSES,
    PUSH_STATUSES,
    LayerProgressFormatter,
    encode_progress_line,
    make_error_line,
)
from node_agent.docker_api.http.messages import (
    ApiRequest,
    ApiResponse,
    Json,
    Response,
    StreamingResponse,
    json_response,
)
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.http.scoped_task import scoped_task
from shoal_common.aio.clock import Clock
from shoal_common.api.errors import (
    InvalidArgument,
    MissingField,
    NotFound,
    NotSupported,
    ShoalError,
    Unauthorized,
)
from shoal_common.http.registry import Credentials, NotInRegistry
from shoal_common.text.images import split_reference
from shoal_common.text.timestamps import format_rfc3339
from worker.engines.containerd.engine import ContainerdEngine
from worker.engines.containerd.image_commands import ImageDetails
from worker.engines.containerd.manifests import HOST_PLATFORM
from worker.engines.containerd.messages import Image, Progress
from worker.engines.containerd.references import extract_digest, familiar_name, normalize_reference
from worker.engines.containerd.registries import has_registry_responded
from worker.interfaces import EngineError, NoSuchImage

_AUTH_HEADER = "x-registry-auth"
_TAR = "application/x-tar"
EmitLine = Callable[[Json], None]
"""Callback that sends a progress line to the client."""


class _AuthConfig(msgspec.Struct, frozen=True):
    """Request body of `POST /auth`. Some registries issue an identity token that replaces the password."""

    username: str = ""
    password: str = ""
    identitytoken: str = ""
    serveraddress: str = ""


class ImageTransferHandlers:
    """Registry and image archive endpoints."""

    def __init__(self, engine: ContainerdEngine, images: ImageHandlers, clock: Clock) -> None:
        self._engine, self._images, self._clock = engine, images, clock

    def routes(self) -> Sequence[Route]:
        return [
            Route("POST", "/images/create", self.create),
            Route("POST", "/images/load", self.load),
            Route("GET", "/images/get", self.save),
            Route("GET", "/images/{name:*}/get", self.save),
            Route("POST", "/images/{name:*}/push", self.push),
            Route("GET", "/distribution/{name:*}/json", self.inspect_distribution),
            Route("POST", "/auth", self.login),
        ]

    # -- registries ------------------------------------------------------------------------------------------
    async def create(self, request: ApiRequest) -> Response:
        """Handle `docker pull` and `docker import`."""
        if "fromSrc" in request.query:
            return await self._import(request)
        name, tag = request.query.get("fromImage"), request.query.get("tag")
        if not name:
            raise MissingField("fromImage or fromSrc is required", "fromImage")
        _validate_platform(request.query.get("platform"))
        # A colon before the last slash belongs to the registry's port.
        if not tag and ":" not in name.rpartition("/")[2]:
            raise NotSupported(
                "docker pull --all-tags requires a node with Docker. Pull each tag separately",
                code="requires_docker",
                feature="--all-tags",
            )
        # Clients pass digests in the tag parameter.
        reference = f"{name}{'@' if extract_digest(tag) else ':'}{tag}" if tag else name
        return await _stream_progress(
            lambda emit: self._pull(reference, request.headers.get(_AUTH_HEADER), emit)
        )

    async def _pull(self, reference: str, auth: str, emit: EmitLine) -> None:
        """Pull an image and report progress in dockerd's format.

        The first line is held back until the registry responds, so that early errors can set the HTTP status.
        """
        name, lines = normalize_reference(reference), LayerProgressFormatter(PULL_STATUSES)
        previous, has_output = await self._engine.images.find(name), False

        def on_progress(progress: Progress) -> None:
            nonlocal has_output
            if not has_output and has_registry_responded(progress):
                has_output = True
                source = repository_name(name)
                emit(
                    {
                        "status": f"Pulling from {source.partition('/')[2] or source}",
                        "id": _format_tag(reference),
                    }
                )
            line = lines.format_line(progress)
            if line is not None:
                emit(line)

        # Retain the image that previously had this tag, because services may be pinned to its ID.
        async with self._engine.image_commands.retain_untagged(name):
            await self._engine.registries.fetch(name, registry_auth=auth, on_progress=on_progress)
        for line in lines.final_lines():
            emit(line)
        current = await self._engine.images.find(name)
        digest = _get_digest(current)
        is_new = previous is None or previous.target is None or previous.target.digest != digest
        result = "Downloaded newer image" if is_new else "Image is up to date"
        emit({"status": f"Digest: {digest}"})
        emit({"status": f"Status: {result} for {familiar_name(name)}"})

    async def push(self, request: ApiRequest) -> Response:
        """Push an image to its registry. Without a tag, push every tag of the repository (`--all-tags`)."""
        reference, tag = request.params["name"], request.query.get("tag")
        name = normalize_reference(f"{reference}:{tag}" if tag else reference)
        _validate_platform(request.query.get("platform"))
        names = [name]
        if not tag and ":" not in reference.rpartition("/")[2]:
            names = await self._list_tags(repository_name(name))
        auth = request.headers.get(_AUTH_HEADER)
        return await _stream_progress(lambda emit: self._push(names, repository_name(name), auth, emit))

    async def _list_tags(self, repo: str) -> list[str]:
        """Return the full names of all tags of a repository."""
        names = []
        for image in await self._engine.image_commands.list_all():
            names += [name for name in image.names if repository_name(name) == repo and "@" not in name]
        return names

    async def _push(self, names: Sequence[str], repo: str, auth: str, emit: EmitLine) -> None:
        """Push each tag, ending with a line whose `aux` field gives clients the digest."""
        emit(
            {
                "status": (
                    f"The push refers to repository [{repo if '/' in repo else f'docker.io/library/{repo}'}]"
                )
            }
        )
        if not names:
            raise NotFound(
                f"An image does not exist locally with the tag: {repo}",
                code="not_found",
                kind="image",
                name=str(repo),
            )
        for name in names:
            lines = LayerProgressFormatter(PUSH_STATUSES)

            def on_progress(progress: Progress, lines: LayerProgressFormatter = lines) -> None:
                if (line := lines.format_line(progress)) is not None:
                    emit(line)

            pushed = await self._engine.registries.push(name, registry_auth=auth, on_progress=on_progress)
            tag = _format_tag(name)
            emit({"status": f"{tag}: digest: {pushed.digest} size: {pushed.size}"})
            emit({"progressDetail": {}, "aux": {"Tag": tag, "Digest": pushed.digest, "Size": pushed.size}})

    async def inspect_distribution(self, request: ApiRequest) -> Response:
        """Fetch an image's digest and platforms from its registry. Clients use the digest to pin services."""
        name = request.params["name"]
        repository = split_reference(name).path
        if repository != repository.lower():
            raise InvalidArgument(
                f"invalid reference format: repository name ({repository}) must be lowercase",
                code="invalid_image_reference",
                image=name,
            )
        try:
            image = await self._engine.registries.resolve(
                name, registry_auth=request.headers.get(_AUTH_HEADER)
            )
        except EngineError as error:
            if isinstance(error.__cause__, NotInRegistry):
                raise NotFound(str(error), code="not_found", kind="image") from error
            raise
        target = {
            "mediaType": image.target.media_type,
            "digest": image.target.digest,
            "size": image.target.size,
        }
        return json_response({"Descriptor": target, "Platforms": image.platforms})

    async def login(self, request: ApiRequest) -> Response:
        """Validate registry credentials. The client stores them and sends them with later requests."""
        login = await request.json(_AuthConfig)
        credentials = Credentials(
            username=login.username, password=login.password, identity_token=login.identitytoken
        )
        try:
            await self._engine.registries.check_credentials(login.serveraddress, credentials)
        except EngineError as error:
            raise Unauthorized(str(error), code="registry_login_failed") from error
        return json_response({"IdentityToken": "", "Status": "Login Succeeded"})

    # -- archives --------------------------------------------------------------------------------------------
    async def _import(self, request: ApiRequest) -> Response:
        """Create a single-layer image from a tar archive."""
        query = request.query
        # `-` selects the request body.
        if query.get("fromSrc") != "-":
            raise NotSupported(
                f"importing from a URL is not supported on containerd. Run `curl {query.get('fromSrc')} | "
                "docker import - NAME` instead",
                code="requires_docker",
                feature="fromSrc",
            )
        _validate_platform(query.get("platform"))
        created = format_rfc3339(self._clock.wall())
        config, message = (
            parse_import_changes(query.get_all("changes")),
            query.get("message") or "Imported from -",
        )
        image_config = {
            "created": created,
            "config": config,
            "history": [{"created": created, "comment": message}],
        }
        image = await self._engine.image_commands.import_rootfs(request.body.stream(), image_config)
        if name := query.get("repo"):
            await self._engine.image_commands.tag(
                image, f"{name}:{query.get('tag')}" if query.get("tag") else name
            )
        return json_response({"status": image.id})

    async def load(self, request: ApiRequest) -> Response:
        """Load images from a `docker save` archive."""
        _validate_platform(request.query.get("platform"))
        lines = []
        for name in await self._engine.image_commands.load(request.body.stream()):
            # Untagged images are reported by ID.
            if name.startswith("sha256:"):
                lines.append(f"Loaded image ID: {name}\n")
            else:
                lines.append(f"Loaded image: {familiar_name(name)}\n")
        return ApiResponse(body=b"".join(encode_progress_line({"stream": line}) for line in lines))

    async def save(self, request: ApiRequest) -> Response:
        """Stream images as an archive. A name without a tag selects all tags of the repository."""
        _validate_platform(request.query.get("platform"))
        references = request.query.get_all("names")
        if "name" in request.params:
            references = [request.params["name"]]
        selected = dict[str, tuple[ImageDetails, list[str]]]()
        for reference in references:
            for image, names in await self._resolve_reference(reference):
                # Include each image once, even if several references match it.
                selected.setdefault(image.id, (image, []))[1].extend(names)
        archive = self._engine.image_commands.save(list(selected.values()))
        return StreamingResponse(chunks=archive, content_type=_TAR)

    async def _resolve_reference(self, reference: str) -> Sequence[tuple[ImageDetails, Sequence[str]]]:
        """Return the images that match a reference, each with its matching names. Raises NotFound."""
        if ":" not in reference.rpartition("/")[2]:
            tagged = []
            for image in await self._engine.image_commands.list_all():
                names = [
                    name for name in image.names if repository_name(name) == reference and "@" not in name
                ]
                if names:
                    tagged.append((image, names))
            if tagged:
                return tagged
        image = await self._images.find(reference)
        full = normalize_reference(reference)
        return [(image, [name for name in image.names if name == full and "@" not in name])]


def _format_tag(reference: str) -> str:
    """Return the tag or digest as shown in pull progress."""
    last = reference.rpartition("/")[2]
    return reference if "@" in last else last.partition(":")[2] or "latest"


def _get_digest(image: Image | None) -> str:
    return "" if image is None or image.target is None else image.target.digest


def _validate_platform(platform: str) -> None:
    """Raise NotSupported if the requested platform differs from this node's."""
    if not platform:
        return
    # Newer clients send the platform as JSON.
    if platform.startswith("{"):
        parts = msgspec.json.decode(platform, type=dict[str, str])
        platform = "/".join(parts[name] for name in ("os", "architecture") if parts.get(name))
    if platform.split("/")[:2] not in (["linux", HOST_PLATFORM.architecture], ["linux"]):
        raise NotSupported(
            f"platform {platform} requires a node with Docker: this node supports only "
            f"linux/{HOST_PLATFORM.architecture} images",
            code="requires_docker",
            feature="platform",
        )


# -- streaming progress responses ----------------------------------------------------------------------------
async def _stream_progress(operation: Callable[[EmitLine], Awaitable[None]]) -> StreamingResponse:
    """Stream the operation's progress. An error before the first line fails the request."""
    lines = _generate_lines(operation)
    first = await anext(lines)
    return StreamingResponse(chunks=_prepend(first, lines))


async def _prepend(first: bytes, lines: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
    async with aclosing(lines):
        yield first
        async for line in lines:
            yield line


async def _generate_lines(operation: Callable[[EmitLine], Awaitable[None]]) -> AsyncGenerator[bytes]:
    """Run the operation and yield its encoded progress lines.

    An error before the first line is raised; a later error is yielded as the last line.
    """
    lines, errors = asyncio.Queue[Json | None](), list[ShoalError]()

    async def run() -> None:
        try:
            await operation(lines.put_nowait)
        except ShoalError as error:
            errors.append(error)
        finally:
            lines.put_nowait(None)

    async with scoped_task(run()):
        has_output = False
        while (line := await lines.get()) is not None:
            has_output = True
            yield encode_progress_line(line)
    if not errors:
        return
    error = errors[0]
    if has_output:
        yield encode_progress_line(make_error_line(str(error)))
    elif isinstance(error, NoSuchImage):
        raise NotFound(str(error), code="not_found", kind="image")
    else:
        raise error
