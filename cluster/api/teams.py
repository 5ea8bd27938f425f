"""Teams: which people may use which stacks, and how they prove who they are.

A part of the cluster object.

A team owns stacks by patterns of their names. Its members may look at them, or change them, or administer the
whole swarm. People come with a token, with a certificate of the teams' own CA, or as users of a manager's
host. A signed-in browser has a token, too (`accounts`).
"""

import enum
import hashlib
import re
import shlex
from collections.abc import Mapping

from cluster.api.accounts import Account, Accounts, Identity, Invitation, Passkey, Password, Session
from cluster.api.specs import SECOND
from cluster.api.values import Value

LONGEST_CERTIFICATE = 366 * 24 * 3600 * SECOND
"""ns for which a person's certificate can be valid, and for which the store remembers that it is revoked."""


# -- teams and their members ---------------------------------------------------------------------------------
class Rights(enum.StrEnum):
    """What a member of a team may do. Each includes the ones before."""

    VIEW = "view"
    """Lists, details and logs of the team's stacks."""
    DEPLOY = "deploy"
    """Changes of these stacks, and commands in their containers."""
    LEAD = "lead"
    """Members of the team, apart from administrators."""
    ADMIN = "admin"
    """Everything in the swarm, and so everything on its hosts."""


class Team(Value, frozen=True, kw_only=True):
    name: str
    stacks: tuple[str, ...] = ()
    """Patterns: `shop`, or `shop-*` for all names with that beginning."""
    members: Mapping[str, Rights] = {}
    """By their names."""
    limit_cpu: int = 0
    """For all tasks of the team together, in billionths of a processor; 0 for no limit."""
    limit_memory: int = 0
    """In bytes."""
    default_limit_cpu: int = 0
    """For each task of a service that names no limit, in billionths of a processor; 0 for no limit."""
    default_limit_memory: int = 0
    """In bytes."""
    notify: tuple[str, ...] = ()
    """Receivers of the problems of its services, each as in the swarm's label for them (`notices`)."""


_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.@-]{0,62}\Z")
"""A person's name is in the subject of a certificate, and may be an e-mail address."""


def is_name(name: str) -> bool:
    """True if a team or person can have this name."""
    return _NAME.match(name) is not None


def is_user_name(name: str) -> bool:
    """True if a user can have this name. The local part of an email address may also contain + and '."""
    local, at, domain = name.rpartition("@")
    return is_name(re.sub("[+']", "-", local) + at + domain)


GROUP = "group:"
"""Begins the name of a group at the company's identity provider. No person or team can have such a name.

A group can be a member of teams, as a person can. Its people are kept as a team of that name, without stacks.
Versions that know no groups grant no rights for that, and keep it.
"""


def is_group(name: str) -> bool:
    return name.startswith(GROUP)


class Token(Value, frozen=True, kw_only=True):
    """What a program or browser shows as `Authorization: Bearer`. Only its digest is stored."""

    id: str
    person: str
    digest: str = ""
    """SHA-256 in hexadecimal."""
    made_at: int = 0
    expires_at: int = 0
    """ns; 0 for never."""
    session: Session | None = None
    """For a browser in which the person has signed in."""

    @property
    def ends_at(self) -> int:
        """The time (ns) from which on it is not accepted if it stays unused; 0 for never."""
        if self.session is None:
            return self.expires_at
        return min(self.expires_at, self.session.unused_until)

    def is_valid(self, now: int) -> bool:
        return not self.ends_at or self.ends_at > now


class PersonalCertificate(Value, frozen=True, kw_only=True):
    """What is known of a certificate that a person got. Only the person has its key."""

    id: str
    """Its serial number in hexadecimal, as `openssl x509 -serial` shows it."""
    person: str
    made_at: int = 0
    expires_at: int = 0
    ended_at: int = 0
    """ns; 0 while it is accepted."""

    def is_valid(self, now: int) -> bool:
        return not self.ended_at and self.expires_at > now


Credential = Token | PersonalCertificate | Account


class Teams(Value, frozen=True, kw_only=True):
    """All of them, by name, with what their people prove themselves with."""

    teams: tuple[Team, ...] = ()
    tokens: tuple[Token, ...] = ()
    revoked: Mapping[str, int] = {}
    """Person -> the time (ns) before which their certificates were issued that are no longer accepted."""
    certificate: str = ""
    """The teams' own CA (PEM).

    It is never trusted as a node's, nor are certificates of nodes as a person's.
    """
    key: str = ""
    """PEM. As secret as the key of the nodes' CA."""
    issued: tuple[PersonalCertificate, ...] = ()
    """People's certificates that have not expired."""
    lists_all: bool = False
    """False if `issued` may lack some: the CA is older than the feature PERSONAL_CERTIFICATES."""
    only_administrators: bool = False
    """True if there has never been a team with stacks, so that all services are by administrators."""
    accounts: Accounts = Accounts()
    """What people sign in with."""

    # The usual form would show the CA's key in logs.
    def __repr__(self) -> str:
        return f"Teams({', '.join(team.name for team in self.teams)})"

    @property
    def credentials(self) -> tuple[Credential, ...]:
        """All that was not ended. Some of it may have expired."""
        certificates = (certificate for certificate in self.issued if not certificate.ended_at)
        return (*self.tokens, *certificates, *self.accounts.all)

    @property
    def sessions(self) -> tuple[Token, ...]:
        """The browsers in which people have signed in. Some may have expired."""
        return tuple(token for token in self.tokens if token.session is not None)

    @property
    def people(self) -> frozenset[str]:
        """All members of teams, and people who only have a token or something like that left."""
        members = (member for team in self.teams for member in team.members if not is_group(member))
        return frozenset((*members, *(credential.person for credential in self.credentials)))

    def namesake(self, name: str) -> str:
        """Return who has this name with other capital letters; empty without one, or if it is known itself.

        Both would be taken for one another: people type their names as they like.
        """
        people = self.people
        alike = sorted(person for person in people if person.casefold() == name.casefold())
        return alike[0] if alike and name not in people else ""

    def without_team(self, person: str) -> str:
        """Return what to say about a person who is in no team."""
        if alike := self.namesake(person):
            return f"{person} is in no team: do you mean {alike}?"
        return f"{person} is in no team: shoal team add TEAM {shlex.quote(person)} --role deploy"

    def team(self, name: str) -> Team | None:
        return next((team for team in self.teams if team.name == name), None)

    def roles_of(self, person: str) -> Mapping[str, Rights]:
        """Return a person's teams, with the rights there: the highest of their own and of their groups."""
        if is_group(person):
            return {}
        names = {team.name for team in self.teams if is_group(team.name) and person in team.members}
        names.add(person)
        roles = {}
        for team in self.teams:
            rights = [team.members[name] for name in names & team.members.keys()]
            if rights and not is_group(team.name):
                roles[team.name] = max(rights, key=list(Rights).index)
        return roles


