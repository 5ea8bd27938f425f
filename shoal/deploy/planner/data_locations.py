"""Data-aware placement of services that use bind mounts or existing volumes.

Services must be co-located if they mount the same directory or volume, if they mount nested directories, or
if one is a sidecar of the other. Each such group is placed according to where its data is:

    on one node                       run on that node
    on a share mounted by several     run on any of those nodes
    on several nodes independently    the user must choose
    nowhere                           start on the node that the scheduler picks, and stay there

The swarm records the primary node of the data. However, a user may have run `docker compose` on another node
since, or a lost node may return with writes that it made in isolation. Data modified after the swarm's last
placement decision therefore counts as an independent copy.

An empty directory does not count as data. An unreachable node may have data, so starting with empty data then
requires the user's confirmation.

Paths are sticky like volumes: the swarm remembers the primary node even while no service runs, and `volume
move` migrates the data. Paths that exist on several nodes, such as network shares, are not moved; nodes that
lack them are excluded instead.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Set
from itertools import chain
from pathlib import PurePosixPath
from typing import Any

from shoal.deploy.data import DataRequirements, MountSource, PlacementPlan
from shoal.deploy.planner.host_groups import PlannedGroup
from shoal_common.api.stacks.project_data import HostPathInfo, NodeDataReport
from shoal_common.api.storage.sticky_paths import is_host_path, is_subpath, sticky_path_error
from shoal_common.text.suggestion import Suggestion
from stack_specs.conversion.plan_note import PlanNote
from stack_specs.errors import FieldError

PIN_NODE_PREFIX, EXCLUDE_NODE_PREFIX = "node.id == ", "node.id != "
"""Prefixes of the placement constraints that keep a service with its data."""
_MAX_LISTED_NAMES = 3
"""Maximum number of names listed in a note. A single extra name is listed instead of "1 more"."""
_TEMPORARY_DIRECTORIES = ("/tmp", "/var/tmp")
"""Every node has files there, but no data. Services that share one only need to be on the same node."""
_UNKNOWN_CONTENTS = HostPathInfo(kind="folder", size=1)
"""Assumed for a volume whose contents the node did not report."""


NewGroup = tuple[Set[str], Sequence[NodeDataReport]]
"""Services that must run together, and the nodes on which their data can be created."""
_LocatedGroup = tuple[list[MountSource], list[MountSource], list[NodeDataReport]]
"""Co-located sources, those among them that do not exist yet, and their candidate nodes."""
NodeSelector = Callable[[Sequence[NewGroup]], Sequence[NodeDataReport]]
"""Picks a node for each group."""


class AmbiguousLocationError(FieldError):
    """Raised when a mount source exists on several nodes and the user must choose one."""

    def __init__(self, source: MountSource, nodes: Sequence[NodeDataReport]) -> None:
        error = source.make_error(
            f"exists on {_format_node_names(nodes)}, possibly with different data",
            _format_selection_hint(source, nodes),
        )
        super().__init__(error.path, error.problem, error.remedy)
        self.item, self.nodes = source, nodes


# -- mount sources -------------------------------------------------------------------------------------------


def add_anonymous_volumes(
    data: DataRequirements, volumes: Sequence[Mapping[str, Any]]
) -> tuple[MountSource, ...]:
    """Return the project's sources plus the existing anonymous volumes of services that mount one of them.

    All of a service's data must be on the same node. `volumes` is the response of `/shoal/volumes`.
    """
    names = {source.name for source in data.sources}
    # The sources describe only replica 1 of a stateful service. The others have volumes of their own.
    claims = (volume["Claim"] for volume in volumes if volume.get("Claim") and volume.get("HasData"))
    independent = {(claim["ServiceName"], claim["Slot"]) for claim in claims if claim["Slot"] > 1}
    anonymous = []
    for volume in volumes:
        owner = volume.get("Owner") or {}
        name = str(owner.get("ServiceName")).removeprefix(f"{data.project}_")
        service = data.anonymous_volumes.get(name)
        if owner.get("Project") != data.project or service is None or volume["Name"] in names:
            continue
        if (owner["ServiceName"], owner["Slot"]) in independent:
            continue
        has_shared = any(
            name in source.services and source.name not in service.declared for source in data.sources
        )
        is_kept = owner["Target"] not in service.replaced_targets and owner["Slot"] <= service.replicas
        if has_shared and is_kept and volume.get("HasData"):
            anonymous.append(MountSource(name=volume["Name"], is_path=False, services=(name,)))
    return (*data.sources, *anonymous)


def group_colocated_sources(sources: Iterable[MountSource]) -> list[list[MountSource]]:
    """Group the sources that must be on the same node because of shared services, sidecars or nesting."""
    result: list[list[MountSource]] = []
    for source in sources:
        unrelated, merged = [], [source]
        # One source can join several previously unrelated groups.
        for group in result:
            if _colocated_services(group) & _colocated_services([source]) or any(
                _is_nested(source, other) for other in group
            ):
                merged = [*group, *merged]
            else:
                unrelated.append(group)
        result = [*unrelated, merged]
    return result


def mounting_services(group: Iterable[MountSource]) -> Set[str]:
    """Return the services that mount any source in the group."""
    return {service for source in group for service in source.services}


def _colocated_services(group: Iterable[MountSource]) -> Set[str]:
    """Return the services that must run with the group, including the main services of sidecars."""
    return {service for source in group for service in (*source.services, *source.main_services)}


def _is_nested(first: MountSource, second: MountSource) -> bool:
    """Return True if one path contains the other. Per-node paths never count as nested."""
    if not first.is_path or not second.is_path or first.is_per_node or second.is_per_node:
        return False
    inner, outer = f"{first.name}/", f"{second.name}/"
    return inner.startswith(outer) or outer.startswith(inner)


# -- node selection ------------------------------------------------------------------------------------------
def plan_placement(
    sources: Iterable[MountSource],
    nodes: Sequence[NodeDataReport],
    select_nodes: NodeSelector,
    *,
    local_node_id: str = "",
    deployed_paths: Mapping[str, str] = {},
    overrides: Mapping[str, str] = {},
    in_use: Collection[str] = (),
    host_groups: Sequence[PlannedGroup] = (),
) -> PlacementPlan:
    """Choose nodes for all mount sources.

    `local_node_id` is empty if the client is not on a node. `deployed_paths` maps paths to the node where a
    deployed service mounts them. `overrides` maps sources to a node that the user chose. Sources in `in_use`
    are mounted by running containers and stay where they are.

    Raises AmbiguousLocationError if the user must choose, or FieldError if placement is impossible.
    """
    plan = PlacementPlan(volumes=_resolve_overrides(overrides, nodes))
    located: list[_LocatedGroup] = []
    for group in group_colocated_sources(sources):
        holders: dict[str, Sequence[NodeDataReport]] = {}
        for source in group:
            if source.name in overrides:
                holders[source.name] = [node for node in nodes if node.id == overrides[source.name]]
                continue
            holders[source.name] = _find_holders(source, nodes, local_node_id, deployed_paths)
            if source.name in in_use:
                continue
            if diverged := [
                node for node in find_diverged_nodes(source, nodes) if node not in holders[source.name]
            ]:
                # If the recorded location is empty, switching to the other node loses nothing.
                non_empty = [node for node in holders[source.name] if not _is_empty(node, source)]
                holders[source.name] = [*non_empty, *diverged]
                if len(holders[source.name]) > 1:
                    raise AmbiguousLocationError(source, holders[source.name])
                plan = _merge_plans(
                    plan, PlacementPlan(volumes=_resolve_overrides({source.name: diverged[0].id}, nodes))
                )
        new_sources = [source for source in group if not holders[source.name]]
        candidates = _find_candidates(group, holders, nodes)
        if new_sources:
            _check_creatable(new_sources, candidates)
        # The node can be chosen freely only if none of the group's data exists yet.
        if len(new_sources) == len(group):
            candidates = _candidates_for_new_data(group, candidates, local_node_id)
        located.append((group, new_sources, candidates))

    for host_group in host_groups:
        located = _place_together(host_group, located, select_nodes)
    # New data needs a single node, whereas a share is usable from every candidate.
    new_groups = [(_colocated_services(group), candidates) for group, new, candidates in located if new]
    selected = iter(select_nodes(new_groups) if new_groups else ())
    by_nodes: dict[tuple[str, ...], _LocatedGroup] = {}
    for group, new_sources, candidates in located:
        group_nodes = [next(selected)] if new_sources else candidates
        plan = _merge_plans(plan, _plan_group(group, new_sources, group_nodes, nodes))
        # A placement that allows every node is not worth a note. Groups on the same nodes share theirs.
        if len(group_nodes) < len(nodes):
            merged = by_nodes.setdefault(tuple(node.id for node in group_nodes), ([], [], group_nodes))
            merged[0].extend(group)
            merged[1].extend(new_sources)
    notes = tuple(note for merged in by_nodes.values() for note in _placement_notes(*merged))
    return _merge_plans(plan, PlacementPlan(notes=notes))


def _place_together(
    host_group: PlannedGroup, located: list[_LocatedGroup], select_nodes: NodeSelector
) -> list[_LocatedGroup]:
    """Restrict the new data of a host group to one node, if one suits all of the group's data."""
    related = [entry for entry in located if _colocated_services(entry[0]) & host_group.services]
    if not any(new for _, new, _ in related):
        return located
    common = [node for node in related[0][2] if all(node in candidates for _, _, candidates in related)]
    if not common:
        return located

    def rank(node: NodeDataReport) -> tuple[int, int]:
        return len(host_group.services.intersection(node.fits)), len(host_group.running.get(node.id, ()))

    best = max(map(rank, common))
    try:
        selected = [*select_nodes([(host_group.services, [node for node in common if rank(node) == best])])]
    except FieldError:
        return located  # no node has room for the whole group
    return [(entry[0], entry[1], selected) if entry[1] and entry in related else entry for entry in located]


