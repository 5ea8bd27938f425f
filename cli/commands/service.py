"""`shoal service`: manage swarm services.

Subcommands are imported lazily from separate modules, so that `service ls` doesn't have to load the hundred
flags of `create`.
"""

from __future__ import annotations

from cli.framework.command import CommandGroup, LazyCommand

group = CommandGroup(
    "service",
    {
        "create": LazyCommand("cli.commands.service_create", "create", "Create a new service"),
        "history": LazyCommand(
            "cli.commands.service_history", "history", "Show a service's revision history"
        ),
        "inspect": LazyCommand(
            "cli.commands.service_inspect", "inspect", "Show details of one or more services"
        ),
        "logs": LazyCommand(
            "cli.commands.service_logs", "logs_command", "Show the logs of a service or task"
        ),
        "ls": LazyCommand("cli.commands.service_list", "ls", "List services", ("list",)),
        "promote": LazyCommand(
            "cli.commands.service_update",
            "promote",
            "Promote a canary update to the service's remaining tasks",
        ),
        "ps": LazyCommand("cli.commands.service_ps", "ps", "List the tasks of one or more services"),
        "rebalance": LazyCommand(
            "cli.commands.service_rebalance",
            "rebalance",
            "Redistribute service tasks evenly across nodes",
        ),
        "rebuild": LazyCommand(
            "cli.commands.service_rebuild",
            "rebuild",
            "Start a replica of a stateful service over with empty volumes",
        ),
        "restore": LazyCommand(
            "cli.commands.service_restore", "restore", "Restore all volumes of a service from backups"
        ),
        "rm": LazyCommand("cli.commands.service_remove", "rm", "Remove one or more services", ("remove",)),
        "rollback": LazyCommand(
            "cli.commands.service_update", "rollback", "Roll back a service to a previous version"
        ),
        "run": LazyCommand("cli.commands.service_run", "run_command", "Run a job now"),
        "runs": LazyCommand("cli.commands.service_run", "runs", "List the runs of a job"),
        "scale": LazyCommand(
            "cli.commands.service_scale", "scale", "Set the replica count of one or more services"
        ),
        "stats": LazyCommand(
            "cli.commands.service_stats",
            "stats",
            "Show resource usage, HTTP requests and autoscaling status for services",
        ),
        "update": LazyCommand("cli.commands.service_update", "update", "Update a service"),
        "why": LazyCommand("cli.commands.why", "service_why", "Explain why services are not running"),
    },
    help="Manage services",
)
