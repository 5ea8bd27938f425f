"""A *run* of `docker stack deploy`: the service changes that Docker's CLI sends one by one for one stack.

The node that has the client's connection recognizes the run (`node_agent.docker_api.http.stack_runs`). The
leader holds back the changed services' rollouts until the run ends, and then records one revision
(`manager.controlapi.stacks.runs`).
"""

from shoal_common.api.ids import Id
from shoal_common.api.stacks.deployments import Deployment, Revision
from shoal_common.api.values import Value

IDLE_TIMEOUT = 10.0
"""Seconds without a request in progress after which a run has ended."""
RENEWAL_INTERVAL, LEASE = 4.0, 15.0
"""The node renews its run this often, in seconds. The leader ends one whose node has stopped doing that."""


class RunRef(Value, frozen=True, kw_only=True):
    id: Id
    stack: str


class StackRun(Value, frozen=True, kw_only=True):
    """A stack's unfinished run. Its lease counts from the `updated_at` of the stack."""

    id: Id
    author: str = ""
    team_member: str = ""
    administrator: str = ""
    """See `Revision` for these three."""
    is_first: bool = False
    """True if the stack had no services, so that there is no old version to keep running."""
    has_removed: bool = False
    omitted: tuple[Id, ...] = ()
    """The services with pre-start hooks that the client has yet to send."""
    drift: tuple[Revision, Deployment] | None = None
    """The changes that were made before the run. They are saved only if the run makes a revision."""
    was_undone: bool = False
    """`Deployment.was_undone` for the revision before the run."""


class RunChange(Value, frozen=True, kw_only=True):
    """Marks a service that its stack's unfinished run has changed."""

    is_held: bool = False
    """True if the change needs new tasks, which start only after the run."""
    has_default_failure_action: bool = False
