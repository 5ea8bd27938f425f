"""Suggestions for an unknown command, which is more often another tool's word than a typo.

The words are looked up in a table of jobs, translated to Shoal's nouns and verbs, and searched for in the
command tree. `app logs`, `ps:scale` and `machines list` therefore need no entries of their own.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from difflib import get_close_matches
from itertools import pairwise

from shoal.cli.framework.command import (
    Command,
    CommandGroup,
    Invocation,
    LazyCommand,
    resolve_command,
)
from shoal.client.errors import UsageError
from shoal.client.flags.parser import UnknownFlag
from shoal_common.text.suggestion import Suggestion, fill_template

JOBS = {
    "deploy, redeploy, apply, publish, release create, project create, project update": (
        "To deploy the project in this directory, run `<up -d>`"
    ),
    "setup, launch, init, bootstrap, install, provision, node init, node bootstrap, cluster init": (
        "To set up a server, run `shoal cluster create USER@HOST`. To deploy to it, run `<up -d>`"
    ),
    "node create, node clone, node join, cluster add, cluster join": (
        "To add a server, run `<node add USER@HOST>`"
    ),
    "cluster connect, cluster login, cluster use": (
        "To connect to a cluster, run `shoal context create NAME --docker host=ssh://USER@HOST`, "
        "then `shoal context use NAME`"
    ),
    "release, rollout, revision, deployment": "To list the revisions, run `<project history>`",
    "rollback, revert, undo, release rollback": "To restore the previous revision, run `<rollback>`",
    "destroy, teardown, uninstall, undeploy, project destroy, project delete": (
        "To stop the project and keep its data, run `<down>`"
    ),
    "scale, resize, autoscale, scale count, ps scale": (
        "To change the number of replicas, run `<project scale SERVICE=REPLICAS>`"
    ),
    "ssh, shell, sh, bash, ssh console, node exec, node ssh, node run": (
        "For a shell in a service, run `<exec SERVICE sh>`. To list the servers, run `<node ls>`"
    ),
    "pg, psql, postgres, mysql, redis, db, database, addon": (
        "A database is a service of the project. To connect, run `<exec SERVICE COMMAND>` or "
        "`<port-forward SERVICE PORT>`"
    ),
    "sftp, scp, copy, ssh sftp": "To copy files, run `<cp SERVICE:PATH PATH>`",
    "tunnel, forward, proxy": (
        "To reach a service's port, run `<port-forward SERVICE PORT>`. To check the HTTPS proxy, run "
        "`<status>`"
    ),
    "proxy log, caddy log, traefik log": "To see HTTP requests, run `<service logs --requests SERVICE>`",
    "env, envify, var, variable, config set, config unset, config get, config show, config edit": (
        "To change a stored variable, run `<project env set NAME>` and `<project env apply>`. A project "
        "without stored variables reads .env with each `<up -d>`. To see the result, run "
        "`<project config>`, with --stored if the variables are stored"
    ),
    "secret set, secret import, secret add": (
        "To store a secret, run `<secret create NAME FILE>` or `<secret update NAME FILE>`. For the "
        "`secrets` in the Compose file, run `<up -d>`"
    ),
    "cert, certificate, domain, dns, ssl, tls, https, ingress, route, caddy, traefik": (
        "Set hostnames with `x-shoal: {web: [HOSTNAME=PORT]}` on the service, and run `<up -d>`. "
        "Certificates are automatic. To check them, run `<status>`"
    ),
    "open, url, detail, health, check, overview, project info, project show": (
        "For the project's state and addresses, run `<status>`"
    ),
    "dashboard, ui, gui, admin": "To open the web console, run `<console>`",
    "backup, snapshot, dump, volume snapshot": (
        "To turn on backups, run `<cluster backup enable REPOSITORY>`. To make one, run `<project "
        "backup>` or `<volume backup VOLUME>`. To list them, run `<volume backups>`"
    ),
    "restore, backup restore, snapshot restore": (
        "To restore a service's data, run `<service restore SERVICE>`. For all of the project's data, run "
        "`<project restore>`"
    ),
    "metric, monitor, usage": "For resource usage, run `<project stats>`",
    "tail, log": "To follow the logs, run `<logs -f SERVICE>`",
    "migrate, job, one-off": "To run a one-off command, run `<project run --rm SERVICE COMMAND>`",
    "maintenance, suspend, resume": (
        "To take services offline, run `<project stop>`. To bring them back, run `<project start>`"
    ),
    "drain, cordon, node stop, node cordon": (
        "To move the tasks off a server, run `<node update --availability drain NODE>`"
    ),
    "plan, preview, validate": "To see what a deployment would change, run `<up --dry-run>`",
    "lock, lock release": "Deployments need no lock. To see the current one, run `<stack status>`",
    "ip, region": "To list the servers, run `<node ls>`. For an address, run `<node inspect NODE>`",
    "auth, token, access, member, org": (
        "To see your access, run `<whoami>`. To add a person, run `<user invite USER>`"
    ),
    "auth login, auth logout, signup, git remote": (
        "There is no account to log in to. To connect to a cluster, run `shoal context create NAME --docker "
        "host=ssh://USER@HOST`"
    ),
    "registry": "Built images need no registry. To pull private ones, run `shoal login`",
    "cleanup, clean, gc": "To remove unused data from a server, run `<system prune>`",
    "cluster ls": "To list the clusters, run `shoal context ls`. To list the servers, run `<node ls>`",
    "ls": "To list the containers, run `<project ps>`. To list the projects, run `<project ls>`",
}
"""Advice by the words that other tools use for the job, in the singular and after `SYNONYMS`."""
SYNONYMS = {
    **dict.fromkeys(("app", "application", "accessory", "compose", "dyno", "process"), "project"),
    **dict.fromkeys(("machine", "server", "host", "vm"), "node"),
    **dict.fromkeys(("describe", "view"), "inspect"),
    "ctx": "context",
    "svc": "service",
    "services": "service",
    "pod": "task",
    "storage": "volume",
    "list": "ls",
    "remove": "rm",
    "boot": "start",
}
_FALLBACK_VERBS = {
    **dict.fromkeys(("delete", "destroy", "unset"), "rm"),
    **dict.fromkeys(("info", "show", "get", "status"), "inspect"),
    **dict.fromkeys(("add", "new"), "create"),
    **dict.fromkeys(("set", "edit"), "update"),
    "container": "ps",
    "reboot": "restart",
    "restart": "reboot",
    "switch": "use",
}
"""The verb to try in a group that lacks the typed one."""
_ADVICE = {phrase: advice for phrases, advice in JOBS.items() for phrase in phrases.split(", ")}
_GROUP_ATTRIBUTES = ("group", "config", "secret")


def suggest(root: CommandGroup, group: CommandGroup, path: str, args: Sequence[str]) -> str:
    """Return a sentence that names the command for `args`, which `group` does not know, or ""."""
    paths = [*_list_paths(root)]
    known = {word for path in paths for word in path} | {
        *" ".join(_ADVICE).split(),
        *SYNONYMS,
        *_FALLBACK_VERBS,
    }
    scope = path.split()[1:]
    typed = [word for arg in args[:3] for word in arg.lower().split(":") if re.match(r"\w", word)]
    words = [*scope[:1], *(_normalize(word, known) for word in typed)][:3]
    if not scope and words[:1] == ["volumes"]:  # also a command of `project`
        words[0] = "volume"
    typos = get_close_matches(args[0], group.list_names(), n=1, cutoff=0.75)
    if scope:
        is_typo = bool(get_close_matches(args[0], typos, cutoff=0.85))
    else:  # `servce ls` is no request for `ls`
        is_typo = bool(words) and words[0] not in known and (bool(typos) or words[1:2] == ["ls"])
    if typed and not is_typo and (advice := _find(words, paths, is_scoped=bool(scope))):
        return advice.replace(". ", ".\n")
    if typos:
        return f"Did you mean `{typos[0]}`?"
    if not scope and (corrected := get_close_matches(args[0], sorted(known), n=1, cutoff=0.8)):
        return _find([_normalize(corrected[0], known)], paths, is_scoped=False).replace(". ", ".\n")
    return ""


def advise_on_usage(root: CommandGroup, call: Invocation, error: UsageError) -> str:
    """Return a sentence that names the command to run after a usage error, or ""."""
    if isinstance(error, UnknownFlag) and (words := find_accepting_command(root, call)):
        return f"Did you mean `{suggest_words(root, words)}`?"
    return fill_template(call.command.usage_hint)


def suggest_words(root: CommandGroup, words: Sequence[str]) -> Suggestion:
    """Split a command line into its command and arguments."""
    call = resolve_command(root, "", words)
    return Suggestion(call.path, *call.args)


def find_accepting_command(root: CommandGroup, call: Invocation) -> tuple[str, ...]:
    """Return the words of a command with the same name that accepts all the arguments, or ().

    Commands such as `volume rm` get none, because their namesakes act on other objects.
    """
    *scope, name = call.path.split()[1:] or [""]
    if scope not in ([], ["container"], ["project"]) or not isinstance(call.command, Command):
        return ()
    for group in ("project", "service", "stack"):
        command, path, args = resolve_command(root, root.name, (group, name))
        if isinstance(command, Command) and not args:
            with suppress(UsageError):
                command.arity.check(len(command.parse(call.args).args), path)
                return (group, name, *call.args)
    return ()


def _normalize(word: str, known: set[str]) -> str:
    forms = (word, word.removesuffix("s"), word.removesuffix("es"), re.sub("ies$", "y", word))
    word = next((form for form in forms if form in known), word)
    return SYNONYMS.get(word, word)


def _find(words: Sequence[str], paths: Sequence[tuple[str, ...]], *, is_scoped: bool) -> str:
    """Try the most specific reading first: a noun with its verb, then each word alone.

    If `is_scoped`, the first word is a group that the user has typed correctly.
    """
    singular = [word.removesuffix("s") if word in ("logs", "backups") else word for word in words]
    for pair in reversed([*pairwise(singular)]):
        if advice := _ADVICE.get(" ".join(pair)):
            return fill_template(advice)
    noun, verb = "project" if words[0] == "ps" else words[0], words[1] if len(words) > 1 else "ls"
    for path in ((noun, verb), (noun, _FALLBACK_VERBS.get(verb, verb))):
        if path in paths:
            return _format_commands([path])
    # In `certs list` the first word names the job, and in `pg:backups` or `service exec` the second does.
    is_group = (noun, "ls") in paths
    order = (
        (1,)
        if is_scoped
        else (1, 0)
        if is_group or verb in ("backup", "backups", "restore", "logs")
        else (0, 1)
    )
    for index in (index for index in order if index < len(words)):
        if advice := _ADVICE.get(singular[index]):
            return fill_template(advice)
        if matches := [path for path in paths if path[-1] == words[index]]:
            return _format_commands(matches)
    return _format_commands([(noun, "--help")]) if is_group and not is_scoped else ""


def _format_commands(paths: Sequence[tuple[str, ...]]) -> str:
    """Name the commands, with those for a project first."""
    order = ("project", "service", "cluster", "system", "node")
    ranked = sorted(paths, key=lambda path: order.index(path[0]) if path[0] in order else len(order))
    commands = (Suggestion(" ".join(path)) for path in ranked[:3])
    return f"Did you mean {' or '.join(f'`{command}`' for command in commands)}?"


def _list_paths(root: CommandGroup) -> Iterator[tuple[str, ...]]:
    """Yield the commands of the first two levels. Only the modules of groups are imported."""
    for name, entry in root.entries.items():
        group = (
            root.find(name)
            if isinstance(entry, LazyCommand) and entry.attribute in _GROUP_ATTRIBUTES
            else None
        )
        if not isinstance(group, CommandGroup):
            yield (name,)
        elif name != "container":  # its commands are also at the top level
            yield from ((name, child) for child in group.entries)
