"""`POST /shoal/services/ID/file`: write a service change back to its stack file.

The service may already have drifted from the file. Only the new change is written, as a three-way merge: the
difference between the service before and after the change is applied to the file. The write is all or
nothing, because a partial change would leave the file inconsistent.

The file of a GitOps stack is never modified, since the next commit would overwrite it. The response contains
the lines to commit instead.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from manager.controlapi.specs.normalize import keep_unset_defaults
from manager.queries.stacks.stack_compression import decompress_services
from manager.store.snapshot import Snapshot
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response, parse_int64
from node_agent.docker_api.resources.extensions import (
    EXTENSIONS_HEADER,
    REPLACE_ALL_HEADER,
    resolve_extensions,
)
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.requests import (
    convert_json,
    decode_body,
    describe_requester,
    resolve_object,
)
from node_agent.docker_api.resources.stacks.stack_drift import (
    edit_covers_path,
    find_service_drift,
    to_deployed_service,
)
from node_agent.docker_api.resources.views import views
from node_agent.docker_api.resources.views.views import Json
from shoal_common.api.commands import DeployStack
from shoal_common.api.errors import InvalidValue, OutOfSequence, Unavailable
from shoal_common.api.objects import DeployedService, Network, Service, Stack
from shoal_common.api.specs import STACK_LABEL, ServiceSpec
from shoal_common.api.states import Kind
from stack_specs.writing.drift import apply_file_change, compute_file_changes
from stack_specs.writing.edit import CannotEdit, diff_lines, format_patch
from stack_specs.writing.redact import SecretPredicate, make_secret_predicate

log = logging.getLogger(__name__)

_MAX_WRITE_ATTEMPTS = 3
"""Attempts to write the file when other clients update it concurrently."""
_MISSING = sentinel("_MISSING")


class RewrittenStackFile(NamedTuple):
    """Result of applying a service change to a stack file."""

    text: str
    services: Mapping[str, DeployedService]
    """The stack's services as the file describes them."""
    problem: str = ""
    """Why the change could not be applied. If set, `text` is unchanged."""


class ServiceFileWriter:
    """Writes service changes to stack files. Loaded on first use, like `stack_drift`."""

    def __init__(self, swarm: Swarm, authorize: Callable[[str], Awaitable[None]] | None) -> None:
        self._swarm, self._authorize = swarm, authorize

    async def write(self, request: ApiRequest) -> ApiResponse:
        """Write the changes made after service version `since` to the stack file.

        Without `since`, only preview the result for the spec in the body. The headers are the same as for a
        service update.
        """
        since = parse_int64(request.query.get("since") or "0")
        if since is None:
            raise InvalidValue(
                "invalid value for since: expected a service version number",
                "since",
                request.query.get("since"),
            )
        if not since:
            return json_response(await self._preview(request))
        for _ in range(_MAX_WRITE_ATTEMPTS):
            try:
                return json_response(await self._write_change(request, since))
            except OutOfSequence:
                log.debug("stack file was modified concurrently, retrying")
        raise Unavailable(
            "cannot update the stack file: it is being modified concurrently. Try again",
            code="concurrent_update",
        )

    async def _preview(self, request: ApiRequest) -> Json:
        proposed = await decode_body(request, ServiceSpec)
        snapshot, service, stack = await self._read_service_and_stack(request)
        if stack is None:
            return {}
        header, whole = request.headers.get(EXTENSIONS_HEADER), REPLACE_ALL_HEADER in request.headers
        extensions = resolve_extensions(header, proposed, previous=service, replace_all=whole)
        # The client's spec includes the defaults that the API filled in, so compare against the same view.
        spec = convert_json(views.service_spec_to_json(service.spec), ServiceSpec)
        spec, proposed = keep_unset_defaults(spec, service.spec), keep_unset_defaults(proposed, service.spec)
        before = DeployedService(spec=spec, extensions=service.extensions)
        after = DeployedService(spec=proposed, extensions=extensions or service.extensions)
        # Run in a thread because large stacks are slow to process.
        return _build_response(
            stack, await asyncio.to_thread(rewrite_stack_file, snapshot, stack, before, after)
        )

    async def _write_change(self, request: ApiRequest, since: int) -> Json:
        """Write the change. Raises OutOfSequence if another client updated the file concurrently."""
        snapshot, service, stack = await self._read_service_and_stack(request)
        if stack is None:
            return {}
        before = _service_at_version(service, since)
        if before is None:
            return _build_response(
                stack, RewrittenStackFile("", {}, "the previous service spec is not available")
            )
        file = await asyncio.to_thread(
            rewrite_stack_file, snapshot, stack, before, to_deployed_service(service)
        )
        response = _build_response(stack, file)
        if stack.gitops is not None or file.text == stack.spec.text:
            return response
        author = describe_requester(request, snapshot, self._swarm.node_id)
        command = DeployStack(
            request_id=self._swarm.generate_id(),
            spec=replace(stack.spec, text=file.text, author=author),
            services=file.services,
            version=stack.version,
        )
        await self._swarm.execute(command)
        return {**response, "Written": True}

    async def _read_service_and_stack(self, request: ApiRequest) -> tuple[Snapshot, Service, Stack | None]:
        """Read the service, and its stack if that has a stored file. The Docker CLI stores none."""
        snapshot = await self._swarm.read()
        service: Service = resolve_object(snapshot, Kind.SERVICE, request.params["id"])
        stack = snapshot.stacks.get(service.spec.labels.get(STACK_LABEL, ""))
        if stack is not None and self._authorize is not None:
            await self._authorize(stack.id)  # even a preview quotes the file
        return snapshot, service, stack if stack is not None and stack.spec.text else None


