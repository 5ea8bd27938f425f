"""`shoal plugin`: manage the local engine's volume, network and logging plugins.

A plugin is an image that the engine runs with host privileges, such as device access or mounts. The user must
grant these privileges before installation.
"""

from shoal.cli.cmdutil.batch import run_for_each
from shoal.cli.cmdutil.inspection import inspect_each
from shoal.cli.cmdutil.simple_command import per_name_command
from shoal.cli.formatting.columns import Column, format_description, print_objects
from shoal.cli.formatting.render import INSPECT_FORMAT, NO_TRUNC, QUIET, make_format_flag
from shoal.cli.framework.command import Command, CommandGroup
from shoal.cli.prompts import YES, ask, explain_refusal
from shoal.cli.session import Session
from shoal.client.connection.client import encode_filters, iter_json_stream
from shoal.client.errors import CliError
from shoal.client.flags.key_values import FILTER, group_filters
from shoal.client.flags.parser import SECONDS, SWITCH, TEXT, Flag, ParsedArguments
from shoal.client.images import registry_auth
from shoal.client.images.progress import display_progress
from shoal.client.images.references import parse_reference
from shoal.client.util.names import short_id
from shoal_common.text.images import with_default_tag
from shoal_common.text.suggestion import Suggestion

COLUMNS = (
    Column(
        "ID",
        "ID",
        lambda plugin, look: plugin.get("Id", "") if look.no_trunc else short_id(plugin.get("Id", "")),
    ),
    Column("Name", "NAME", lambda plugin, _: plugin["Name"]),
    Column(
        "Description",
        "DESCRIPTION",
        lambda plugin, look: format_description((plugin.get("Config") or {}).get("Description") or "", look),
    ),
    Column("Enabled", "ENABLED", lambda plugin, _: str(bool(plugin.get("Enabled"))).lower()),
    Column("PluginReference", "PLUGIN REFERENCE", lambda plugin, _: plugin.get("PluginReference", "")),
)
GRANT_FLAG = Flag("grant-all-permissions", SWITCH, "Grant all requested privileges without prompting")


def _ls(session: Session, parsed: ParsedArguments) -> None:
    plugins = (
        session.client.get("/plugins", encode_filters(group_filters(parsed.flags.get_list("filter")))) or []
    )
    print_objects(session, COLUMNS, ("ID", "Name", "Description", "Enabled"), plugins, parsed.flags)


def _inspect(session: Session, parsed: ParsedArguments) -> None:
    inspect_each(session, parsed, lambda name: session.client.get(f"/plugins/{name}/json"), kind="Object")


def _install(session: Session, parsed: ParsedArguments) -> None:
    """Install a plugin once the user has granted its privileges."""
    flags, (image, *settings) = parsed.flags, parsed.args
    remote, name = with_default_tag(parse_reference(image).familiar), flags.text("alias")
    _pull_plugin(session, parsed, "/plugins/pull", remote, {"name": name} if name else {})
    name = with_default_tag(name) if name else remote
    # Apply settings first, because they can only be changed while the plugin is disabled.
    if settings:
        session.client.post(f"/plugins/{name}/set", settings)
    if not flags.is_enabled("disable"):
        session.client.post(f"/plugins/{name}/enable", query={"timeout": 0})
    session.print_line(f"Installed plugin {name}")


def _enable(session: Session, parsed: ParsedArguments) -> None:
    """Enable plugins. The engine requires the timeout parameter."""
    query = {"timeout": parsed.flags.value("timeout", 30)}
    run_for_each(
        session, parsed.args, lambda name: session.client.post(f"/plugins/{name}/enable", query=query)
    )


