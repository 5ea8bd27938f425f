"""Advice for a node that must rejoin its cluster."""

UNKNOWN_AFTER_RECOVERY = (
    "this node is not a member of the recovered swarm. Its containers have been preserved. Run `shoald "
    "recover` on this host for instructions on rejoining with them, or `shoal swarm leave --force` to "
    "delete them"
)


def format_untrusted_ca_hint(address: str) -> str:
    """Return the remediation hint for a node that was pointed at a cluster with a different CA."""
    return f"this node does not trust the CA of the swarm at {address}. {format_rejoin_steps(address)}"


def format_rejoin_steps(address: str) -> str:
    command = f"`shoald rejoin --token TOKEN {address.removesuffix(':2377')}`"
    return (
        f"Stop the daemon, run {command}, then start the daemon. Get TOKEN by running `shoal swarm "
        "join-token -q worker` on that manager"
    )