def _service_at_version(service: Service, version: int) -> DeployedService | None:
    """Return the service as of `version` (0 for current), or None if the history no longer has it."""
    if not version or service.state_version <= version:
        return to_deployed_service(service)
    for past in service.history:
        if past.version <= version:
            return DeployedService(spec=past.spec, extensions=past.extensions)
    return None


def _build_response(stack: Stack, file: RewrittenStackFile) -> Json:
    response: Json = {"Stack": stack.id, "Lines": [], "Problem": file.problem, "Written": False}
    if not file.problem:
        response["Lines"] = diff_lines(stack.spec.text, file.text)
    if stack.gitops is not None:
        response |= {"Repository": stack.gitops.repository.url, "Path": stack.gitops.file_path}
        if response["Lines"]:
            response["Patch"] = format_patch(stack.gitops.file_path, stack.spec.text, file.text)
    return response


# -- rewriting the file --------------------------------------------------------------------------------------
def rewrite_stack_file(
    snapshot: Snapshot, stack: Stack, before: DeployedService, after: DeployedService
) -> RewrittenStackFile:
    """Apply the difference between `before` and `after` to the stack file."""
    services, name = decompress_services(stack), after.spec.name
    unchanged = RewrittenStackFile(stack.spec.text, services)
    deployed = services.get(name)
    if deployed is None:
        return unchanged._replace(problem=f"service {name} is not defined in the file")
    is_secret = make_secret_predicate(secret.spec.data for secret in snapshot.secrets.values())
    before, after = (
        _with_network_names(before, snapshot.networks),
        _with_network_names(after, snapshot.networks),
    )
    sanitized, secret_names = _revert_secret_env(before, after, is_secret)
    target = merge_service_change(deployed, before, sanitized)

    edits = []
    for edit in compute_file_changes(
        stack.id, {name: deployed}, {name: target}, snapshot.networks.values(), is_secret
    ):
        # The autoscaler owns the replica count.
        if after.extensions.autoscale is None or edit.keys != ("deploy", "replicas"):
            edits.append(edit)
    # Reject the whole change rather than write part of it.
    for change in find_service_drift(deployed, target, snapshot.networks):
        if not any(edit_covers_path(edit.keys, change.path) for edit in edits):
            return unchanged._replace(problem=f"stack files do not support {change.path.rpartition('.')[2]}")
    # Only secret values changed. Report that instead of silently leaving the file unchanged.
    if secret_names and not edits:
        return unchanged._replace(
            problem=f"sensitive values such as {secret_names[0]} are not stored in the file"
        )
    text = stack.spec.text
    try:
        for edit in edits:
            text = apply_file_change(text, edit, is_project=stack.spec.is_project)
    except CannotEdit as error:
        return unchanged._replace(problem=str(error))
    return RewrittenStackFile(text, {**services, name: target})


def _with_network_names(service: DeployedService, networks: Mapping[str, Network]) -> DeployedService:
    """Replace network IDs with names, because a recreated network gets a new ID."""
    template, attachments = service.spec.task_template, []
    for attachment in template.networks:
        network = networks.get(attachment.target)
        name = attachment.target if network is None else network.spec.name
        attachments.append(replace(attachment, target=name))
    template = replace(template, networks=tuple(attachments))
    return replace(service, spec=replace(service.spec, task_template=template))


def _revert_secret_env(
    before: DeployedService, after: DeployedService, is_secret: SecretPredicate
) -> tuple[DeployedService, list[str]]:
    """Return `after` with changed secret environment variables reverted, and the names of those variables."""
    previous_env, env, secret_names = _env_by_name(before), [], []
    for name, text in _env_by_name(after).items():
        if text != previous_env.get(name) and is_secret(name, text.partition("=")[2]):
            secret_names.append(name)
            if name in previous_env:
                env.append(previous_env[name])
        else:
            env.append(text)
    template = after.spec.task_template
    if not secret_names or template.container_spec is None:
        return after, []
    container = replace(template.container_spec, env=tuple(env))
    spec = replace(after.spec, task_template=replace(template, container_spec=container))
    return replace(after, spec=spec), secret_names


def _env_by_name(service: DeployedService) -> dict[str, str]:
    """Return a service's `NAME=value` environment entries, keyed by name."""
    return {text.partition("=")[0]: text for text in service.spec.task_template.container.env}


# -- three-way merge -----------------------------------------------------------------------------------------
def merge_service_change(
    deployed: DeployedService, before: DeployedService, after: DeployedService
) -> DeployedService:
    """Apply the difference between `before` and `after` to `deployed`."""
    states = (msgspec.to_builtins(service) for service in (deployed, before, after))
    return msgspec.convert(_three_way_merge(*states), DeployedService)


def _three_way_merge(current: Any, before: Any, after: Any) -> Any:
    if after == before:
        return current
    if current == before:
        return after
    if all(isinstance(state, dict) for state in (current, before, after)):
        fields = {}
        for name in {**current, **after}:
            value = _three_way_merge(*(state.get(name, _MISSING) for state in (current, before, after)))
            if value is not _MISSING:
                fields[name] = value
        return fields
    if all(isinstance(state, list) for state in (current, before, after)):
        retained = [item for item in current if item in after or item not in before]
        return [*retained, *(item for item in after if item not in before and item not in current)]
    return after
