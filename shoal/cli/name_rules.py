"""What the arguments of each command name, and what happens if they name part of the directory's project.

`shoal.cli.short_names` applies these rules. A test fails for a command that takes such names and has no rule.
"""

import enum
from typing import NamedTuple


class Kind(enum.Enum):
    """What an argument names. The values appear in messages."""

    SERVICE = "service"
    CONTAINER = "container"
    """A container, or a service or task that stands for one."""
    VOLUME = "volume"
    BACKED_UP_VOLUME = "backed-up volume"
    """A volume that may exist only in the backup repository."""
    OBJECT = "object"
    STACK = "stack"
    """A stack. Only a missing argument is filled in."""
    IMAGE = "image"
    """An image or a build context. Only the command can tell whether it exists."""
    NOTHING = "argument"


class Action(enum.Enum):
    """What to do with a short name."""

    RESOLVE = enum.auto()
    """Run the `project` command if it accepts the command line, or else substitute the full name."""
    CONFIRM = enum.auto()
    """Substitute the full name. Like `up`, first ask if the deployed project seems to be a different one."""
    FORWARD = enum.auto()
    """Run the `project` command, but never for the whole project: an empty `$(...)` also leaves no names."""
    ADVISE = enum.auto()
    """Fail as before, and name the command that works. Every command that deletes or kills has this."""


class Rule(NamedTuple):
    """How one command treats the names of the project."""

    kind: Kind
    action: Action
    counterpart: str = ""
    """The command that does the same for a project."""
    positions: slice = slice(None)
    """The arguments that are names."""


_FIRST = slice(1)


def _rules(prefix: str, names: str, rule: Rule, *, has_counterparts: bool = False) -> dict[str, Rule]:
    return {
        f"{prefix}{name}": rule._replace(counterpart=f"project {name}") if has_counterparts else rule
        for name in names.split()
    }


def _container_rules(prefix: str) -> dict[str, Rule]:
    resolve, advise = Rule(Kind.CONTAINER, Action.RESOLVE), Rule(Kind.CONTAINER, Action.ADVISE)
    return {
        **_rules(prefix, "cp logs stats top", resolve, has_counterparts=True),
        **_rules(
            prefix, "attach exec export port", resolve._replace(positions=_FIRST), has_counterparts=True
        ),
        **_rules(prefix, "restart start", Rule(Kind.CONTAINER, Action.FORWARD), has_counterparts=True),
        **_rules(prefix, "kill pause rm stop unpause wait", advise, has_counterparts=True),
        f"{prefix}commit": Rule(Kind.CONTAINER, Action.ADVISE, "project commit", _FIRST),
        f"{prefix}diff": resolve,
        f"{prefix}update": advise._replace(counterpart="service update"),
        f"{prefix}run": Rule(Kind.IMAGE, Action.ADVISE, "project run", _FIRST),
        f"{prefix}create": Rule(Kind.IMAGE, Action.ADVISE, "up", _FIRST),
    }


RULES = {
    **_container_rules(""),
    **_container_rules("container "),
    "container inspect": Rule(Kind.CONTAINER, Action.RESOLVE),
    "container ls": Rule(Kind.NOTHING, Action.RESOLVE, "project ps"),
    "ps": Rule(Kind.NOTHING, Action.RESOLVE, "project ps"),
    "events": Rule(Kind.NOTHING, Action.RESOLVE, "project events"),
    "history": Rule(Kind.IMAGE, Action.RESOLVE, "project history"),
    "inspect": Rule(Kind.OBJECT, Action.RESOLVE),
    "port-forward": Rule(Kind.CONTAINER, Action.RESOLVE, "project port-forward", _FIRST),
    **_rules("", "build pull push", Rule(Kind.IMAGE, Action.ADVISE), has_counterparts=True),
    **_rules("service ", "history inspect logs ps runs stats why", Rule(Kind.SERVICE, Action.RESOLVE)),
    **_rules(
        "service ", "promote rebalance restore rollback run scale update", Rule(Kind.SERVICE, Action.CONFIRM)
    ),
    "service rebuild": Rule(Kind.SERVICE, Action.ADVISE, positions=_FIRST),
    "service rm": Rule(Kind.SERVICE, Action.ADVISE),
    **_rules("task ", "inspect logs why", Rule(Kind.SERVICE, Action.RESOLVE)),
    # These have names only in flags.
    **dict.fromkeys(
        ("task ls", "node ps", "service create"), Rule(Kind.SERVICE, Action.RESOLVE, "", slice(0))
    ),
    "volume inspect": Rule(Kind.VOLUME, Action.RESOLVE),
    "volume backup": Rule(Kind.VOLUME, Action.CONFIRM),
    "volume backups": Rule(Kind.BACKED_UP_VOLUME, Action.RESOLVE),
    "volume restore": Rule(Kind.BACKED_UP_VOLUME, Action.CONFIRM),
    **_rules("volume ", "move replicate", Rule(Kind.VOLUME, Action.CONFIRM, positions=_FIRST)),
    # A new primary node can discard the latest writes.
    "volume set-primary": Rule(Kind.VOLUME, Action.ADVISE, positions=_FIRST),
    **_rules("volume ", "forget rm", Rule(Kind.VOLUME, Action.ADVISE)),
    **_rules("stack ", "history logs ps services status", Rule(Kind.STACK, Action.RESOLVE)),
    **_rules("stack ", "pause rollback sync unpause", Rule(Kind.STACK, Action.CONFIRM)),
    **_rules("stack ", "rm unfollow", Rule(Kind.STACK, Action.ADVISE)),
    "stack deploy": Rule(Kind.STACK, Action.ADVISE, "up -d"),
    "stack diff": Rule(Kind.STACK, Action.ADVISE, "up --dry-run"),
}
"""By command, without the program's name."""
