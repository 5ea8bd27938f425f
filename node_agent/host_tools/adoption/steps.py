"""Registry of the migration steps that run on each host.

`shoald adopt host STEP` reads JSON input and writes a JSON result. Every step is idempotent.
"""

import importlib
from collections.abc import Callable, Mapping
from typing import Any

from node_agent.config import Config

Step = Callable[[Config, Mapping[str, Any]], Any]
"""Takes the daemon configuration and the step input. Returns a JSON-serializable value or raises ShoalError.
"""

STEPS: Mapping[str, str] = {
    "change-over": "node_agent.host_tools.adoption.cutover:change_over",
    "daemon-start": "node_agent.host_tools.adoption.daemon:start",
    "daemon-stop": "node_agent.host_tools.adoption.daemon:stop",
    "engine-back": "node_agent.host_tools.adoption.engine_rollback:engine_back",
    "engine-forget": "node_agent.host_tools.adoption.engine_rollback:engine_forget",
    "engine-out": "node_agent.host_tools.adoption.engine_detach:engine_out",
    "engine-ready": "node_agent.host_tools.adoption.engine_detach:engine_ready",
    "has-left": "node_agent.host_tools.engine_journal:has_left",
    "hold": "node_agent.host_tools.adoption.traffic_hold:hold",
    "look": "node_agent.host_tools.adoption.inspect_host:look",
    "old-overlays": "node_agent.host_tools.adoption.cutover:leave_overlays",
    "place": "node_agent.host_tools.adoption.write_state:place",
    "plain-containers": "node_agent.host_tools.adoption.standalone_containers:plain_containers",
    "registry-auths": "node_agent.host_tools.adoption.registry_auths:registry_auths_step",
    "release": "node_agent.host_tools.adoption.traffic_hold:release",
    "secrets-container": "node_agent.host_tools.adoption.secrets_host:container_spec_step",
    "secrets-take": "node_agent.host_tools.adoption.secrets_host:take_step",
    "unplace": "node_agent.host_tools.adoption.remove_state:unplace",
}
"""`module:function` by step name. Modules are imported lazily."""


def load_step(name: str) -> Step | None:
    """Import and return a step's function, or None if the name is unknown.

    The calling host may be running a newer version.
    """
    if name not in STEPS:
        return None
    module, _, function = STEPS[name].partition(":")
    step_function: Step = getattr(importlib.import_module(module), function)
    return step_function