def _resolve_overrides(overrides: Mapping[str, str], nodes: Iterable[NodeDataReport]) -> dict[str, str]:
    """Return the primary node assignments that result from the user's overrides."""
    primaries = [primary_path for node in nodes for primary_path in node.homes]
    assignments = {}
    for name, node_id in overrides.items():
        # The path may be inside a directory that already has a primary node.
        enclosing = next((primary_path for primary_path in primaries if is_subpath(name, primary_path)), name)
        if not is_host_path(name) or not sticky_path_error(enclosing):
            assignments[enclosing] = node_id
    return assignments


def _find_holders(
    source: MountSource,
    nodes: Sequence[NodeDataReport],
    local_node_id: str,
    deployed_paths: Mapping[str, str],
) -> Sequence[NodeDataReport]:
    """Return the nodes that hold the source's data. Raises FieldError if the recorded node has lost it."""
    primaries = [node for node in nodes if any(is_subpath(source.name, primary) for primary in node.homes)]
    if not source.is_path:
        # Untracked volumes count only if no primary node is recorded for the name.
        with_volume = [node for node in nodes if source.name in node.volumes]
        # Ignore empty volumes if another node has data.
        non_empty = [node for node in with_volume if node.found.get(source.name, _UNKNOWN_CONTENTS).has_data]
        return primaries or non_empty or with_volume
    # Stay on the node that last held the data, even if other nodes have the same path.
    if primaries or source.name in deployed_paths:
        primary = primaries[0].id if primaries else deployed_paths[source.name]
        for node in nodes:
            if node.id != primary:
                continue
            # An unreachable node keeps its services, because the directory is probably still there.
            if not node.error and not node.paths[source.name].kind:
                hint = "mount its disk, or restore it on that node"
                if primaries:
                    hint += f". To start without the data, run `{Suggestion('volume forget', source.name)}`"
                raise source.make_error(f"is missing on {node.name}, where it was last used", hint)
            return [node]
    if source.name in _TEMPORARY_DIRECTORIES and source.can_create and not source.is_per_node:
        return []
    holders = [node for node in nodes if _has_current_data(node, source)]
    # As in Compose, a path in the project directory refers to the local host.
    local = [node for node in holders if node.id == local_node_id]
    return local if local and source.is_in_project_dir else holders


