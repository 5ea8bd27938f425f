"""The public interfaces that the previous release offered, and those that this one has removed on purpose."""

from pathlib import Path

(_RECORD,) = Path(__file__).parent.glob("*/offered.txt")
RECORDED = set(_RECORD.read_text().splitlines())
REMOVED = {
    "route GET /shoal/stacks/{id}/fingerprint",
    "shoal project rollback --timeout",
    "shoal project up --home",
    "shoal rollback --timeout",
    "shoal service create --companion-of",
    "shoal service update --companion-of",
    "shoal stack deploy --timeout",
    "shoal stack rollback --timeout",
    "shoal stack status --timeout",
    "shoal stack up --timeout",
    "shoal swarm adopt plan --way",
    "shoal swarm adopt run --way",
    "shoal swarm adopt save --way",
    "shoal swarm init --sign-in-provider",
    "shoal swarm init --web-balancers",
    "shoal swarm update --sign-in-provider",
    "shoal swarm update --web-balancers",
    "shoal up --home",
    "shoal volume copy --take-over",
    "shoal volume replicate --take-over",
    "shoald adopt plan --way",
    "shoald adopt run --way",
    "shoald adopt save --way",
}
"""Each has an upgrade step in the changelog."""
