"""A node's certificate is renewed in good time, at once when its role changes, and again and again when that
fails.
"""

from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import cast

import pytest

from manager.ca.authority import create_root_ca, issue_node_certificate
from manager.manager import Manager
from node_agent.membership.renew import (
    CLOCK_POLL_INTERVAL,
    CertificateRenewer,
    compute_renewal_time,
    describe_validity_error,
    renew_expired_certificate,
)
from node_agent.state.directory import NodeMetadata, StateDirectory
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.contracts import IssuedCertificate
from shoal_common.api.errors import NoLeader, ShoalError, Unavailable
from shoal_common.api.ids import id_from_bytes
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Role
from shoal_common.rpc.identity import Identity, create_csr, generate_private_key, parse_certificate
from shoal_common.text.humanize import format_utc_time
from testkit.assertions import mentions

HOUR = 3600.0
LIFETIME = 6 * HOUR
CLUSTER, NODE = id_from_bytes(b"cluster-id-bytes"), id_from_bytes(b"the-node-id-byte")


class Stage:
    """A certificate authority that answers, refuses, or has a disk behind it that is full."""

    def __init__(self, folder: Path) -> None:
        self.clock = ManualClock()
        self.state = StateDirectory(folder)
        self.state.save_metadata(
            NodeMetadata(
                node_id=NODE, cluster_id=CLUSTER, listen_addr="", advertise_addr="", data_path_addr=""
            )
        )
        self.root = create_root_ca(generate_private_key(), cluster_id=CLUSTER, now=self.now, serial=1)
        self.role = Role.WORKER
        self.ahead = 0.0
        """Seconds that the issuer's clock is ahead."""
        self.refusals: list[ShoalError | OSError] = []
        self.asked: list[float] = []
        self.identity = WatchedValue(self.issue())
        self.renewal = CertificateRenewer(
            identity=self.identity, renew=self.renew, clock=self.clock, rng=Random(1), state=self.state
        )

    @property
    def now(self) -> float:
        return self.clock.wall() / SECOND

    def issue(self) -> Identity:
        key = generate_private_key()
        certificate = issue_node_certificate(
            self.root,
            create_csr(key),
            node_id=NODE,
            role=self.role,
            cluster_id=CLUSTER,
            now=self.now + self.ahead,
            lifetime=LIFETIME,
            serial=2,
        )
        return Identity(key=key, certificate=certificate, roots=self.root.certificate)

    async def renew(self) -> Identity:
        self.asked.append(self.now)
        if self.refusals:
            raise self.refusals.pop()
        return self.issue()

    @property
    def kept(self) -> Identity:
        loaded = self.state.load()
        assert loaded is not None
        return loaded[1]


@pytest.fixture
async def stage(tmp_path: Path) -> AsyncIterator[Stage]:
    played = Stage(tmp_path)
    async with background(played.renewal.run):
        yield played
    played.state.close()


def test_nodes_that_joined_together_do_not_renew_together(tmp_path: Path) -> None:
    played = Stage(tmp_path)
    said = parse_certificate(played.identity.value.certificate)
    moments = [compute_renewal_time(said, draw / 10) for draw in range(11)]
    lifetime = said.not_after - said.not_before
    assert moments == sorted(moments)
    assert (moments[0], moments[-1]) == pytest.approx(
        (said.not_before + lifetime * 0.5, said.not_before + lifetime * 0.8)
    )
    played.state.close()


@pytest.mark.slow
async def test_a_certificate_is_renewed_in_its_second_half_well_before_its_end(stage: Stage) -> None:
    begun, first = stage.now, stage.identity.value
    await stage.clock.advance(LIFETIME * 0.45)
    assert stage.asked == []
    await stage.clock.advance(LIFETIME * 0.36)
    assert [LIFETIME * 0.45 < when - begun < LIFETIME * 0.81 for when in stage.asked] == [True]
    assert stage.identity.value != first
    assert stage.kept == stage.identity.value, "a restarted daemon has it too"
    await stage.clock.advance(LIFETIME * 0.81)
    assert len(stage.asked) == 2, "the new one is renewed in its turn"


async def test_a_change_of_role_is_fetched_at_once(stage: Stage) -> None:
    stage.role = Role.MANAGER
    stage.renewal.request_renewal()
    await stage.clock.advance(0.01)
    assert parse_certificate(stage.identity.value.certificate).role is Role.MANAGER
    assert len(stage.asked) == 1