def _find_candidates(
    group: Sequence[MountSource],
    holders: Mapping[str, Sequence[NodeDataReport]],
    nodes: Sequence[NodeDataReport],
) -> list[NodeDataReport]:
    """Return the nodes that hold all existing data of a group. Raises FieldError if none or ambiguous."""
    candidates = [*nodes]
    previous: MountSource | None = None
    for source in group:
        if not holders[source.name]:
            # New data does not restrict the candidates.
            continue
        common = [node for node in candidates if node in holders[source.name]]
        if not common and previous is not None:
            locations = (
                f"is on {_format_node_names(holders[source.name])}, but {previous.name} is on "
                f"{_format_node_names(candidates)}"
            )
            raise source.make_error(locations, "move them to the same node")
        candidates, previous = common, source

    eligible = [node for node in candidates if _colocated_services(group) <= {*node.fits}]
    if not eligible:
        source = previous or group[0]
        problem = (
            f"is on {_format_node_names(candidates)}, which the placement constraints of its services exclude"
            if previous
            else "cannot be placed: no node satisfies the placement constraints of its services"
        )
        raise source.make_error(problem, "change the constraints")
    for source in group:
        if holders[source.name] and len(eligible) > 1 and not _are_nodes_equivalent(source, eligible):
            raise AmbiguousLocationError(source, eligible)
    return eligible


