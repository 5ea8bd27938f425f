"""The rows of the table. A unit test compares them with the CLI's commands that wait for services."""

from collections.abc import Mapping

from integration.rollouts import entry_points, restarts

ENTRY_POINTS: Mapping[str, type[entry_points.EntryPoint]] = {
    "service_create": entry_points.ServiceCreate,
    "service_update": entry_points.ServiceUpdate,
    "service_scale": entry_points.ServiceScale,
    "secret_update": entry_points.SecretUpdate,
    "config_update": entry_points.ConfigUpdate,
    "stack_deploy": entry_points.StackDeploy,
    "stack_status": entry_points.StackStatus,
    "compose_up": entry_points.Up,
    "compose_reserve": entry_points.UpWithReserve,
    "compose_stop_first": entry_points.UpStopFirst,
    "env_apply": entry_points.EnvApply,
    "git_sync": entry_points.Git,
    "console_api": entry_points.Console,
    "service_rollback": entry_points.ServiceRollback,
    "stack_rollback": entry_points.StackRollback,
    "service_auto_rollback": entry_points.ServiceAutoRollback,
    "compose_auto_rollback": entry_points.UpAutoRollback,
    "service_promote": restarts.ServicePromote,
    "service_rebalance": restarts.ServiceRebalance,
    "service_rebuild": restarts.ServiceRebuild,
    "service_restore": restarts.ServiceRestore,
    "volume_restore": restarts.VolumeRestore,
    "volume_move": restarts.VolumeMove,
    "volume_set_primary": restarts.VolumeSetPrimary,
    "project_restart": restarts.ProjectRestart,
    "project_start": restarts.ProjectStart,
    "project_scale": restarts.ProjectScale,
    "node_drain": restarts.NodeDrain,
    "node_move_volumes": restarts.NodeDrainWithVolumes,
    "node_reboot": restarts.NodeReboot,
    "cluster_restore": restarts.ClusterRestore,
}

EXCUSED = {
    "cluster upgrade": "It restarts the daemons, and their tasks keep running.",
    "project create": "It starts no task.",
    "service run": "It starts a job, which runs to completion and serves no requests.",
}
"""Commands that wait for services but restart none of their tasks, with the reason."""
