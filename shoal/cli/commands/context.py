"""`shoal context`: manages named daemon endpoints.

`shoal.client.connection.contexts` stores them in the same location as Docker's contexts.
"""

import io
import json
import re
import tarfile
from collections.abc import Mapping
from contextlib import suppress

from shoal.cli.cmdutil.batch import fetch_each, run_for_each
from shoal.cli.formatting.columns import Column, print_objects
from shoal.cli.formatting.render import FORMAT, INSPECT_FORMAT, QUIET, print_inspect, print_template
from shoal.cli.framework.command import Command, CommandGroup
from shoal.cli.session import Session
from shoal.client.connection.contexts import DEFAULT_CONTEXT, TLS_FILES, Context, ContextStore
from shoal.client.connection.endpoint import TlsConfig, parse_endpoint
from shoal.client.connection.managers import read_managers
from shoal.client.errors import CliError
from shoal.client.flags import values
from shoal.client.flags.parser import SWITCH, TEXT, Flag, Flags, FlagType, ParsedArguments
from shoal.client.util.files import open_output_file, read_file, read_stdin
lazy from stack_specs.syntax.limits import read_limited

ENDPOINT_FIELDS = FlagType("fields", lambda text: values.parse_key_values(values.split_fields(text)))
DESCRIPTION = Flag("description", TEXT, "Context description")
ENDPOINT = Flag(
    "docker",
    ENDPOINT_FIELDS,
    "Daemon endpoint: host=ssh://HOST or host=tcp://HOST:PORT, with optional ca=FILE, cert=FILE and key=FILE",
)
ENDPOINT_KEYS = frozenset(("host", "ca", "cert", "key", "skip-tls-verify"))
CONTEXT_NAME_PATTERN = r"[a-zA-Z0-9][a-zA-Z0-9_.+-]+"
"""Valid context names, as defined by Docker."""


# -- management ----------------------------------------------------------------------------------------------
def _context_store(session: Session) -> ContextStore:
    return ContextStore(session.config_dir)


def _ls(session: Session, parsed: ParsedArguments) -> None:
    """List contexts. As in Docker, an asterisk marks the current one."""
    try:
        current = session.context or DEFAULT_CONTEXT
    except CliError as error:  # the list helps to fix the Compose file
        session.warn(f"WARNING: {error.message}")
        current = ""
    marker = "" if parsed.flags.is_enabled("quiet") else " *"
    columns = (
        Column("Name", "NAME", lambda context, _: context.name + (marker if context.name == current else "")),
        Column("Description", "DESCRIPTION", lambda context, _: context.description),
        Column("DockerEndpoint", "DOCKER ENDPOINT", lambda context, _: context.host),
        Column("Current", None, lambda context, _: context.name == current),
    )
    column_names = ("Name", "Description", "DockerEndpoint")
    print_objects(session, columns, column_names, list(_context_store(session)), parsed.flags, key="Name")


def _create(session: Session, parsed: ParsedArguments) -> None:
    """Create a context. As in Docker, the name goes to stdout and the confirmation to stderr."""
    flags, (name,) = parsed.flags, parsed.args
    contexts = _context_store(session)
    if not re.fullmatch(CONTEXT_NAME_PATTERN, name):
        raise CliError(
            f'context name "{name}" is invalid: expected at least two characters, using only letters, '
            "digits and _.+-"
        )
    _check_name_available(contexts, name)
    if flags.text("from"):
        base = contexts.load(flags.text("from"))
    else:
        base = Context(name, "")
    _save_context(contexts, base._replace(name=name), flags, contexts.read_tls_files(base))
    session.print_line(name)
    session.warn(f'Successfully created context "{name}"')


def _check_name_available(contexts: ContextStore, name: str) -> None:
    if any(context.name == name for context in contexts):
        raise CliError(f'context "{name}" already exists')


def _update(session: Session, parsed: ParsedArguments) -> None:
    """Update a context, preserving the settings and certificates that no flag overrides."""
    contexts = _context_store(session)
    base = _load_mutable_context(contexts, parsed.args[0])
    _save_context(contexts, base, parsed.flags, contexts.read_tls_files(base))
    session.print_line(base.name)


