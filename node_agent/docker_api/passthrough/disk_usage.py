"""The summaries that API 1.52 adds to `GET /system/df`, computed from the earlier format. No I/O."""

from node_agent.docker_api.http.messages import ApiRequest, Json

SUMMARY_VERSION = (1, 52)
_SUMMARY_FIELDS = {
    "Images": "ImageUsage",
    "Containers": "ContainerUsage",
    "Volumes": "VolumeUsage",
    "BuildCache": "BuildCacheUsage",
}


def add_usage_summaries(usage: Json, request: ApiRequest) -> Json:
    """Return the usage in the client's format. Docker CLI 29 reads only the summaries."""
    if request.version < SUMMARY_VERSION:
        return usage
    result = dict(usage)
    for kind, field in _SUMMARY_FIELDS.items():
        if (items := usage.get(kind)) is None:
            continue
        measured = [_measure(kind, item) for item in items]
        in_use = [max(size, 0) for size, is_active in measured if is_active]
        total = usage.get("LayersSize", 0) if kind == "Images" else sum(max(size, 0) for size, _ in measured)
        result[field] = {
            "TotalCount": len(items),
            "ActiveCount": len(in_use),
            "TotalSize": total,
            "Reclaimable": max(total - sum(in_use), 0),
            **({"Items": items} if request.query.get_bool("verbose") else {}),
        }
    return result


def _measure(kind: str, item: Json) -> tuple[int, bool]:
    """Return an object's unshared size, which is negative if unknown, and whether it is in use."""
    match kind:
        case "Images":
            return item.get("Size", 0) - max(item.get("SharedSize", 0), 0), item.get("Containers", 0) > 0
        case "Containers":
            return item.get("SizeRw") or 0, item.get("State") in ("running", "paused", "restarting")
        case "Volumes":
            data = item.get("UsageData") or {}
            return data.get("Size", 0), data.get("RefCount", 0) > 0
        case _:
            return 0 if item.get("Shared") else item.get("Size", 0), bool(item.get("InUse"))
