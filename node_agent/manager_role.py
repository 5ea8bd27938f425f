"""The manager role: all the code that only a manager needs. Only `manager_loader` imports this module."""

from node_agent.listeners.manager_api import install_manager_api
from node_agent.listeners.node_api import ManagerRole
from node_agent.membership.manager_component import quarantine_rolled_back_log, run_manager
from node_agent.membership.rebuild import rebuild_identity
from node_agent.membership.recover import summarize_log


class _Role:
    install_api = staticmethod(install_manager_api)
    run_manager = staticmethod(run_manager)
    quarantine_rolled_back_log = staticmethod(quarantine_rolled_back_log)
    rebuild_identity = staticmethod(rebuild_identity)
    summarize_log = staticmethod(summarize_log)


ROLE: ManagerRole = _Role()
