"""`project backup`, `project restore` and `stack restore`: the data of all services at once."""

from shoal.cli.commands.projects.project import (
    PROJECT_FLAGS,
    confirm_project,
    fetch_selected_project,
    select_targets,
)
from shoal.cli.commands.services.service_restore import FROM, RESTORE_FLAGS, restore_services
from shoal.cli.commands.volumes.volume_backup import back_up_together
from shoal.cli.framework.command import Command, Names, Waits
from shoal.cli.prompts import YES
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import CliError
from shoal.client.flags.parser import ParsedArguments
from shoal.client.flags.service import DETACH
from shoal.deploy.deployed import DeployedProject, fetch_deployed_project
from shoal.deploy.stack_name import validate_stack_name
from shoal.deploy.summary import select_volumes
from shoal_common.text.suggestion import Suggestion


def _select_services(session: Session, parsed: ParsedArguments) -> DeployedProject:
    confirm_project(session, parsed.flags)
    project = fetch_selected_project(session, parsed.flags)
    if not (targets := select_targets(session, parsed, project)):
        raise CliError(
            f"no selected service of {project.name} is deployed. Run `{Suggestion('up -d')}` first"
        )
    for name, target in zip(parsed.args, targets, strict=False):
        if target.slot:
            raise CliError(f"{name} is not a service. For all replicas of {target.service}, use that name")
    return project._replace(services={target.service: project.services[target.service] for target in targets})


def _has_data(volume: Json) -> bool:
    if volume.get("Home"):
        return bool(volume.get("HasData"))
    return any(copy["Replicas"] for copy in volume.get("Copies", ()))


def _backup(session: Session, parsed: ParsedArguments) -> None:
    project, records = _select_services(session, parsed), session.client.list("/shoal/volumes")
    volumes = {
        volume["Name"]: volume
        for service in project.services.values()
        for volume in select_volumes(service, records)
    }
    names = [name for name, volume in volumes.items() if _has_data(volume)]
    for name in sorted(volumes.keys() - names):
        session.warn_once(f"WARNING: volume {name} is skipped, because it has no data on the nodes")
    if not names:
        raise CliError(f"nothing to back up: no local volume has data of {', '.join(project.services)}")
    back_up_together(session, names, is_detached=parsed.flags.is_enabled("detach"))


def _restore(session: Session, parsed: ParsedArguments) -> None:
    project = _select_services(session, parsed)
    names = [service["Spec"]["Name"] for service in project.services.values()]
    undo = Suggestion("project restore --undo", *parsed.args)
    restore_services(session, names, parsed.flags, subject=("project", project.name), undo=undo)


def _restore_stack(session: Session, parsed: ParsedArguments) -> None:
    name = validate_stack_name(parsed.args[0])
    if not (services := fetch_deployed_project(session, name).services):
        raise CliError(f"nothing found in stack: {name}")
    names = [service["Spec"]["Name"] for service in services.values()]
    undo = Suggestion("stack restore --undo", name)
    restore_services(session, names, parsed.flags, subject=("stack", name), undo=undo)


backup = Command(
    "backup",
    _backup,
    help="Back up the project's volumes",
    arguments="[SERVICE...]",
    flags=(DETACH, YES, *PROJECT_FLAGS),
    waits=Waits.OTHER,
)
restore = Command(
    "restore",
    _restore,
    help="Restore the project's volumes from backups",
    arguments="[SERVICE...]",
    flags=(FROM, *RESTORE_FLAGS, *PROJECT_FLAGS),
    waits=Waits.SERVICES,
)
stack_restore = Command(
    "restore",
    _restore_stack,
    help="Restore a stack's volumes from backups",
    arguments="STACK",
    flags=(FROM, *RESTORE_FLAGS),
    complete="stack",
    waits=Waits.SERVICES,
    names=Names("stack", "confirm"),
)
