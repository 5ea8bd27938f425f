"""Keeps Shoal's settings when a client replaces the labels of the swarm or of a node.

In Swarm, these labels belong to the user, so tools such as Ansible send only their own. An update therefore
removes an `io.shoal.*` label only if it names the label in `removeLabel`.
"""

from collections.abc import Mapping

from node_agent.docker_api.http.messages import SHOAL_CLIENTS, ApiRequest
from shoal_common.api.cluster_settings import LABEL_PREFIX


def keep_omitted_settings(
    request: ApiRequest, requested: Mapping[str, str], current: Mapping[str, str]
) -> Mapping[str, str]:
    """Return the labels that the update stores."""
    if _sends_back_all_labels(request.headers.get("user-agent")):
        return requested
    removed = request.query.get_all("removeLabel")
    kept = {
        key: value for key, value in current.items() if key.startswith(LABEL_PREFIX) and key not in removed
    }
    return {**kept, **requested}


def _sends_back_all_labels(user_agent: str) -> bool:
    """Return True for the clients that omit a label only if their user removes it.

    Docker's CLI has no other way to express `--label-rm`, and neither have the clients of Shoal 2.0.
    """
    return user_agent.startswith("Docker-Client/") or user_agent in SHOAL_CLIENTS