def _upgrade(session: Session, parsed: ParsedArguments) -> None:
    """Upgrade a plugin. The engine requires it to be disabled."""
    name, *image = parsed.args
    plugin = session.client.get(f"/plugins/{name}/json")
    if plugin.get("Enabled"):
        raise CliError(
            f"the plugin must be disabled before upgrading. Run `{Suggestion('plugin disable', name)}`"
        )
    # Default to pulling the installed reference again.
    remote = with_default_tag(image[0] if image else plugin.get("PluginReference", ""))
    _pull_plugin(session, parsed, f"/plugins/{name}/upgrade", remote, {})
    session.print_line(f"Upgraded plugin {name} to {remote}")


def _pull_plugin(
    session: Session, parsed: ParsedArguments, path: str, remote: str, query: dict[str, str]
) -> None:
    """Prompt for the plugin's privileges, then pull it. Raises CliError if the user declines."""
    headers = {"X-Registry-Auth": registry_auth.load_auth_header(session, remote)}
    privileges = session.client.get("/plugins/privileges", {"remote": remote}, headers=headers) or []
    if privileges and not parsed.flags.is_enabled("grant-all-permissions"):
        session.print_line(f"Plugin {remote!r} is requesting the following privileges:")
        for privilege in privileges:
            session.print_line(f" - {privilege['Name']}: {privilege.get('Value')}")
        if not ask(session, "Do you grant the above permissions?"):
            raise CliError(explain_refusal(session, "permission denied while installing plugin"))
    # The engine verifies that the plugin still requests these privileges.
    with session.client.stream(
        path, {"remote": remote, **query}, method="POST", body=privileges, headers=headers
    ) as response:
        display_progress(session.out, iter_json_stream(response))


def _set(session: Session, parsed: ParsedArguments) -> None:
    name, *settings = parsed.args
    session.client.post(f"/plugins/{name}/set", settings)


PLUGIN_ARGUMENTS = "PLUGIN [PLUGIN...]"
group = CommandGroup(
    "plugin",
    {
        "disable": per_name_command(
            "disable",
            "POST /plugins/{}/disable",
            "Disable one or more plugins",
            {Flag("force", SWITCH, "Disable the plugin even if it is in use", short="f"): "force"},
            arguments=PLUGIN_ARGUMENTS,
            complete="plugin",
        ),
        "enable": Command(
            "enable",
            _enable,
            help="Enable one or more plugins",
            arguments=PLUGIN_ARGUMENTS,
            flags=(Flag("timeout", SECONDS, "Plugin response timeout", default="30s"),),
            complete="plugin",
        ),
        "inspect": Command(
            "inspect",
            _inspect,
            help="Show details of one or more plugins",
            arguments=PLUGIN_ARGUMENTS,
            flags=(INSPECT_FORMAT,),
        ),
        "install": Command(
            "install",
            _install,
            help="Install and enable a plugin",
            arguments="PLUGIN [KEY=VALUE...]",
            flags=(
                Flag("alias", TEXT, "Local alias for the plugin"),
                Flag("disable", SWITCH, "Install the plugin without enabling it"),
                GRANT_FLAG,
                YES,
            ),
        ),
        "ls": Command(
            "ls",
            _ls,
            help="List plugins",
            flags=(
                Flag("filter", FILTER, "Filter plugins (e.g. enabled=true)", short="f"),
                make_format_flag("pluginsFormat"),
                NO_TRUNC,
                QUIET,
            ),
            aliases=("list",),
        ),
        "rm": per_name_command(
            "rm",
            "DELETE /plugins/{}",
            "Remove one or more plugins",
            {Flag("force", SWITCH, "Remove the plugin even if it is enabled", short="f"): "force"},
            arguments=PLUGIN_ARGUMENTS,
            aliases=("remove",),
            complete="plugin",
        ),
        "set": Command(
            "set", _set, help="Update plugin settings", arguments="PLUGIN KEY=VALUE [KEY=VALUE...]"
        ),
        "upgrade": Command(
            "upgrade",
            _upgrade,
            help="Upgrade a plugin to a newer version",
            arguments="PLUGIN [REMOTE]",
            flags=(GRANT_FLAG, YES),
        ),
    },
    help="Manage engine plugins on this node",
    scope="node",
)
