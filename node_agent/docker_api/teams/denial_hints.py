"""Hints that suggest alternatives to requests denied to team members. Pure.

Each hint covers one Docker CLI command and uses one of the user's stacks as the example. Most denied requests
have no alternative, and their error only states that they require an administrator.
"""

import re

from manager.access.teams.scope import Scope

ONE_OFF_JOB_COMMAND = (
    "docker service create --mode replicated-job --name {stack}_NAME --network {stack}_default IMAGE COMMAND"
)
"""Example command for a one-off job, such as a migration."""
_COMPOSE_PROJECT_LABEL = "com.docker.compose.project"
_EXAMPLE_LIMITS = "--limit-cpu 0.1 --limit-memory 64M"
_DEPLOYER_HINTS = (
    (
        "POST /containers/create",
        (
            "deploy containers as services with `docker stack deploy -c compose.yml {stack}`, or run a "
            f"one-off job with `{ONE_OFF_JOB_COMMAND}`"
        ),
    ),
    (
        "POST /images/create",
        (
            "nodes pull service images automatically. Deploy with `docker stack deploy -c compose.yml "
            f"{{stack}}`, or run a one-off job with `{ONE_OFF_JOB_COMMAND}`"
        ),
    ),
    (
        "POST /containers/[^/]+/(start|restart)",
        "restart the service instead with `docker service update --force SERVICE`",
    ),
    ("POST /containers/[^/]+/stop", "scale the service down instead with `docker service scale SERVICE=0`"),
    (
        "POST /containers/[^/]+/update",
        "update the service instead with `docker service update --limit-cpu 0.5 --limit-memory 128M SERVICE`",
    ),
    ("DELETE /containers/[^/]+", "remove the service instead with `docker service rm SERVICE`"),
    ("POST /volumes/create", "volumes are created automatically when a service mounts them"),
    (
        "POST /networks/[^/]+/connect",
        "attach the service instead with `docker service update --network-add NETWORK SERVICE`",
    ),
    (
        "POST /networks/[^/]+/disconnect",
        "detach the service instead with `docker service update --network-rm NETWORK SERVICE`",
    ),
)
"""(method and path regex, hint) pairs for members with the `deploy` role."""
_COMMON_HINTS = (
    ("POST /auth", "log in to the registry locally with `docker --context default login`"),
    (
        "POST /(build|session|grpc)",
        "`shoal up` builds a project with your own Docker, and uploads the images",
    ),
)


def denial_hint(method: str, path: str, scope: Scope, query: str = "") -> str:
    """Return the hint for a denied request, prefixed with `; `, or an empty string."""
    request, hints = f"{method} {path}", [*_COMMON_HINTS]
    if is_compose_volume_lookup(method, path, query):
        request = "POST /containers/create"
    if scope.deploy_teams:
        hints += _DEPLOYER_HINTS
    for pattern, hint in hints:
        if re.fullmatch(pattern, request):
            text = hint.format(stack=_example_stack(scope))
            # Teams with resource limits must set limits on every task.
            if any(team.limit_cpu or team.limit_memory for team in scope.deploy_teams):
                text = text.replace(" IMAGE", f" {_EXAMPLE_LIMITS} IMAGE")
            return f"; {text}"
    return ""


def is_compose_volume_lookup(method: str, path: str, query: str) -> bool:
    """True if Docker Compose is listing a project's volumes, which precedes creating containers."""
    return (method, path) == ("GET", "/volumes") and _COMPOSE_PROJECT_LABEL in query


def _example_stack(scope: Scope) -> str:
    """Return a stack name that the user can deploy, for use in examples."""
    names = [name for team in scope.deploy_teams for name in team.stacks]
    if not names:
        return "STACK"
    # Prefer a literal name to a wildcard pattern.
    literal_names = [name for name in names if "*" not in name]
    return literal_names[0] if literal_names else names[0].replace("*", "x")