# -- changes -------------------------------------------------------------------------------------------------
class PutTeam(Value, frozen=True, kw_only=True, tag="team", tag_field="t"):
    """Create a team, or give it these stacks and limits. Its members and receivers stay."""

    team: Team
    is_new: bool = False
    """Refused if there is one of that name."""


class RemoveTeam(Value, frozen=True, kw_only=True, tag="no-team", tag_field="t"):
    name: str


class PutMember(Value, frozen=True, kw_only=True, tag="member", tag_field="t"):
    """Give a person these rights in a team, or none any more."""

    team: str
    person: str
    rights: Rights | None = None


class PutReceivers(Value, frozen=True, kw_only=True, tag="notify", tag_field="t"):
    """Send the problems of a team's services to these receivers, and to no others any more."""

    team: str
    notify: tuple[str, ...]

    # An address can have a password.
    def __repr__(self) -> str:
        return f"PutReceivers({self.team})"


class PutToken(Value, frozen=True, kw_only=True, tag="token", tag_field="t"):
    """Accept a new token: of a program, or of a browser in which the person has just signed in."""

    token: Token


class PutCertificate(Value, frozen=True, kw_only=True, tag="cert", tag_field="t"):
    """List a new certificate of a person."""

    certificate: PersonalCertificate
    replaces: bool = False
    """True to end all certificates that the person had before."""


class PutInvitation(Value, frozen=True, kw_only=True, tag="invite", tag_field="t"):
    """Let a person choose a password. Earlier invitations of the person end."""

    invitation: Invitation


class PutPassword(Value, frozen=True, kw_only=True, tag="password", tag_field="t"):
    """Give a person this password in place of the one before. All sessions of the person end."""

    password: Password
    token: Token | None = None
    """The new session of the browser in which the person chose it."""
    invitation: str = ""
    """The id of the invitation that let them choose it. It is used up."""


class PutPasskey(Value, frozen=True, kw_only=True, tag="passkey", tag_field="t"):
    """Accept a person's passkey. One with the same id is replaced."""

    passkey: Passkey


class PutIdentity(Value, frozen=True, kw_only=True, tag="identity", tag_field="t"):
    """Let a person sign in by an account at the identity provider, which no other person can have."""

    identity: Identity


class UseSessions(Value, frozen=True, kw_only=True, tag="used", tag_field="t"):
    """Note that these sessions are in use, so that they do not end. Unknown ones are ignored."""

    ids: tuple[str, ...]
    at: int


class EndAccess(Value, frozen=True, kw_only=True, tag="end", tag_field="t"):
    """End a token, certificate, session, or something that the person signs in with.

    The person keeps teams and everything else.
    """

    id: str
    at: int = 0


class RemovePerson(Value, frozen=True, kw_only=True, tag="no-person", tag_field="t"):
    """End all membership of a person, and everything that they prove themselves with."""

    person: str
    at: int = 0


class PutAuthority(Value, frozen=True, kw_only=True, tag="ca", tag_field="t"):
    """The teams' CA, if there is none yet."""

    certificate: str
    key: str
    lists_all: bool = False
    """True if all its certificates for people will be listed."""

    def __repr__(self) -> str:
        return "PutAuthority()"


TeamChange = (
    PutTeam
    | RemoveTeam
    | PutMember
    | PutReceivers
    | PutToken
    | PutCertificate
    | PutInvitation
    | PutPassword
    | PutPasskey
    | PutIdentity
    | UseSessions
    | EndAccess
    | RemovePerson
    | PutAuthority
)
CredentialChange = (
    PutToken
    | PutCertificate
    | PutInvitation
    | PutPassword
    | PutPasskey
    | PutIdentity
    | UseSessions
    | EndAccess
)
"""The changes of what people prove themselves with."""
AccountChange = PutInvitation | PutPassword | PutPasskey | PutIdentity | UseSessions
"""The changes that came with the feature ACCOUNTS. So did tokens with a session."""


def digest_of(token: str) -> str:
    """Return what is stored of a token.

    It is random and long, so that its digest does not help to guess it.
    """
    return hashlib.sha256(token.encode()).hexdigest()
