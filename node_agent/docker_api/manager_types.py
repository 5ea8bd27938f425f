"""The manager's types, for annotations in the API modules that workers load too.

A worker imports neither `manager` nor the stored objects, so at run time each name is `Any`. Don't use them
in a msgspec struct that is decoded, or with `isinstance`.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from manager.controlapi.stacks.rollback_images import CheckImages
    from manager.diagnostics.problem import Problem
    from manager.load.load_history import UsagePoint
    from manager.load.utilization_history import Forecast
    from manager.store.snapshot import Snapshot
    from manager.streams.image_broker import ImageLocation
    from manager.streams.logs.selection import LogRequest
    from manager.streams.stream_broker import NodeStream
    from manager.volumes.backups.nodes import RepositoryBackup
    from manager.volumes.separation import Comparison
    from manager.web.traffic import TrafficHistory
    from manager.web.url_checks.checker import UrlChecker
    from shoal_common.api.commands import Command
    from shoal_common.api.objects import Network, Task
else:
    Command = Network = Task = Any
    CheckImages = Comparison = Forecast = ImageLocation = UsagePoint = LogRequest = Any
    NodeStream = Problem = RepositoryBackup = Snapshot = TrafficHistory = UrlChecker = Any

__all__ = [
    "CheckImages",
    "Command",
    "Comparison",
    "Forecast",
    "ImageLocation",
    "LogRequest",
    "Network",
    "NodeStream",
    "Problem",
    "RepositoryBackup",
    "Snapshot",
    "Task",
    "TrafficHistory",
    "UrlChecker",
    "UsagePoint",
]
