"""The offer of WireGuard that ends `cluster upgrade` and `swarm adopt run`, if the managers see a need."""

from typing import Any

ENCRYPTION_QUESTION = "Enable WireGuard now? Tasks keep running."


def describe_unencrypted_traffic(status: dict[str, Any]) -> list[str]:
    """Return a warning for each problem in a response of `/shoal/status` that WireGuard would solve."""
    warnings = []
    for problem in status.get("Troubles") or ():
        cure = problem.get("Cure") or {}
        if cure.get("Code") == "enable_wireguard":
            fix = f"{cure['Text']} with `{cure['Command']}`"
            warnings.append(f"{problem['Title']}: {problem['Reason']}. {fix}")
    return warnings
