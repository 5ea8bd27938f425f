"""Collects the problems of the whole swarm in one list, with the most urgent first.

Pure.

Successful changes are not problems: a starting task, an update between two batches, a restarting node, a
drain. The cost is one check of each task and service.
"""

from collections.abc import Collection, Sequence
from itertools import chain

from msgspec import Struct

from cluster.api.contracts import HeardScaling
from manager.load.levels import Forecast
from manager.problems.troubles.backups import of_backups
from manager.problems.troubles.certificates import of_certificates
from manager.problems.troubles.console import of_console
from manager.problems.troubles.host_access import of_host_access
from manager.problems.troubles.image_updates import of_image_updates
from manager.problems.troubles.images import of_images
from manager.problems.troubles.leader_loops import of_leader_loops
from manager.problems.troubles.load import of_load
from manager.problems.troubles.managers import of_unreached
from manager.problems.troubles.nodes import of_managers, of_nodes, of_ports
from manager.problems.troubles.people import of_people
from manager.problems.troubles.receivers import of_receivers
from manager.problems.troubles.repositories import of_repositories
from manager.problems.troubles.runs import of_runs
from manager.problems.troubles.second_copies import of_second_copies
from manager.problems.troubles.secrets import of_secrets
from manager.problems.troubles.services import of_networks, of_services
from manager.problems.troubles.soon import of_soon
from manager.problems.troubles.start_order import with_start_order
from manager.problems.troubles.survey import survey
from manager.problems.troubles.task_ports import find_port_problems
from manager.problems.troubles.trouble import Trouble
from manager.problems.troubles.tunnel import of_tunnel
from manager.problems.troubles.volumes import of_volumes
from manager.problems.troubles.web import of_labels, of_logins, of_names
from manager.store.snapshot import Snapshot


class Status(Struct, frozen=True, kw_only=True, gc=False):
    troubles: tuple[Trouble, ...]
    notes: tuple[Trouble, ...]
    """What is worth knowing, and no problem."""
    soon: tuple[Trouble, ...]
    """What will be a problem."""
    nodes: int
    services: int
    serving: int
    """Tasks."""


def status(
    now: Snapshot,
    *,
    at: int,
    scaling: Sequence[HeardScaling] = (),
    lost_images: Collection[str] = (),
    forecasts: Sequence[Forecast] = (),
    whole: Snapshot | None = None,
) -> Status:
    """`at`: wall clock in ns, to tell what is lately from what is over.

    `whole`: the state of the whole swarm, if `now` is only the part that a person sees.

    Not in the store are `scaling`, what the leader scales by, `lost_images`, those that no node has, and
    `forecasts` of what will be full.
    """
    odd = survey(now, at)
    of_tasks = chain(
        of_services(now, odd, at),
        of_load(now, odd, scaling),
        of_runs(now, at),
        of_images(now, lost_images),
    )
    # Only these can be what other services wait for.
    in_order = with_start_order(now, of_tasks, at)
    everything = [
        *of_nodes(now),
        *of_leader_loops(now),
        *of_unreached(now),
        *in_order,
        *of_volumes(now),
        *of_second_copies(now, at),
        *of_backups(now, at),
        *of_ports(now),
        *find_port_problems(now, odd, at),
        *of_networks(now),
        *of_names(now),
        *of_logins(now, whole or now),
        *of_labels(now),
        *of_managers(now),
        *of_host_access(now),
        *of_certificates(now, at),
        *of_console(now, at),
        *of_people(now, at),
        *of_repositories(now),
        *of_image_updates(now, at),
        *of_receivers(now),
        *of_secrets(now),
        *of_tunnel(now),
    ]
    return Status(
        troubles=tuple(trouble for trouble in everything if not trouble.is_note),
        notes=tuple(trouble for trouble in everything if trouble.is_note),
        soon=tuple(of_soon(now, at, forecasts)),
        nodes=sum(not node.has_left for node in now.nodes.values()),
        services=sum(service.step is None for service in now.services.values()),
        serving=odd.serving,
    )
