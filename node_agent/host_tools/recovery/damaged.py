"""Recovery advice for a corrupt state file that prevents the daemon from starting."""

from shlex import quote

from msgspec.structs import replace

from node_agent.host_tools.recovery.advice_model import (
    START_COMMAND,
    STOP_COMMAND,
    RecoveryAdvice,
    RecoveryStep,
    format_shoald_command,
    peer_manager_names,
)
from node_agent.host_tools.recovery.inventory import RecoveryInventory
from node_agent.host_tools.recovery.steps import join_swarm_step


def diagnose_corrupt_file(inventory: RecoveryInventory) -> RecoveryAdvice | None:
    damage = inventory.damage
    if damage is None:
        return None
    diagnosis = f"{damage.summary}."
    if damage.path.parent == inventory.data_dir:
        return RecoveryAdvice(diagnosis=diagnosis, steps=(RecoveryStep(text=damage.remedy),))
    if inventory.can_rebuild:
        text = (
            "Restart the daemon, and unlock it if necessary. The daemon rebuilds the file from the local "
            "Raft log"
        )
        return RecoveryAdvice(
            diagnosis=diagnosis, steps=(RecoveryStep(text=text, commands=(STOP_COMMAND, START_COMMAND)),)
        )

    steps = [
        RecoveryStep(
            text="If you have a backup of the file, restore it and start the daemon",
            commands=(START_COMMAND,),
        )
    ]
    if inventory.log is not None and inventory.log.is_locked and damage.path.name != "lock":
        text = "Otherwise, unlock the Raft log to check whether the file can be rebuilt from it"
        steps.append(
            RecoveryStep(text=text, commands=(f"{format_shoald_command(inventory)} recover --unlock",))
        )
    move = f"mv {quote(str(inventory.data_dir / 'swarm'))} {quote(str(inventory.spare_path))}"
    steps.append(
        RecoveryStep(
            text="Otherwise, move the node identity out of the state directory. Containers keep running",
            commands=(STOP_COMMAND, move),
        )
    )
    peers = peer_manager_names(inventory)
    # WireGuard mesh addresses are unreachable until the node has joined.
    is_reachable = peers and inventory.node is not None and inventory.node.tunnel is None
    address = inventory.managers[peers[0]] if is_reachable else "MANAGER"
    steps.append(join_swarm_step(replace(inventory, is_running=False), address))
    if inventory.is_manager:
        text = (
            "If no other manager survives, restore a snapshot instead of joining. List the available "
            "snapshots"
        )
        steps.append(RecoveryStep(text=text, commands=(f"{format_shoald_command(inventory)} recover",)))
    return RecoveryAdvice(diagnosis=diagnosis, steps=tuple(steps))
