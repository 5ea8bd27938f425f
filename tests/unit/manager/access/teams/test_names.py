"""Names belong to a team before, while and after its services have them: in DNS, in the web, and in labels
for Traefik.
"""

import pytest
from msgspec.structs import replace

from manager.access.teams.traefik import ANY_HOST, find_claimed_hosts
from manager.controlapi.control import admit
from manager.store.snapshot import Snapshot
from manager.web.routes import should_use_traefik_labels
from shoal_common.api.access.teams import Team, TeamRole
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import TRAEFIK_LABELS, ClusterSpec
from shoal_common.api.commands import CreateNetwork, CreateService, RemoveNetwork, UpdateService
from shoal_common.api.errors import Conflict, Forbidden
from shoal_common.api.objects import Network, Service
from shoal_common.api.services.extensions import Extensions, Readiness
from shoal_common.api.specs import (
    STACK_LABEL,
    ContainerSpec,
    NetworkAttachmentConfig,
    NetworkSpec,
    ReplicatedMode,
    ServiceMode,
)
from testkit.assertions import raises_code
from testkit.snapshots import apply_changes
from tests.unit.manager.access.teams.test_scope import (
    BANK,
    SHOP,
    ask,
    made,
    scope,
    service,
    subnet,
    swarm,
    web,
)


# -- DNS -----------------------------------------------------------------------------------------------------
def with_alias(alias: str, network: str = "w-all") -> CreateService:
    return made(service("shop_x", networks=(NetworkAttachmentConfig(target=network, aliases=(alias,)),)))


@pytest.mark.parametrize(
    "alias", ["bank_new", "BANK_new", "tasks.bank_new", "shop_eu_web", "infra_new", "rest", "bank_db.1.x"]
)
def test_a_name_of_others_is_theirs_whether_its_service_exists_or_not(alias: str) -> None:
    snapshot = apply_changes(swarm(), Put(object=Service(id="infra", spec=service("infra_proxy"))))
    with raises_code(Forbidden, "restricted_option", reason="foreign_name", service="shop_x"):
        ask(snapshot, "ann", with_alias(alias))


@pytest.mark.parametrize("alias", ["pg-2", "pg-primary", "pg-replicas"])
def test_replica_and_role_names_cannot_be_taken_from_another_team(alias):
    options = Extensions(stateful=True, primary=Readiness(test=("TCP", "5432")))
    spec = service("bank_pg", networks=(NetworkAttachmentConfig(target="w-all", aliases=("pg",)),))
    spec = replace(spec, labels={STACK_LABEL: "bank"})
    snapshot = ask(swarm(), "bob", CreateService(id="pg", spec=spec, extensions=options))
    with raises_code(Conflict, "dns_name_conflict"):
        ask(snapshot, "ann", with_alias(alias))


@pytest.mark.parametrize("alias", ["web", "bank", "shop_new", "my_api"])
def test_short_names_and_their_own_are_for_everybody(alias: str) -> None:
    ask(swarm(), "ann", with_alias(alias))


@pytest.mark.parametrize(
    "alias", ["api.payments.example", "GitHub.com", "example.org.", "shop_x.example.org"]
)
def test_a_public_name_is_only_an_alias_on_a_private_network(alias):
    with raises_code(Forbidden, "restricted_option", reason="dotted_name", service="shop_x"):
        ask(swarm(), "ann", with_alias(alias, "front"))
    private = Network(id="w", spec=NetworkSpec(name="shop_own"))
    ask(apply_changes(swarm(), Put(object=private)), "ann", with_alias(alias, "w"))


def test_a_hostname_is_checked_like_an_alias():
    def with_hostname(hostname):
        container = ContainerSpec(image="web", hostname=hostname)
        return made(
            service("shop_x", container=container, networks=(NetworkAttachmentConfig(target="w-all"),))
        )

    for hostname in ("api.payments.example", '{{index .Service.Labels "name"}}', "bank_new"):
        with raises_code(Forbidden, "restricted_option", service="shop_x") as caught:
            ask(swarm(), "ann", with_hostname(hostname))
        caught.match(r"hostname .*\bfront\b")
    for hostname in ("db", "{{.Node.Hostname}}", "db-{{ .Task.Slot }}"):
        ask(swarm(), "ann", with_hostname(hostname))


def test_a_dotted_alias_from_an_administrator_does_not_block_updates():
    created = with_alias("sso.example.org")
    snapshot = apply_changes(swarm(), *admit(swarm(), created).changes)
    stored = snapshot.services["new"]
    spec = replace(stored.spec, labels={"a": "b"})
    ask(snapshot, "ann", UpdateService(request_id="r", id="new", version=stored.version, spec=spec))


