"""`shoal service`: manage swarm services.

Subcommands are imported lazily from separate modules, so that `service ls` doesn't have to load the hundred
flags of `create`.
"""

from shoal.cli.framework.command import CommandGroup, LazyCommand

group = CommandGroup(
    "service",
    {
        "create": LazyCommand("shoal.cli.commands.services.service_create", "create", "Create a new service"),
        "history": LazyCommand(
            "shoal.cli.commands.services.service_history", "history", "Show a service's revision history"
        ),
        "inspect": LazyCommand(
            "shoal.cli.commands.services.service_inspect", "inspect", "Show details of one or more services"
        ),
        "logs": LazyCommand(
            "shoal.cli.commands.services.service_logs", "logs_command", "Show the logs of a service or task"
        ),
        "ls": LazyCommand("shoal.cli.commands.services.service_list", "ls", "List services", ("list",)),
        "promote": LazyCommand(
            "shoal.cli.commands.services.service_update",
            "promote",
            "Promote a canary update to the service's remaining tasks",
        ),
        "ps": LazyCommand(
            "shoal.cli.commands.services.service_ps", "ps", "List the tasks of one or more services"
        ),
        "rebalance": LazyCommand(
            "shoal.cli.commands.services.service_rebalance",
            "rebalance",
            "Redistribute service tasks evenly across nodes",
        ),
        "rebuild": LazyCommand(
            "shoal.cli.commands.services.service_rebuild",
            "rebuild",
            "Start a replica of a stateful service over with empty volumes",
        ),
        "restore": LazyCommand(
            "shoal.cli.commands.services.service_restore",
            "restore",
            "Restore all volumes of a service from backups",
        ),
        "rm": LazyCommand(
            "shoal.cli.commands.services.service_remove", "rm", "Remove one or more services", ("remove",)
        ),
        "rollback": LazyCommand(
            "shoal.cli.commands.services.service_update",
            "rollback",
            "Roll back a service to a previous version",
        ),
        "run": LazyCommand(
            "shoal.cli.commands.services.service_run", "run_command", "Run a job now, or a one-off command"
        ),
        "runs": LazyCommand("shoal.cli.commands.services.service_run", "runs", "List the runs of a job"),
        "scale": LazyCommand(
            "shoal.cli.commands.services.service_scale",
            "scale",
            "Set the replica count of one or more services",
        ),
        "stats": LazyCommand(
            "shoal.cli.commands.services.service_stats",
            "stats",
            "Show resource usage, HTTP requests and autoscaling status for services",
        ),
        "update": LazyCommand("shoal.cli.commands.services.service_update", "update", "Update a service"),
        "why": LazyCommand(
            "shoal.cli.commands.services.why",
            "service_why",
            "Explain why services are not running, or cannot reach a host",
        ),
    },
    help="Manage services",
    scope="cluster",
)
