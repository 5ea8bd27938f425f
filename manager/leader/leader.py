"""Per-term leader state: the leader's RPC handlers and controllers."""

from collections.abc import Callable, Sequence

from msgspec import Struct

from manager.ca.service import CertificateService
from manager.controlapi.control import Control
from manager.dispatcher.dispatcher import LeaderDispatcher
from manager.leader.membership import MembershipController
from manager.leader.network_attachments import AttachmentService
from shoal_common.aio.loop_supervisor import CriticalLoop, RestartableLoop
from shoal_common.api.contracts import AutoscaleReport


class LeaderState(Struct, frozen=True, kw_only=True):
    term: int
    control: Control
    certificates: CertificateService
    dispatcher: LeaderDispatcher
    membership: MembershipController
    attachments: AttachmentService
    controllers: Sequence[CriticalLoop | RestartableLoop]
    get_scaling_decisions: Callable[[], tuple[AutoscaleReport, ...]] = tuple
    """Returns the autoscaler's latest decisions."""