@pytest.mark.parametrize("cidr", ["10.1.2.0/24", "10.1.255.248/29"])
def test_only_an_administrator_may_use_a_subnet_of_the_hosts(cidr):
    create = CreateNetwork(id="new", spec=subnet("shop_back", cidr))
    with raises_code(Forbidden, "host_subnet_overlap", network="shop_back"):
        ask(swarm(), "ann", create)
    admission = admit(swarm(), create)
    assert cidr in admission.warnings[0]
    assert (
        "new" not in ask(apply_changes(swarm(), *admission.changes), "ann", RemoveNetwork(id="new")).networks
    )


def test_names_count_where_others_hear_them() -> None:
    snapshot, alias = (
        apply_changes(swarm(), Put(object=Network(id="w", spec=NetworkSpec(name="shop_own")))),
        with_alias("bank_new", "w"),
    )
    ask(snapshot, "ann", alias)
    guest = service("infra_proxy", networks=(NetworkAttachmentConfig(target="w"),))
    with raises_code(Forbidden, "restricted_option", reason="foreign_name", service="shop_x"):
        ask(apply_changes(snapshot, Put(object=Service(id="infra", spec=guest))), "ann", alias)


# -- stacks --------------------------------------------------------------------------------------------------
def test_a_stack_belongs_to_the_team_that_says_most_of_its_name() -> None:
    shop = replace(SHOP, stacks=("shop", "shop-*"))
    pay = Team(name="pay", stacks=("shop-pay",), members={"bob": TeamRole.DEPLOY, "ann": TeamRole.VIEW})
    snapshot = swarm(shop, pay, Team(name="eu", stacks=("shop-eu-*",), members={"eve": TeamRole.DEPLOY}))
    owners = {
        person: [
            stack
            for stack in ("shop", "shop-a", "shop-pay", "shop-eu-a")
            if scope(snapshot, person).can_modify(stack)
        ]
        for person in ("ann", "bob", "eve")
    }
    assert owners == {"ann": ["shop", "shop-a"], "bob": ["shop-pay"], "eve": ["shop-eu-a"]}
    assert scope(snapshot, "ann").can_view("shop-pay")
    assert scope(swarm(shop, BANK), "ann").can_modify("shop-pay")
    assert scope(swarm(shop, BANK), "ann").permissions_key != scope(snapshot, "ann").permissions_key


# -- the web -------------------------------------------------------------------------------------------------
def labelled(rule: str, kind: str = "http", **others: str) -> CreateService:
    labels = {f"traefik.{kind}.routers.mine.rule": rule, **others}
    return made(replace(service("shop_x"), labels=labels))


def test_a_wildcard_above_a_name_of_others_is_refused() -> None:
    snapshot = swarm()
    ask(snapshot, "ann", wide := made(service("shop_x"), web=web("*.new.org")))
    snapshot = apply_changes(
        snapshot,
        Put(object=Service(id="b", spec=service("bank_x"), extensions=Extensions(web=web("bank.new.org")))),
    )
    with raises_code(Forbidden, "hostname_conflict", hostname="*.new.org"):
        ask(snapshot, "ann", wide)


@pytest.mark.parametrize(
    "rule",
    [
        "HostRegexp(`.*`)",
        "HostRegexp(`{name:[a-z]+}.example.org`)",
        r"HostRegexp(`^.+\.example\.org$`)",
        "HostRegexp(`^[a-z]{4}.example`)",
        "PathPrefix(`/`)",
        "Host(`a.shop.org`) || PathPrefix(`/login`)",
        "!Host(`a.shop.org`)",
        "Host(`bank.example.org`) && Method(`GET`)",
        "Something(`new`)",
    ],
)
def test_a_rule_for_traefik_takes_no_names_of_others(rule: str) -> None:
    for kind in ("http", "tcp"):
        with pytest.raises(Forbidden) as caught:
            ask(swarm(), "ann", labelled(rule, kind))
        assert caught.value.code in ("router_rule_not_allowed", "hostname_conflict")


def test_other_rules_for_traefik_are_their_own_matter() -> None:
    for rule in (
        "Host(`a.shop.org`) && HostRegexp(`.+`)",
        r"HostRegexp(`^.+\.shop\.org$`)",
        "HostSNI(`a.shop.org`)",
    ):
        ask(swarm(), "ann", labelled(rule))
    assert [
        host for host, _ in find_claimed_hosts({"traefik.frontend.rule": "Host:a.org;PathPrefix:/x"})
    ] == ["a.org"]
    assert [host for host, _ in find_claimed_hosts({"traefik.udp.routers.x.entrypoints": "dns"})] == [
        ANY_HOST
    ]


