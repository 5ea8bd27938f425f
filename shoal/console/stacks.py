"""Validation, planning and deployment of uploaded stack files, as by `stack deploy` or `up`.

The frontend uploads the stack file and every file that it references. Nothing is read from the local disk,
because with `ssh -L` the user's files are on another machine. Variables default to the console process's
environment.
"""

import base64
import errno
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from functools import partial
from pathlib import PurePosixPath
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace
from yaml import YAMLError

from shoal.client.context import ClientContext
from shoal.client.errors import ApiError, CliError
from shoal.client.images import registry_auth
from shoal.console.hidden_values import HiddenValues
from shoal.deploy import apply
from shoal.deploy.deployed import check_manager, fetch_deployed_project, fetch_project_tasks
from shoal.deploy.manifest import Manifest, Policies
from shoal.deploy.pending import RenderedStack
from shoal.deploy.plan import (
    AMBIGUOUS_DATA,
    LOST_VALUES,
    LOST_VARIABLES,
    MEMBER_VALUES,
    PRUNE_ALL,
    REPLICA_OUTAGE,
    UNREACHABLE_DATA,
    UNUSED_DATA,
    Plan,
    Precondition,
    Rejection,
)
from shoal.deploy.planner.api import HttpApi
from shoal.deploy.planner.existing import fetch_stored_file
from shoal.deploy.planner.steps import step_to_json
from shoal.deploy.project import console_deploy, removal
from shoal.deploy.project.env_import import parse_import
from shoal.deploy.project.render import COMPOSE_POLICIES
from shoal.deploy.project.stored_values import fetch_stored_keys, fetch_stored_values, store_values
from shoal.deploy.removal import list_stack_objects, remove_stack
from shoal.deploy.render import StackFiles, render_stack
from shoal.deploy.stack_name import validate_stack_name
from shoal.deploy.stack_source import InvalidStackError, find_used_variables
from shoal_common.api.stacks.deployments import DeploymentOptions, DeploymentSource
from shoal_common.api.stacks.variables import StoredValues
from stack_specs.conversion.requests import StackRequests
from stack_specs.errors import StackError, format_field_error
from stack_specs.names import scope_name
from stack_specs.syntax.document import ScalarNode, parse
from stack_specs.writing.drift import FileChange, apply_file_change
from stack_specs.writing.edit import CannotEdit

BASE_DIRECTORY = "/"
_STACK_FILE_NAME = "the stack file"
_RESTORABLE_KINDS, _FILE_KINDS = ("service", "network"), ("secret", "config")
"""The frontend can undo the removal of services and networks.

It cannot restore secrets or configs, because it never receives their contents.
"""
_EXPLICIT_CONFIRMATIONS = (
    UNREACHABLE_DATA,
    UNUSED_DATA,
    REPLICA_OUTAGE,
    PRUNE_ALL,
    LOST_VALUES,
    LOST_VARIABLES,
    MEMBER_VALUES,
)
"""Codes that a deploy request must list. The page shows the other consequences next to the Deploy button."""
Json = dict[str, Any]


class UploadedFiles:
    """Uploaded files, keyed by base name because browsers do not expose directories."""

    def __init__(
        self, text: str, files: Mapping[str, str], existing: Mapping[str, tuple[str, str]] | None = None
    ) -> None:
        """`existing` maps file names to the (kind, name) of the secret or config created from them."""
        self._text, self._files, self._existing = text.encode(), files, existing or {}
        self._paths: dict[str, str] = {}
        self.unchanged: dict[tuple[str, str], str] = {}
        """Secrets and configs left unchanged because their file was not uploaded, with the file's name."""
        self.missing: list[str] = []
        """Referenced files that were not uploaded."""

    def read(self, path: str) -> bytes:
        """Return the contents of a file that the stack file references.

        Raises OSError, like a filesystem read.
        """
        if path == _STACK_FILE_NAME:
            return self._text
        name = PurePosixPath(path).name
        # A file can be referenced repeatedly, but different paths cannot share a base name.
        if self._paths.setdefault(name, path) != path:
            raise OSError(
                errno.EEXIST,
                f"multiple files are named {name}, and uploaded files must have unique names",
            )
        if name not in self._files and name in self._existing:
            self.unchanged[self._existing[name]] = name
            return b""
        if name not in self._files:
            self.missing.append(name)
            raise FileNotFoundError(errno.ENOENT, "file not uploaded")
        return base64.b64decode(self._files[name])

    def omit_unchanged(self, manifest: Manifest) -> Manifest:
        """Remove the secrets and configs whose files were not uploaded. Services use the existing ones."""
        objects = replace(
            manifest.objects,
            secrets=tuple(
                item for item in manifest.objects.secrets if ("secret", item.name) not in self.unchanged
            ),
            configs=tuple(
                item for item in manifest.objects.configs if ("config", item.name) not in self.unchanged
            ),
        )
        return replace(manifest, objects=objects)