def _are_nodes_equivalent(source: MountSource, nodes: Sequence[NodeDataReport]) -> bool:
    """Return True if the nodes are interchangeable, because the path is shared, read-only or per-node."""
    if not source.is_path:
        return False
    # An empty share name means a local disk.
    shares = {node.paths[source.name].share for node in nodes}
    return source.is_read_only or source.is_per_node or (len(shares) == 1 and "" not in shares)


def _format_selection_hint(source: MountSource, nodes: Sequence[NodeDataReport]) -> str:
    name = nodes[0].name
    if source.is_path:
        return f"select a node with `deploy: {{placement: {{constraints: [node.hostname == {name}]}}}}`"
    return f"select a node with `{Suggestion('volume set-primary', source.name, name)}`"


def _check_creatable(new_sources: Sequence[MountSource], candidates: Sequence[NodeDataReport]) -> None:
    """Raise FieldError if a source that must already exist was not found on any node."""
    for source in new_sources:
        if source.can_create:
            continue
        if source.is_path:
            raise source.make_error(
                "does not exist on any node, and `create_host_path` is false", "create it on a node"
            )
        raise source.make_error(
            "is declared as an external volume, but does not exist on any node",
            f"create it on {candidates[0].name} with `{Suggestion('volume create', source.name)}`",
        )


def _candidates_for_new_data(
    group: Sequence[MountSource], candidates: Sequence[NodeDataReport], local_node_id: str
) -> list[NodeDataReport]:
    """Return the best nodes on which to create a group's data.

    As in Compose, paths in the project directory are created on the local node. For other paths, prefer nodes
    that already have the directory or its parents, such as the mount point of a disk that only one node has.
    """
    available = [node for node in candidates if node.is_free]
    if not available:
        raise group[0].make_error(
            "cannot be created: no node is available",
            f"find a node to activate with `{Suggestion('node ls')}`",
        )
    if stale := [(node, source) for node in available for source in group if _has_stale_copy(node, source)]:
        node, source = stale[0]
        available = [node for node in available if not any(_has_stale_copy(node, source) for source in group)]
        if not available:
            raise source.make_error(
                f"has only a stale copy, on {node.name}",
                f"to use that copy, run `{Suggestion('volume set-primary', source.name, node.name)}`",
            )
    local = [node for node in available if node.id == local_node_id]
    if local and any(source.is_in_project_dir for source in group):
        return local
    missing_counts = {
        node.id: (len(_missing_paths(group, node)), _count_missing_parents(group, node)) for node in available
    }
    fewest_missing = min(missing_counts.values())
    return [node for node in available if missing_counts[node.id] == fewest_missing]


def parent_directories(path: str) -> list[str]:
    """Return the ancestors of a path, excluding the root directory."""
    return [str(directory) for directory in PurePosixPath(path).parents][:-1]


def _count_missing_parents(group: Iterable[MountSource], node: NodeDataReport) -> int:
    """Count the ancestor directories of the group's paths that a node lacks."""
    parents = {
        directory for source in group if source.is_path for directory in parent_directories(source.name)
    }
    return sum(directory in node.paths and not node.paths[directory].kind for directory in parents)


def _missing_paths(group: Iterable[MountSource], node: NodeDataReport) -> list[str]:
    """Return the group's paths that the node reported as missing."""
    return [source.name for source in group if source.name in node.paths and not node.paths[source.name].kind]


