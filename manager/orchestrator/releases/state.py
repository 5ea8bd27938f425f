"""What the leader has observed of releases. A new leader starts again, which only delays a verdict."""

from manager.orchestrator.releases.probation import Probation
from manager.orchestrator.releases.requests import RequestWatch
from manager.queries.lifecycle.policies import is_updating
from manager.store.snapshot import Snapshot
from manager.web.traffic import TRAFFIC_RETENTION, TrafficHistory
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service
from shoal_common.api.services.verdicts import Verdict


class ReleaseState:
    """The judge writes this state, and the deployment controller reads it."""

    def __init__(self, traffic: TrafficHistory | None = None) -> None:
        self.traffic = traffic or TrafficHistory()
        self.probations: dict[Id, Probation] = {}
        self.request_watches: dict[Id, RequestWatch] = {}
        """By deployment, or by service for an update outside one."""
        self.unstored_verdicts: dict[Id, Verdict] = {}
        """The verdicts on services that have none in the store yet."""
        self.baseline_since: dict[Id, float] = {}
        """Unix time at which each service's last rollback ended. See `update_errors`."""
        self._shares: dict[Id, tuple[tuple[int, int], list[tuple[float, float]]]] = {}

    def get_verdict(self, service: Service) -> Verdict | None:
        return service.verdict or self.unstored_verdicts.get(service.id)

    def track_share(self, service: Service, now: float, share: float) -> list[tuple[float, float]]:
        """Record the new tasks' share of the requests. Return its recent changes, as (Unix time, share)."""
        update = (service.template_version, service.update_started_at)
        if service.id not in self._shares or self._shares[service.id][0] != update:
            self._shares[service.id] = (update, [(float("-inf"), 0.0)])
        changes = self._shares[service.id][1]
        if changes[-1][1] != share:
            changes.append((now, share))
        while len(changes) > 1 and changes[1][0] < now - TRAFFIC_RETENTION:
            del changes[0]
        return changes

    def prune(self, snapshot: Snapshot) -> None:
        services = snapshot.services
        self.baseline_since = {id_: at for id_, at in self.baseline_since.items() if id_ in services}
        self.probations = {id_: item for id_, item in self.probations.items() if id_ in services}
        self.unstored_verdicts = {
            id_: item for id_, item in self.unstored_verdicts.items() if id_ in services
        }
        self.request_watches = {
            id_: watch
            for id_, watch in self.request_watches.items()
            if id_ in services or id_ in snapshot.deployments
        }
        self._shares = {
            id_: shares
            for id_, shares in self._shares.items()
            if id_ in services and is_updating(services[id_])
        }