class TrackedVariables(Mapping[str, str]):
    """Interpolation variables that record lookups. Form values override the console's environment."""

    def __init__(self, environment: Mapping[str, str], overrides: Mapping[str, str]) -> None:
        self._values = {**environment, **overrides}
        self.used: dict[str, bool] = {}
        """Maps each referenced variable to whether it is set.

        The frontend shows an input for each.
        """

    def update(self, values: Mapping[str, str]) -> None:
        self._values.update(values)

    def discard(self, names: Sequence[str]) -> None:
        self._values = {name: value for name, value in self._values.items() if name not in names}

    def __getitem__(self, name: str) -> str:
        self.used[name] = name in self._values
        return self._values[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


class ParsedFile(NamedTuple):
    """A valid stack or Compose file."""

    service_count: int
    render: Callable[[], RenderedStack]
    """Returns the manifest. Needs the daemon."""
    mask_step: Callable[[Json], Json] = dict


class StackOperations:
    """Handlers for the `/api/stacks` endpoints.

    Each call blocks and uses a separate client session, so the server runs it in a thread.
    """

    def __init__(self, session: ClientContext) -> None:
        self._session = session

    def validate(self, payload: Json) -> Json:
        """Validate the file. The daemon is asked only for the stack's variables.

        The frontend calls this whenever the user pauses typing.
        """
        return self._run_file_operation(
            payload, lambda _, file: {"services": file.service_count}, needs_daemon=False
        )

    def plan(self, payload: Json) -> Json:
        """Return the deploy steps, required confirmations and precondition, or the reason for a rejection."""
        return self._run_file_operation(payload, partial(_preview, payload))

    def deploy(self, payload: Json) -> Json:
        """Deploy the file atomically, and return the service IDs and the revision.

        The payload can have the `precondition` of a plan, the codes of the accepted `confirmations`, and
        `rollbackOnFailure`.
        """
        return self._run_file_operation(payload, partial(_deploy, payload))

    def _run_file_operation(
        self,
        payload: Json,
        operation: Callable[[ClientContext, ParsedFile], Json],
        *,
        needs_daemon: bool = True,
    ) -> Json:
        """Parse the file and run `operation` on it. Returns its result or rejection, with warnings."""
        text, name = str(payload.get("text", "")), str(payload.get("stack", ""))
        is_project = bool(payload.get("isProject"))
        existing = map_files_to_existing_objects(text, name, payload.get("present") or {})
        uploads = UploadedFiles(text, payload.get("files") or {}, existing)
        # The forked session's environment has the registry credentials, which the file must not read.
        variables = TrackedVariables(self._session.env, payload.get("variables") or {})
        stored: StoredValues | None = None
        kept: dict[str, str] = {}

        def parse_and_run(session: ClientContext) -> Json:
            nonlocal stored, kept
            hidden, unset, typed = None, set[str](), payload.get("variables") or {}
            try:
                if is_project and name:
                    stored = fetch_stored_values(session.client, name)
                hidden = _find_hidden_values(session, payload, stored)
            except CliError:
                if needs_daemon:  # otherwise, the plan reports it
                    raise
            if hidden is not None:
                # The deployed values, which the page fills in, would bring back one that was unset.
                waiting = stored.waiting if stored else ()
                unset = {key for key in waiting if typed.get(key) in (None, hidden.recorded.get(key))}
                kept = {key: value for key, value in hidden.recover().items() if key not in {*typed, *unset}}
                variables.update(kept)
                variables.discard(sorted(unset))
            try:
                parse_file = partial(_parse_project, stored=stored) if is_project else _parse_stack
                file = parse_file(session, payload, uploads, variables)
                return operation(
                    session, file if hidden is None else _protect(file, hidden, variables, unset)
                )
            except (StackError, InvalidStackError) as failure:
                error = failure.error if isinstance(failure, InvalidStackError) else failure
                hint = _choose_hint(error.remedy, uploads.missing)
                return {
                    "refusal": {
                        "line": error.line,
                        "text": format_field_error(error.path, error.problem, hint),
                    }
                }

        result = self._run(payload, parse_and_run)
        result["warnings"] += [
            f"{kind} {name} is unchanged: upload {file} to update it"
            for (kind, name), file in uploads.unchanged.items()
        ]
        if kept:
            result["kept"] = sorted(kept)
        if not is_project:
            return {**result, "variables": variables.used}
        used = find_used_variables(text, variables) | {
            key: key in variables for key in _list_data_variables(text)
        }
        if stored is not None:
            result["stored"] = msgspec.to_builtins(replace(stored, values={}))
            used = {key: is_set for key, is_set in used.items() if key not in stored.keys}
        return {**result, "variables": used}

    def change_variables(self, payload: Json) -> Json:
        """Store a project's `values`, where null removes one, or the variables in the text of `envFile`."""

        def store(session: ClientContext) -> Json:
            try:
                texts = msgspec.convert(payload.get("values") or {}, dict[str, str | None])
                values = {key: None if text is None else text.encode() for key, text in texts.items()}
                if "envFile" in payload:
                    values |= parse_import(session, "the env file", str(payload["envFile"]).encode())
            except (msgspec.ValidationError, UnicodeEncodeError) as error:
                raise CliError(f"invalid values: {error}") from error
            stored = store_values(session.client, validate_stack_name(str(payload.get("stack", ""))), values)
            session.report_warnings({"Warnings": stored.warnings})
            return {"replaced": stored.replaced}

        return self._run(payload, store)

    def apply_edits(self, payload: Json) -> Json:
        """Write drift (manual changes to the deployed services) back into the file's text.

        The payload's `edits` come from `/shoal/stacks/NAME/file`.
        """
        text = str(payload.get("text", ""))
        for edit in payload["edits"]:
            try:
                text = apply_file_change(
                    text, parse_file_change(edit), is_project=bool(payload.get("isProject"))
                )
            except (CannotEdit, YAMLError) as error:
                key_path, value = ".".join((edit["Service"], *edit["Keys"])), edit["After"]
                message = f"Cannot update {key_path} automatically: {error}. Set it to {value!r} manually."
                return {"refusal": {"line": edit["Line"], "text": message}}
        return {"text": text}

    def list_data(self, payload: Json) -> Json:
        """Return the volumes and stored variables that outlive a stack's services."""

        def fetch(session: ClientContext) -> Json:
            stack = validate_stack_name(str(payload.get("stack", "")))
            project = fetch_deployed_project(session, stack)
            names = removal.get_mounted_volume_names(project, project.services)
            volumes = removal.fetch_project_volumes(session, stack, names) if payload.get("volumes") else []
            return {
                "volumes": [{"name": one.name, "node": one.node, "size": one.size} for one in volumes],
                "stored": fetch_stored_keys(session.client, stack).keys,
            }

        return self._run(payload, fetch)

    def remove(self, payload: Json) -> Json:
        """Remove a stack's services and networks (see `_RESTORABLE_KINDS`).

        If the payload sets `whole`, remove the entire stack, and the `volumes` and `stored` variables that
        it lists.
        """

        def remove_objects(session: ClientContext) -> Json:
            stack = validate_stack_name(str(payload.get("stack", "")))
            if payload.get("whole"):
                is_removed = _remove_stack_and_volumes(session, stack, payload.get("volumes") or ())
                if is_removed and payload.get("stored"):
                    store_values(session.client, stack, dict.fromkeys(payload["stored"]))
                return {"removed": is_removed}
            return {"removed": remove_stack(session, stack, _RESTORABLE_KINDS) is not False}

        return self._run(payload, remove_objects)

    def _run(self, payload: Json, operation: Callable[[ClientContext], Json]) -> Json:
        """Run `operation` in a separate session. Returns its result or rejection, with warnings."""
        session = self._session.fork(build_registry_auth_env(payload))
        result: Json
        try:
            result = operation(session)
        except CliError as error:
            code = {"code": error.error_code} if isinstance(error, ApiError) and error.error_code else {}
            result = {"refusal": {"line": None, "text": error.cause, **code}}
        finally:
            session.close()
        return {"warnings": session.warnings, "variables": {}, **result}


def _remove_stack_and_volumes(session: ClientContext, stack: str, names: Sequence[str]) -> bool:
    """Remove a stack and the volumes that the user has confirmed. Returns True on success."""
    project = fetch_deployed_project(session, stack)
    # Team members are not allowed to list node volumes, and send no names.
    volumes = removal.fetch_listed_volumes(session, stack, names) if names else []
    removal.check_replicas_reachable(session, volumes)
    # An unreachable node may store one of the volumes.
    is_missing = session.is_partial and not {*names} <= {volume.name for volume in volumes}
    results = removal.tear_down_project(
        session, project, fetch_project_tasks(session, project, project.resolve_targets(())), volumes
    )
    return False not in results and not is_missing


def build_registry_auth_env(payload: Json) -> Mapping[str, str]:
    """Return the payload's registry credentials as an environment variable for the client."""
    login = payload.get("login")
    if not login:
        return {}
    server = registry_auth.normalize_server(str(login["registry"]))
    encoded_credentials = base64.b64encode(f"{login['user']}:{login['password']}".encode()).decode()
    return {registry_auth.AUTH_CONFIG_ENV: json.dumps({"auths": {server: {"auth": encoded_credentials}}})}


# -- stack files ---------------------------------------------------------------------------------------------
def _apply_payload(policies: Policies, payload: Json) -> Policies:
    """Add the page's options. It sets `keepNumbers` if a service was scaled since the last deploy."""
    return replace(policies, prune=bool(payload.get("prune")), keep_replicas=bool(payload.get("keepNumbers")))


def _parse_stack(
    session: ClientContext, payload: Json, uploads: UploadedFiles, variables: TrackedVariables
) -> ParsedFile:
    files = StackFiles((_STACK_FILE_NAME,), uploads.read, BASE_DIRECTORY)
    manifest = render_stack(
        validate_stack_name(str(payload.get("stack", ""))),
        files,
        variables,
        _apply_payload(Policies(), payload),
        DeploymentOptions(source=DeploymentSource.CONSOLE),
    )
    manifest = uploads.omit_unchanged(manifest)
    for warning in manifest.objects.warnings:
        session.warn(warning)

    def render() -> RenderedStack:
        apply.check_swarm_manager(session)
        needs_auth = payload.get("registryAuth")
        return RenderedStack(apply.with_registry_auth(session, manifest) if needs_auth else manifest)

    return ParsedFile(len(manifest.objects.services), render)


def _parse_project(
    session: ClientContext,
    payload: Json,
    uploads: UploadedFiles,
    variables: TrackedVariables,
    *,
    stored: StoredValues | None,
) -> ParsedFile:
    text, name = str(payload.get("text", "")), str(payload.get("stack", ""))
    edited = console_deploy.parse_edited_project(
        text, name, variables, uploads.read, stored=stored, existing=payload.get("present") or {}
    )
    for warning in edited.project.warnings:
        session.warn(warning)

    def render() -> RenderedStack:
        check_manager(session)
        policies = _apply_payload(COMPOSE_POLICIES, payload)
        rendered = console_deploy.render_edited_project(session, edited, policies)
        return rendered._replace(manifest=uploads.omit_unchanged(rendered.manifest))

    return ParsedFile(len(edited), render)


def _find_hidden_values(
    session: ClientContext, payload: Json, stored: StoredValues | None
) -> HiddenValues | None:
    """Return None for a stack that is not deployed."""
    name = str(payload.get("stack", ""))
    file = fetch_stored_file(HttpApi(session), name) if name else {}
    if "Text" not in file:
        return None

    def render(text: str, values: Mapping[str, str]) -> StackRequests | None:
        def read(path: str) -> bytes:
            return text.encode() if path == _STACK_FILE_NAME else b""

        values = {**dict.fromkeys(_list_data_variables(text), "data"), **values}
        try:
            if payload.get("isProject"):
                return console_deploy.convert_text(text, name, values, read)
            files = StackFiles((_STACK_FILE_NAME,), read, BASE_DIRECTORY)
            return render_stack(name, files, values, Policies(), DeploymentOptions()).objects
        except StackError, InvalidStackError:
            return None

    given = {**session.env, **(payload.get("variables") or {}), **(stored.variables if stored else {})}
    services = list_stack_objects(session, "/services", name)
    return HiddenValues(file, services, str(payload.get("text", "")), given, render)


def _protect(
    file: ParsedFile, hidden: HiddenValues, variables: Mapping[str, str], unset: Set[str]
) -> ParsedFile:
    """Mask the secret values in the preview, and have the managers ask before a deployed value is dropped."""

    def render() -> RenderedStack:
        rendered = file.render()
        manifest = rendered.manifest
        if manifest.file.stored is None:  # with stored variables, they check that by themselves
            lost = tuple(name for name in hidden.list_lost({*variables}) if name not in unset)
            manifest = replace(manifest, file=replace(manifest.file, unset_variables=lost))
        return rendered._replace(manifest=manifest)

    return file._replace(render=render, mask_step=hidden.mask_step)


def _preview(payload: Json, session: ClientContext, file: ParsedFile) -> Json:
    rendered = file.render()
    policies = replace(rendered.manifest.policies, strict=True)
    pending = apply.plan_deployment(
        session, rendered._replace(manifest=replace(rendered.manifest, policies=policies))
    )
    plan = pending.plan
    is_deployed = any(step.id for step in plan.steps if step.kind == "service")
    apply.report_plan_warnings(session, plan)
    for note in plan.notes:
        if note.path == ("variables",) and not note.is_routine:
            session.warn(str(note))
    return {
        "steps": [file.mask_step(step_to_json(step)) for step in plan.steps],
        "confirmations": [
            {"code": item.code, "text": item.message, "isRequired": item.code in _EXPLICIT_CONFIRMATIONS}
            for item in plan.confirmations
        ],
        "precondition": msgspec.to_builtins(plan.precondition),
        "orphans": plan.orphans,
        "canRollBack": is_deployed,
        **({"sharedVolumes": list(plan.shared_volumes)} if plan.shared_volumes else {}),
        **_describe_refusal(plan, payload),
    }


def _deploy(payload: Json, session: ClientContext, file: ParsedFile) -> Json:
    try:
        precondition = msgspec.convert(payload.get("precondition"), Precondition | None)
        accepted = msgspec.convert(payload.get("confirmations") or [], list[str])
    except msgspec.ValidationError as error:
        raise CliError(f"invalid precondition or confirmations: {error}") from error
    rendered = file.render()
    options = replace(rendered.manifest.options, rollback_on_failure=bool(payload.get("rollbackOnFailure")))
    pending = apply.plan_deployment(
        session, rendered._replace(manifest=replace(rendered.manifest, options=options))
    )
    apply.report_plan_warnings(session, pending.plan)
    if refusal := _describe_refusal(pending.plan, payload):
        return refusal
    # The managers check this too, but only after the upload and the confirmations.
    if precondition not in (None, pending.plan.precondition):
        text = "the stack changed after the preview. No changes were made. Preview the deployment again"
        return {"refusal": {"line": None, "text": text, "code": "plan_stale"}}
    for item in pending.plan.confirmations:
        if item.code not in _EXPLICIT_CONFIRMATIONS:
            accepted.append(item.code)
        elif item.code not in accepted:
            return {"refusal": {"line": None, "text": item.message, "code": "confirmation_required"}}
    result = apply.apply_deployment(session, pending, accepted, precondition)
    services = [
        result.services[service.name] for service in pending.plan.services if service.name in result.services
    ]
    return {"services": services, "revision": result.revision, "changed": result.changed}


def parse_file_change(edit: Json) -> FileChange:
    """Convert an edit from the daemon's JSON format."""
    return FileChange(edit["Service"], tuple(edit["Keys"]), edit["Before"], edit["After"], edit["Declares"])


def _choose_hint(default_hint: str, missing: Sequence[str]) -> str:
    return f"upload {missing[-1]} with the stack file" if missing else default_hint


def map_files_to_existing_objects(
    text: str, stack: str, existing: Mapping[str, Sequence[str]]
) -> dict[str, tuple[str, str]]:
    """Map source file names to the (kind, name) of the stack's existing secrets and configs.

    This lets users update a stack without uploading all of its files. `existing` lists object names by kind.
    """
    try:
        file = parse(_STACK_FILE_NAME, text.encode())
    except StackError:  # reported when the caller parses the file again
        return {}
    objects_by_file = {}
    for kind in _FILE_KINDS:
        for key in file.key_lines(f"{kind}s"):
            name_node, source = (
                file.node_at((f"{kind}s", key, "name")),
                file.node_at((f"{kind}s", key, "file")),
            )
            name = name_node.source_text if isinstance(name_node, ScalarNode) else scope_name(stack, key)
            if isinstance(source, ScalarNode) and name in existing.get(kind, ()):
                objects_by_file[PurePosixPath(source.source_text).name] = (kind, name)
    return objects_by_file


def _list_data_variables(text: str) -> list[str]:
    """Return the variables that secrets and configs take their data from, even if the file is invalid."""
    return re.findall(r"""\benvironment["']?:[ \t]*["']?([A-Za-z_]\w*)["']?[ \t]*(?:[,}#\r\n]|$)""", text)


# -- error reporting -----------------------------------------------------------------------------------------
def _describe_refusal(plan: Plan, payload: Json) -> Json:
    """Return the `refusal` field for a plan that cannot be applied, or {}."""
    if plan.rejection is not None:
        return {"refusal": describe_rejection(plan.rejection, str(payload.get("text", "")))}
    if (data := plan.placement.ambiguous) is not None:
        return {
            "refusal": {"line": None, "text": apply.describe_ambiguous_data(data), "code": AMBIGUOUS_DATA}
        }
    return {}


def describe_rejection(rejection: Rejection, text: str) -> Json:
    """Return a rejection with its line in `text`. The page offers to create a `missing` object."""
    refusal = {"line": rejection.line, "text": rejection.reason or rejection.message, "code": rejection.code}
    if rejection.code != "external_not_found":
        return refusal
    kind, name = rejection.details["kind"], rejection.details["name"]
    return {
        **refusal,
        "missing": {"kind": kind, "name": name},
        "text": f"{kind.capitalize()} {name} does not exist.",
        **_find_declaration_line(kind, name, text),
    }


def _find_declaration_line(kind: str, name: str, text: str) -> Json:
    """Return the line number of an external object's declaration, or {} if there is none."""
    try:
        file, section = parse(_STACK_FILE_NAME, text.encode()), f"{kind}s"
    except StackError:  # Compose files allow syntax that stack files do not
        return {}
    for key in file.key_lines(section):
        name_node = file.node_at((section, key, "name"))
        if name == (name_node.source_text if isinstance(name_node, ScalarNode) else key):
            return {"line": file.line_of((section, key))}
    return {}