def _save_context(contexts: ContextStore, base: Context, flags: Flags, files: Mapping[str, bytes]) -> None:
    """Apply the flags to `base` and save the result. `files` holds its existing certificates.

    The address is validated now rather than on first use.
    """
    fields: Mapping[str, str] = flags.value("docker", {})
    if unknown := fields.keys() - ENDPOINT_KEYS:
        raise CliError(
            f"unrecognized config key: {min(unknown)}. Valid keys: {', '.join(sorted(ENDPOINT_KEYS))}"
        )
    host = fields.get("host") or base.host
    if not host:
        raise CliError("a daemon address is required. Specify one with --docker host=ssh://HOST")
    certificates = dict(files)
    for kind in ("ca", "cert", "key"):
        if path := fields.get(kind):
            certificates[f"{kind}.pem"] = read_file(path)
    # Raises if the address is invalid, which depends on whether TLS is enabled but not on the files.
    parse_endpoint(host, tls=TlsConfig("", "", "", verify=True) if certificates else None)
    skip_tls_verify = base.skip_tls_verify
    if "skip-tls-verify" in fields:
        skip_tls_verify = values.parse_bool(fields["skip-tls-verify"])
    description = flags.text("description", base.description)
    contexts.save(Context(base.name, host, description, skip_tls_verify), certificates)


def _load_mutable_context(contexts: ContextStore, name: str) -> Context:
    """Load a context for modification. Raises CliError for the default context, which is not stored."""
    if name == DEFAULT_CONTEXT:
        raise CliError('cannot modify or remove the "default" context')
    return contexts.load(name)


def _use(session: Session, parsed: ParsedArguments) -> None:
    """Set the current context, and warn if a variable or the Compose file overrides it."""
    _context_store(session).use(parsed.args[0])
    session.print_line(parsed.args[0])
    if warning := describe_override(session, parsed.args[0]):
        session.warn(f"Warning: {warning}")


def describe_override(session: Session, name: str) -> str:
    """Return why commands will not use the current context `name`, or "" if they will."""
    for variable in ("SHOAL_HOST", "SHOAL_CONTEXT"):
        if session.env.get(variable, "") not in ("", name):
            return f"{variable} is set and overrides the context"
    # The context has been set, so a broken Compose file is no failure.
    with suppress(CliError):
        if session.project_context not in ("", name):
            return f"in this directory, the Compose file selects context {session.context}"
    return ""


def _show(session: Session, _: ParsedArguments) -> None:
    session.print_line(session.context or DEFAULT_CONTEXT)


def _rm(session: Session, parsed: ParsedArguments) -> None:
    """Remove contexts.

    Removing the current context requires --force, because later commands would target a different daemon.
    """
    contexts = _context_store(session)

    def remove(name: str) -> None:
        if _load_mutable_context(contexts, name).name == contexts.current:
            if not parsed.flags.is_enabled("force"):
                raise CliError(
                    f'context "{name}" is in use. Switch to another context with `shoal context use`, or '
                    "add --force"
                )
            # Otherwise later commands would fail on the removed context.
            contexts.use(DEFAULT_CONTEXT)
        contexts.remove(name)

    run_for_each(session, parsed.args, remove)


def _inspect(session: Session, parsed: ParsedArguments) -> None:
    """Inspect the named contexts, or the current one by default."""
    contexts, output_format = _context_store(session), parsed.flags.text("format")
    names = parsed.args or (session.context or DEFAULT_CONTEXT,)
    objects, errors = fetch_each(names, lambda name: _describe(contexts, contexts.load(name)))
    if output_format in {"", "json"}:
        print_inspect(session, objects, output_format, "Object")
    else:
        for context in objects:
            print_template(session, output_format, context, "Object")
    if errors:
        raise CliError("\n".join(errors))


def _describe(contexts: ContextStore, context: Context) -> Mapping[str, object]:
    managers = read_managers(contexts.get_managers_file(context.name), context.host).managers
    return {**_context_to_json(context), **({"Managers": sorted(managers.values())} if managers else {})}