# -- plan construction ---------------------------------------------------------------------------------------
def _plan_group(
    group: Sequence[MountSource],
    new_sources: Sequence[MountSource],
    selected_nodes: Sequence[NodeDataReport],
    nodes: Sequence[NodeDataReport],
) -> PlacementPlan:
    """Build the placement plan for a group that runs on one of `selected_nodes`."""
    first, services = selected_nodes[0], mounting_services(group)
    paths = [source for source in group if source.is_path]
    constraints: dict[str, tuple[str, ...]] = {}
    sticky = _select_sticky_paths(paths, selected_nodes, nodes)
    global_services = {name for source in group for name in source.global_services}
    if sticky:
        # Sticky paths can move, but only to nodes that also have the group's shared paths.
        shared = [source for source in paths if not any(is_subpath(source.name, path) for path in sticky)]
        eligible = [
            node
            for node in nodes
            if node is first or all(_has_current_data(node, source) for source in shared)
        ]
        constraints = dict.fromkeys(services, _exclusion_constraints(eligible, nodes) if shared else ())
        constraints |= dict.fromkeys(global_services, (f"{PIN_NODE_PREFIX}{first.id}",))
    elif paths:
        is_single_node = len(selected_nodes) == 1
        constraints = dict.fromkeys(
            services,
            (f"{PIN_NODE_PREFIX}{first.id}",)
            if is_single_node
            else _exclusion_constraints(selected_nodes, nodes),
        )
    existing_volumes = {
        source.name for source in group if source.name in first.volumes and not source.seed_directory
    }
    return PlacementPlan(
        # Volumes need no constraints, because they are sticky.
        constraints=constraints,
        sticky_paths=dict.fromkeys(services - global_services, sticky) if sticky else {},
        directories=dict.fromkeys(_missing_paths(new_sources, first), first.id),
        volumes=dict.fromkeys(
            (*existing_volumes, *(path for path in sticky if path not in first.homes)), first.id
        ),
        # The scheduler places one task at a time, so it could split the volumes of a larger group.
        new_volumes={
            source.name: first.id
            for source in new_sources
            if len(services) > 1 and not source.is_path and not source.seed_directory
        },
        seeds={
            source.name: (first.id, source.seed_directory)
            for source in group
            if source.seed_directory and source.name not in first.homes
        },
        data_warnings=tuple(_unreachable_node_warnings(new_sources, nodes)),
    )


def _select_sticky_paths(
    paths: Iterable[MountSource], selected_nodes: Sequence[NodeDataReport], nodes: Iterable[NodeDataReport]
) -> tuple[str, ...]:
    """Return the outermost paths to pin to the selected node.

    The result is empty if several nodes are eligible, or any path is a system directory.
    """
    first = selected_nodes[0]
    if len(selected_nodes) > 1:
        return ()
    names = []
    for source in paths:
        # The path may be inside a directory that is already pinned.
        if enclosing := [
            primary_path for primary_path in first.homes if is_subpath(source.name, primary_path)
        ]:
            names.append(enclosing[0])
            continue
        holders = [node for node in nodes if _has_current_data(node, source)]
        is_replicated = len(holders) > 1 and _are_nodes_equivalent(source, holders)
        if not source.is_per_node and not is_replicated:
            names.append(source.name)
    if any(map(sticky_path_error, names)):
        return ()
    outermost = [
        name for name in names if not any(name != other and is_subpath(name, other) for other in names)
    ]
    return tuple(dict.fromkeys(outermost))


def find_diverged_nodes(source: MountSource, nodes: Iterable[NodeDataReport]) -> list[NodeDataReport]:
    """Return the nodes that modified their own copy after the swarm placed the data elsewhere.

    Only nodes that can run the services are considered.
    """
    if source.is_read_only or source.is_per_node:
        return []
    primaries = [
        node for node in nodes if any(is_subpath(source.name, primary_path) for primary_path in node.homes)
    ]
    shares = {node.paths[source.name].share for node in primaries if source.name in node.paths} - {""}
    writers = []
    for node in nodes:
        info = (node.paths if source.is_path else node.found).get(source.name, HostPathInfo())
        if source.name not in node.decided or not info.has_data or info.changed <= node.decided[source.name]:
            continue
        # A share holds the same data on every node.
        if info.share not in shares and {*source.services} <= {*node.fits}:
            writers.append(node)
    return writers


def _has_current_data(node: NodeDataReport, source: MountSource) -> bool:
    """Return True if the node has non-stale data at the source's path."""
    return (
        not _has_stale_copy(node, source) and source.name in node.paths and node.paths[source.name].has_data
    )


