"""Lists the services that a stack's stored file declares. The stack's other services are orphans. Pure."""

from functools import lru_cache

lazy import yaml

from shoal_common.api.specs import StackSpec

_MAX_DEPTH = 100


def list_declared_services(spec: StackSpec) -> set[str]:
    """Return the full names, or nothing if the stored text doesn't tell."""
    return {f"{spec.name}_{key}" for key in _read_service_keys(spec.text)}


@lru_cache(maxsize=8)
def _read_service_keys(text: str) -> frozenset[str]:
    keys = set[str]()
    # The keys and values so far of each open collection. Reading events expands no alias, and needs no tags.
    levels: list[list[str]] = [[]]
    try:
        for event in yaml.parse(text, Loader=yaml.CSafeLoader):
            if isinstance(event, yaml.CollectionStartEvent):
                levels.append([])
                if len(levels) > _MAX_DEPTH:
                    return frozenset()
            elif isinstance(event, yaml.CollectionEndEvent):
                items = levels.pop()
                if len(levels) == 2 and levels[-1][-1:] == ["services"]:
                    keys.update(items[::2])
                levels[-1].append("")
            elif isinstance(event, yaml.NodeEvent):
                levels[-1].append(event.value if isinstance(event, yaml.ScalarEvent) else "")
    except yaml.YAMLError:
        return frozenset()
    return frozenset(() if "<<" in keys else keys)