async def test_a_renewal_that_fails_is_tried_again_ever_more_slowly(stage: Stage) -> None:
    first = stage.identity.value
    stage.refusals = [NoLeader(), OSError(28, "No space left on device"), *(NoLeader() for _ in range(10))]
    stage.renewal.request_renewal()
    await stage.clock.advance(0.01)
    assert stage.identity.value is first
    await stage.clock.advance(HOUR)
    pauses = [later - earlier for earlier, later in zip(stage.asked, stage.asked[1:], strict=False)]
    assert len(stage.asked) == 13
    assert pauses[0] < 0.3
    assert 30 <= pauses[-1] <= 60
    assert stage.kept == stage.identity.value != first


async def test_a_certificate_that_counts_is_not_given_up_for_one_that_does_not(stage: Stage) -> None:
    """The clock of a manager that leads may be wrong, and what it issues be good for nothing here."""
    first, stage.ahead = stage.identity.value, 3 * HOUR
    stage.renewal.request_renewal()
    await stage.clock.advance(HOUR / 10)
    assert stage.identity.value == first
    assert mentions(stage.renewal.last_error, "clocks")
    assert len(stage.asked) < 20, "ever more slowly"
    stage.ahead = 0.0
    await stage.clock.advance(HOUR / 10)
    assert stage.identity.value != first


async def test_what_is_said_of_dates_names_both_and_never_costs_the_swarm(stage: Stage) -> None:
    certificate = stage.identity.value.certificate
    assert describe_validity_error(certificate, now=stage.clock.wall()) == ""
    said = parse_certificate(certificate)
    late = describe_validity_error(certificate, now=int(said.not_after) * SECOND + SECOND)
    early = describe_validity_error(certificate, now=int(said.not_before) * SECOND - SECOND)
    assert format_utc_time(said.not_after) in late
    assert format_utc_time(said.not_after + 1) in late
    assert "lost" in late
    assert "leave" not in late
    assert format_utc_time(said.not_before) in early
    assert mentions(early, format_utc_time(said.not_before - 1), "clock")


async def test_a_clock_that_is_set_is_noticed_before_the_tasks_start_elsewhere(stage: Stage) -> None:
    """It may have been wrong by months when the daemon started: a certificate of then does not count now."""
    stage.clock.set_wall(stage.clock.wall() + int(3 * LIFETIME) * SECOND)
    await stage.clock.advance(CLOCK_POLL_INTERVAL + 1)
    assert len(stage.asked) == 1
    stage.clock.set_wall(stage.clock.wall() - int(3 * LIFETIME) * SECOND)
    await stage.clock.advance(CLOCK_POLL_INTERVAL + 1)
    assert len(stage.asked) == 2


async def test_what_the_managers_want_is_fetched_at_once_and_nothing_else(stage: Stage) -> None:
    roots = stage.identity.value.roots
    stage.renewal.update_role_and_roots(role=Role.WORKER, roots=roots)
    stage.renewal.update_role_and_roots(role=Role.WORKER, roots="")
    await stage.clock.advance(0.01)
    assert stage.asked == []
    stage.root = create_root_ca(generate_private_key(), cluster_id=CLUSTER, now=stage.now, serial=3)
    stage.refusals = [NoLeader()]
    stage.renewal.update_role_and_roots(role=Role.WORKER, roots=stage.root.certificate + roots)
    assert stage.kept.roots == stage.identity.value.roots == stage.root.certificate + roots, (
        "trusted before there is a certificate of it"
    )
    await stage.clock.advance(1)
    assert len(stage.asked) == 2
    assert stage.identity.value.roots == stage.root.certificate


async def test_a_node_whose_certificate_ended_says_so_and_what_its_last_try_came_to(stage: Stage) -> None:
    assert stage.renewal.validity_error == ""
    stage.refusals = [NoLeader() for _ in range(100)]
    stage.clock.set_wall(stage.clock.wall() + int(3 * LIFETIME) * SECOND)
    await stage.clock.advance(CLOCK_POLL_INTERVAL + 1)
    assert stage.renewal.validity_error.endswith(str(NoLeader()))
    stage.refusals = []
    await stage.clock.advance(CLOCK_POLL_INTERVAL)
    assert stage.renewal.validity_error == ""


class Refuses:
    """A manager that has not read its log yet."""

    async def renew_locally(self, _: str) -> IssuedCertificate:
        raise Unavailable("this manager does not know itself yet")


async def test_a_manager_issues_its_own_next_certificate_and_says_why_it_cannot(stage: Stage) -> None:
    issued = IssuedCertificate(certificate="theirs", roots="roots")

    async def renew_alone(_: str) -> IssuedCertificate:
        return issued

    itself = cast("Manager", SimpleNamespace(renew_locally=renew_alone))
    assert (await renew_expired_certificate(stage.identity.value, [], itself)).certificate == "theirs"
    with pytest.raises(Unavailable, match="does not know itself"):
        await renew_expired_certificate(stage.identity.value, [], cast("Manager", Refuses()))