def test_a_rule_that_was_there_before_stays() -> None:
    snapshot = _with(swarm(), "s-shop", **{"traefik.http.routers.mine.rule": "HostRegexp(`.*`)"})
    present = snapshot.services["s-shop"]
    template = replace(present.spec.task_template, force_update=1)
    update = UpdateService(
        request_id="r",
        id="s-shop",
        version=present.version,
        spec=replace(present.spec, task_template=template),
    )
    ask(snapshot, "ann", update)


def test_traefiks_names_are_those_of_the_whole_swarm() -> None:
    snapshot = _with(
        swarm(),
        "s-bank",
        **{
            "traefik.http.routers.bank.rule": "Host(`b.org`)",
            "traefik.http.middlewares.safe.basicauth.users": "x",
        },
    )
    own = "Host(`a.shop.org`)"
    ask(snapshot, "ann", labelled(own, **{"traefik.http.routers.bank.rule": own}))  # they are not read
    proxy = service("infra_proxy", container=ContainerSpec(image="traefik:3"))
    snapshot = apply_changes(
        snapshot,
        Put(
            object=Service(
                id="proxy", spec=replace(proxy, mode=ServiceMode(replicated=ReplicatedMode(replicas=1)))
            )
        ),
    )
    for label, value, code, details in (
        (
            "traefik.http.routers.bank.rule",
            own,
            "router_name_conflict",
            {"name": "traefik.http.routers.bank"},
        ),
        (
            "traefik.http.middlewares.safe.headers.x",
            "y",
            "router_name_conflict",
            {"name": "traefik.http.middlewares.safe"},
        ),
        (
            "traefik.http.services.bank-db.loadbalancer.server.port",
            "80",
            "router_name_conflict",
            {"name": "traefik.http.services.bank-db"},
        ),
        (
            "traefik.http.routers.mine.service",
            "bank-db@swarm",
            "router_reference_denied",
            {"name": "traefik.http.services.bank-db"},
        ),
        (
            "traefik.http.middlewares.m.errors.service",
            "bank-db",
            "router_reference_denied",
            {"name": "traefik.http.services.bank-db"},
        ),
        (
            "traefik.http.routers.mine.service",
            "api@internal",
            "router_reference_denied",
            {"name": "traefik.http.services.api@internal"},
        ),
    ):
        with raises_code(Forbidden, code, **details):
            ask(snapshot, "ann", labelled(own, **{label: value}))
    ask(snapshot, "ann", labelled(own, **{"traefik.http.routers.mine.service": "shop-x"}))


def test_a_members_own_traefik_leaves_the_labels_of_others_to_the_swarm() -> None:
    snapshot = swarm()
    one = ServiceMode(replicated=ReplicatedMode(replicas=1))
    traefik = replace(service("shop_proxy", container=ContainerSpec(image="traefik:3")), mode=one)

    def is_left_to_the_swarm(snapshot: Snapshot) -> bool:
        labels = {TRAEFIK_LABELS: "true"}
        return should_use_traefik_labels(
            replace(snapshot, cluster=replace(snapshot.cluster, spec=ClusterSpec(labels=labels)))
        )

    assert is_left_to_the_swarm(ask(snapshot, "ann", made(traefik)))
    assert not is_left_to_the_swarm(apply_changes(snapshot, *admit(snapshot, made(traefik)).changes))


@pytest.mark.parametrize(
    "label", ["middlewares.mine.forwardAuth.address", "services.mine.loadbalancer.server.url"]
)
def test_labels_send_no_requests_to_services_of_others(label: str) -> None:
    def leading_to(address: str) -> CreateService:
        return labelled("Host(`a.shop.org`)", **{f"traefik.http.{label}": address})

    snapshot = apply_changes(swarm(), Put(object=Service(id="b", spec=service("bank"))))
    for name in ("bank_db", "bank_new", "tasks.bank_db", "BANK_db", "bank"):
        with raises_code(Forbidden, "router_reference_denied"):
            ask(snapshot, "ann", leading_to(f"http://{name}:9091/verify"))
    # Their own, that of administrators, a name of their stack, and one of the web.
    for name in ("shop_web", "infra_login", "login", "login.bank.org"):
        ask(snapshot, "ann", leading_to(f"http://{name}:9091/verify"))
    ask(
        apply_changes(snapshot, Put(object=Service(id="s", spec=service("shop_bank")))),
        "ann",
        leading_to("http://bank"),
    )


def _with(snapshot: Snapshot, service_id: str, **labels: str) -> Snapshot:
    present = snapshot.services[service_id]
    spec = replace(present.spec, labels={**present.spec.labels, **labels})
    return apply_changes(snapshot, Put(object=replace(present, spec=spec), base=present.version))