def _context_to_json(context: Context) -> Mapping[str, object]:
    """Serialize a context in Docker's inspect and export format."""
    return {
        "Name": context.name,
        "Metadata": {"Description": context.description} if context.description else {},
        "Endpoints": {"docker": {"Host": context.host, "SkipTLSVerify": context.skip_tls_verify}},
        "Storage": {"TLSPath": context.tls_dir or "<IN MEMORY>"},
    }


# -- export and import ---------------------------------------------------------------------------------------
def _export(session: Session, parsed: ParsedArguments) -> None:
    """Export a context in Docker's format: a tar archive with the metadata and certificates."""
    contexts, (name, *target) = _context_store(session), parsed.args
    context = contexts.load(name)
    meta = {key: value for key, value in _context_to_json(context).items() if key != "Storage"}
    members = {"meta.json": json.dumps(meta).encode()}
    for file_name, content in contexts.read_tls_files(context).items():
        members[f"tls/docker/{file_name}"] = content
    path = target[0] if target else f"{name}.dockercontext"
    # Use stream mode ("w|") because the target may be a pipe.
    with open_output_file(path) as file, tarfile.open(fileobj=file, mode="w|") as archive:
        for member_path, content in members.items():
            member = tarfile.TarInfo(member_path)
            # The archive may contain a private key.
            member.size, member.mode = len(content), 0o600
            archive.addfile(member, io.BytesIO(content))


def _import(session: Session, parsed: ParsedArguments) -> None:
    """Import a context. The archive is untrusted, so only known files are extracted."""
    contexts, (name, source) = _context_store(session), parsed.args
    _check_name_available(contexts, name)
    content = read_stdin(session.stdin) if source == "-" else read_file(source)
    members, known = {}, {"meta.json", *(f"tls/docker/{file}" for file in TLS_FILES)}
    try:
        with tarfile.open(fileobj=io.BytesIO(content)) as archive:
            for member in archive:
                if member.name in known and member.isfile() and (file := archive.extractfile(member)):
                    members[member.name] = read_limited(file)
        meta = json.loads(members["meta.json"])
        docker = meta["Endpoints"]["docker"]
    except (tarfile.TarError, OSError, KeyError, ValueError, TypeError) as error:
        raise CliError(f"cannot import {source}: invalid context archive: {error}") from error
    description = str((meta.get("Metadata") or {}).get("Description") or "")
    skip_tls_verify = bool(docker.get("SkipTLSVerify"))
    certificates = {
        file: members[f"tls/docker/{file}"] for file in TLS_FILES if f"tls/docker/{file}" in members
    }
    contexts.save(Context(name, str(docker["Host"]), description, skip_tls_verify), certificates)
    session.print_line(name)


# -- command definitions -------------------------------------------------------------------------------------
group = CommandGroup(
    "context",
    {
        "create": Command(
            "create",
            _create,
            help="Create a context for a daemon endpoint",
            arguments="CONTEXT",
            flags=(DESCRIPTION, ENDPOINT, Flag("from", TEXT, "Existing context to copy settings from")),
        ),
        "export": Command("export", _export, help="Export a context to a file", arguments="CONTEXT [FILE|-]"),
        "import": Command("import", _import, help="Import a context from a file", arguments="CONTEXT FILE|-"),
        "inspect": Command(
            "inspect",
            _inspect,
            help="Show details of one or more contexts",
            arguments="[CONTEXT...]",
            flags=(INSPECT_FORMAT,),
        ),
        "ls": Command("ls", _ls, help="List contexts", flags=(FORMAT, QUIET), aliases=("list",)),
        "rm": Command(
            "rm",
            _rm,
            help="Remove one or more contexts",
            arguments="CONTEXT [CONTEXT...]",
            flags=(Flag("force", SWITCH, "Remove the context even if it is in use", short="f"),),
            aliases=("remove",),
        ),
        "show": Command("show", _show, help="Print the current context name"),
        "update": Command(
            "update", _update, help="Update a context", arguments="CONTEXT", flags=(DESCRIPTION, ENDPOINT)
        ),
        "use": Command("use", _use, help="Set the current context", arguments="CONTEXT"),
    },
    help="Manage contexts (named daemon endpoints)",
    scope="host",
)
