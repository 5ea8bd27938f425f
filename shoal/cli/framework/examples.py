"""Examples for the help of the most used commands. Only help imports this module.

Integration tests take these command lines from here and run them, and a unit test fails for one that no
test runs. They assume a Compose project with the services `web` and `db` and the volume `pgdata`.
"""

from collections.abc import Mapping

NOTES: Mapping[str, str] = {
    "up": """\
To serve a port of a service at a hostname, add x-shoal to the Compose file:

  services:
    web:
      build: .
      x-shoal: {web: [app.example.org=8000]}""",
}
"""Preformatted text that follows a command's description."""

EXAMPLES: Mapping[str, Mapping[str, str]] = {
    "cluster create": {
        "Check a server, and list the steps without changing it": (
            "shoal cluster create root@203.0.113.1 --dry-run"
        ),
        "Set up a server, with HTTPS certificates from Let's Encrypt": (
            "shoal cluster create root@203.0.113.1 --acme-email me@example.org"
        ),
    },
    "node add": {
        "Add a worker": "shoal node add root@203.0.113.2",
        "Add a manager. Use one, three or five managers": "shoal node add root@203.0.113.2 --manager",
    },
    "up": {
        "Build and deploy, and exit once the services are ready": "shoal up -d",
        "Show what would change": "shoal up --dry-run",
        "Deploy from a script, and wait for at most five minutes": "shoal up -d --yes --wait-timeout 5m",
    },
    "down": {
        "Stop the project, and keep its volumes": "shoal down",
        "Also delete its data, without a prompt": "shoal down --volumes --yes",
    },
    "status": {
        "Check the cluster, and the project in this directory": "shoal status",
        "Print the problems as JSON": "shoal status --format json",
        "List what happened in the last 12 hours": "shoal status --since 12h",
    },
    "logs": {
        "Follow the logs of a service": "shoal logs -f web",
        "Show the last hour, with timestamps": "shoal logs --since 1h -t web",
    },
    "exec": {
        "Open a shell in a service's container": "shoal exec -it web sh",
        "Run a command in the second replica": "shoal exec web.2 env",
        "Save a database dump on this computer": "shoal exec db pg_dump -U postgres > dump.sql",
    },
    "rollback": {
        "Show what a rollback would change": "shoal rollback --dry-run",
        "Restore the previous revision": "shoal rollback",
        "Restore a revision from `shoal project history`": "shoal rollback --to 2",
    },
    "console": {
        "Open the console in your browser": "shoal console",
        "Print the URL of a console that can't make changes": "shoal console --read-only --no-browser",
    },
    "port-forward": {
        "Reach the database at 127.0.0.1:5432": "shoal port-forward db 5432",
        "Reach port 8000 of a service at 127.0.0.1:8080": "shoal port-forward web 8080:8000",
    },
    "project run": {
        "Run a migration in a new container": "shoal project run web ./manage.py migrate",
        "Set a variable, and don't start the dependencies": "shoal project run --no-deps -e DEBUG=1 web env",
    },
    "project history": {
        "List the revisions": "shoal project history",
        "List those of a project by its name": "shoal project history -p notes",
    },
    "project status": {
        "Show the live revision, URLs, replicas and backups": "shoal project status",
        "Check a project from any directory": "shoal project status -p notes",
    },
    "project ps": {
        "List the project's containers on all nodes": "shoal project ps",
        "List those of one service, also if they have exited": "shoal project ps --all web",
    },
    "project restart": {
        "Restart one service": "shoal project restart web",
        "Restart all services": "shoal project restart",
    },
    "project scale": {
        "Run two replicas until the next `up`": "shoal project scale web=2",
        "Return to one replica": "shoal project scale web=1",
    },
    "service why": {
        "Explain why a service's tasks aren't running": "shoal service why web",
        "List the unmet requirements of every node": "shoal service why --nodes 0 web",
    },
    "service restore": {
        "Show which backups would be restored": "shoal service restore --dry-run db",
        "Replace the service's data with its last backup": "shoal service restore db",
        "Bring back the data that the restore replaced": "shoal service restore --undo db",
    },
    "cluster backup enable": {
        "Back up every night. s3.env sets AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY": (
            "shoal cluster backup enable s3:https://s3.example.org/backups \\\n"
            "  --credentials ~/s3.env --recovery-file ~/prod.recovery"
        ),
        "Change the schedule to every six hours": (
            "shoal cluster backup enable s3:https://s3.example.org/backups \\\n"
            "  --recovery-file ~/prod.recovery --schedule '0 */6 * * *'"
        ),
    },
    "volume backup": {
        "Back up a volume now": "shoal volume backup pgdata",
        "Start the backup, and don't wait for it": "shoal volume backup --detach pgdata",
    },
    "volume backups": {
        "List the backups of a volume": "shoal volume backups pgdata",
        "List those of all volumes": "shoal volume backups",
    },
    "secret create": {
        "Create a secret from a file": "shoal secret create api-key key.txt",
        "Read it from standard input": "shoal secret create db-password - < password.txt",
    },
    "node ls": {
        "List the nodes": "shoal node ls",
        "Show their used and reserved CPU and memory": "shoal node ls --usage",
    },
    "node update": {
        "Add a label for placement constraints": "shoal node update --label-add disk=ssd vps2",
        "Move the tasks off a node": "shoal node update --availability drain vps2",
        "Let it run tasks again": "shoal node update --availability active vps2",
    },
    "context use": {
        "Send later commands to another cluster": "shoal context use prod",
        "Return to the daemon on this computer": "shoal context use default",
    },
}
"""For each command, command lines by their purpose."""


def format_examples(path: str) -> str:
    """Return the examples of a command such as `project run` as a shell script, or an empty string."""
    return "\n\n".join(f"# {purpose}\n{line}" for purpose, line in EXAMPLES.get(path, {}).items())