def _is_empty(node: NodeDataReport, source: MountSource) -> bool:
    """Return True if the node reported the directory or volume as present and empty."""
    info = (node.paths if source.is_path else node.found).get(source.name, HostPathInfo())
    return bool(info.kind) and not info.has_data


def _has_stale_copy(node: NodeDataReport, source: MountSource) -> bool:
    """Return True if the node has a stale copy at the source's path."""
    return any(is_subpath(source.name, path) for path in node.old_copies)


def _exclusion_constraints(
    eligible: Sequence[NodeDataReport], nodes: Iterable[NodeDataReport]
) -> tuple[str, ...]:
    """Return constraints that restrict placement to the eligible nodes.

    Constraints cannot express OR, so every other node is excluded, including unreachable ones.
    """
    return tuple(f"{EXCLUDE_NODE_PREFIX}{node.id}" for node in nodes if node not in eligible)


def _placement_notes(
    group: Sequence[MountSource], new_sources: Sequence[MountSource], selected_nodes: Sequence[NodeDataReport]
) -> Iterator[PlanNote]:
    """Yield notes on where a group's data is and where its services will run."""
    paths = [source for source in group if source.is_path and source.name not in _TEMPORARY_DIRECTORIES]
    yield from _location_notes(
        [source for source in paths if source in new_sources], ("starts empty", "start empty"), selected_nodes
    )
    yield from _location_notes(
        [source for source in paths if source not in new_sources], ("is", "are"), selected_nodes
    )
    first = selected_nodes[0]
    volumes = [
        source
        for source in group
        if not source.is_path and (source.name in first.volumes or _is_newly_adopted(source, first))
    ]
    for note in _location_notes(volumes, ("exists", "exist"), selected_nodes):
        yield PlanNote(path=note.path, text=f"{'volumes' if len(volumes) > 1 else 'volume'} {note.text}")


def _is_newly_adopted(source: MountSource, node: NodeDataReport) -> bool:
    """Return True if the node has data in the volume but is not yet its primary node."""
    return source.name not in node.homes and node.found.get(source.name, HostPathInfo()).has_data


def _location_notes(
    sources: Sequence[MountSource], verbs: tuple[str, str], selected_nodes: Sequence[NodeDataReport]
) -> Iterator[PlanNote]:
    """Yield one note for co-located sources. `verbs` holds the singular and plural forms."""
    if not sources:
        return
    services = [*dict.fromkeys(chain.from_iterable(source.services for source in sources))]
    verb, run = verbs[len(sources) > 1], "runs" if len(services) == 1 else "run"
    location = (
        f"{_format_list([source.name for source in sources])} {verb} on {_format_node_names(selected_nodes)}"
    )
    yield PlanNote(
        path=("services", services[0], "volumes"),
        text=f"{location}, so {_format_list(services)} {run} there",
        services=tuple(services),
        nodes=tuple(node.id for node in selected_nodes),
    )


def _unreachable_node_warnings(
    new_sources: Iterable[MountSource], nodes: Iterable[NodeDataReport]
) -> Iterator[str]:
    """Yield a warning if new sources may already have data on an unreachable node."""
    unreachable = [node for node in nodes if node.error]
    names = ", ".join(source.name for source in new_sources)
    if names and unreachable:
        reasons = ", ".join(f"{node.name} {node.error}" for node in unreachable)
        yield f"{names} would start empty, but may have data on a node that could not be checked: {reasons}"


def _merge_plans(first: PlacementPlan, second: PlacementPlan) -> PlacementPlan:
    return PlacementPlan(
        constraints={**first.constraints, **second.constraints},
        directories={**first.directories, **second.directories},
        volumes={**first.volumes, **second.volumes},
        sticky_paths={**first.sticky_paths, **second.sticky_paths},
        new_volumes={**first.new_volumes, **second.new_volumes},
        seeds={**first.seeds, **second.seeds},
        notes=first.notes + second.notes,
        data_warnings=first.data_warnings + second.data_warnings,
    )


def _format_node_names(nodes: Iterable[NodeDataReport]) -> str:
    return _format_list([node.name for node in nodes])


def _format_list(names: Sequence[str]) -> str:
    """Format names as "a", "a and b", or "a, b, c and 6 more"."""
    more = len(names) - _MAX_LISTED_NAMES
    *first, last = names if more <= 1 else (*names[:_MAX_LISTED_NAMES], f"{more} more")
    return f"{', '.join(first)} and {last}" if first else last
