"""Cluster, service and stack options that consume a secret, and validation of its data. No I/O.

Tasks mount secrets as opaque files, but these options each require a specific format, such as a certificate,
passwords or a key. The data is validated when an option references the secret, and again when the secret is
updated, so that an update cannot break a working option.

If a secret still has invalid data, for example because a build before 1.0 accepted it, the newest valid
version remains in use.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key, load_ssh_private_key

from manager.secrets.web_secrets import parse_basic_auth, parse_certificate_bundle
from manager.store.secret_history import get_version_data
from manager.store.service_keys import ServiceKey
from manager.store.snapshot import DataKey, Snapshot
from shoal_common.api.access.oidc_settings import oidc_settings_from_labels
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.ids import Id
from shoal_common.api.ingress.certificates import ACME_DNS_LABEL, ACME_EAB_LABEL
from shoal_common.api.ingress.dns_failover import DNS_PROVIDER_LABEL
from shoal_common.api.ingress.dns_providers import parse_dns_credentials
from shoal_common.api.ingress.eab_key import parse_eab_key
from shoal_common.api.ingress.web import Web
from shoal_common.api.objects import Cluster, Secret, Service, Stack
from shoal_common.api.operations.notifications import configured_receivers, parse_receiver_address
from shoal_common.api.specs import Labels
from shoal_common.api.stacks.gitops import Repository, is_ssh_url
from shoal_common.api.stacks.local_files import parse_local_files
from shoal_common.api.states import Kind
from shoal_common.api.storage.backup_settings import (
    BACKUP_KEYS_LABEL,
    BACKUP_SSH_KEY_LABEL,
    RESTIC_PASSWORD_VAR,
    parse_restic_environment,
)
from shoal_common.formats.age import parse_identities
from shoal_common.text.decoding import decode_text

SecretParser = Callable[[bytes], object]
"""Parses secret data. Raises ValueError, whose message must not include any of the data."""


class SecretConsumer(NamedTuple):
    """An option that references a secret."""

    secret: str
    option: str
    parse: SecretParser
    owner: str
    """Description of the option's owner, as in "secret X is in use by OWNER"."""
    kind: Kind
    id: Id = ""
    """ID of the object on which the option is set."""


def iter_secret_consumers(snapshot: Snapshot, name: str | None = None) -> Iterator[SecretConsumer]:
    """Yield every option in the cluster that references the named secret, by default any secret."""
    if name is None:
        return _iter_consumers(snapshot, snapshot.find_services(ServiceKey.WEB))
    consumers = _iter_consumers(snapshot, snapshot.find_services(ServiceKey.WEB_SECRET, name))
    return (consumer for consumer in consumers if consumer.secret == name)


def _iter_consumers(snapshot: Snapshot, services: Iterable[Service]) -> Iterator[SecretConsumer]:
    if snapshot.cluster is not None:
        yield from iter_cluster_consumers(snapshot.cluster.spec.labels, snapshot.cluster.id)
    for service in sorted(services, key=lambda service: service.spec.name):
        yield from iter_service_consumers(service)
    for stack in sorted(snapshot.stacks.values(), key=lambda stack: stack.id):
        yield from iter_stack_consumers(stack)


def iter_cluster_consumers(labels: Labels, cluster_id: Id = "") -> Iterator[SecretConsumer]:
    """Yield the cluster-level consumers, which are configured through labels on the cluster spec."""
    backups, certificates = "volume backups", "ACME certificates"
    settings: list[tuple[str, str, SecretParser, str]] = [
        (
            labels.get(BACKUP_KEYS_LABEL, ""),
            "backup-keys",
            parse_restic_environment,
            f"{backups} (--backup-keys)",
        ),
        (
            labels.get(BACKUP_SSH_KEY_LABEL, ""),
            "backup-ssh-key",
            parse_ssh_key,
            f"{backups} (--backup-ssh-key)",
        ),
    ]
    for receiver in configured_receivers(labels):
        settings.append((receiver.secret or "", "notify", parse_receiver, "notifications (--notify)"))
    for label, purpose in ((ACME_DNS_LABEL, certificates), (DNS_PROVIDER_LABEL, "DNS failover")):
        name, _, secret = labels.get(label, "").partition("=")
        option = label.removeprefix("io.shoal.")
        settings.append((secret, option, partial(parse_dns_credentials, name), f"{purpose} (--{option})"))
    settings += [
        (labels.get(ACME_EAB_LABEL, ""), "acme-eab", parse_eab_key, f"{certificates} (--acme-eab)"),
    ]
    with suppress(ValueError):  # ignore an invalid setting
        provider = oidc_settings_from_labels(labels)
        if provider is not None:
            owner = f"SSO with {provider.name} (--oidc-provider)"
            settings.append((provider.secret, "sign-in-provider", parse_token, owner))
    for secret, option, parse, owner in settings:
        if secret:
            yield SecretConsumer(secret, option, parse, owner, Kind.CLUSTER, cluster_id)


def list_cluster_secrets(cluster: Cluster | None) -> set[str]:
    """Return the names of the secrets that cluster settings use."""
    return {consumer.secret for consumer in iter_cluster_consumers(cluster.spec.labels if cluster else {})}


def iter_service_consumers(service: Service) -> Iterator[SecretConsumer]:
    auth, cert = service.web_secrets
    if auth or cert:
        yield from iter_web_consumers(Web(auth=auth, cert=cert), service.spec.name, service.id)


def iter_web_consumers(web: Web, service: str = "", service_id: Id = "") -> Iterator[SecretConsumer]:
    for secret, option, parse in (
        (web.auth, "web-auth", parse_basic_auth),
        (web.cert, "web-cert", parse_certificate_bundle),
    ):
        if secret:
            yield SecretConsumer(secret, option, parse, f"service {service}", Kind.SERVICE, service_id)


def iter_stack_consumers(stack: Stack) -> Iterator[SecretConsumer]:
    if stack.gitops is not None:
        yield from iter_repository_consumers(stack.gitops.repository, stack.id)


def iter_repository_consumers(repository: Repository, stack: str) -> Iterator[SecretConsumer]:
    for secret, option, parse in (
        (repository.credential, "git-credential", get_credential_parser(repository)),
        (repository.age_key, "age-key", parse_age_key),
        (repository.webhook, "webhook", parse_webhook_secret),
        (repository.local_files, "local-files", parse_local_files),
    ):
        if secret:
            yield SecretConsumer(
                secret, option, parse, f"the Git repository of stack {stack}", Kind.STACK, stack
            )


def get_credential_parser(repository: Repository) -> SecretParser:
    """Return the parser for the repository's credential: an SSH deploy key or a token."""
    return parse_ssh_key if is_ssh_url(repository.url) else parse_token


# -- parsers for formats not handled elsewhere ---------------------------------------------------------------
def parse_receiver(data: bytes) -> object:
    return parse_receiver_address(decode_text(data).strip())


def parse_token(data: bytes) -> str:
    """Parse a single-line token or password."""
    text = decode_text(data).strip()
    if len(text.splitlines()) != 1:
        raise ValueError("expected a token or password on a single line")
    return text


def parse_webhook_secret(data: bytes) -> bytes:
    """Parse a webhook secret. An empty one is rejected because anyone could sign with it."""
    if not data.strip():
        raise ValueError("the secret is empty")
    return data.strip()


def parse_ssh_key(data: bytes) -> str:
    text = decode_text(data).strip()
    header = text.partition("\n")[0]
    if not header.startswith("-----BEGIN ") or "PRIVATE KEY-----" not in header:
        raise ValueError("expected an SSH private key, such as id_ed25519")
    # ssh-keygen defaults to the OpenSSH format. Older keys are plain PEM.
    load = load_ssh_private_key if "OPENSSH" in header else load_pem_private_key
    try:
        load(f"{text}\n".replace("\r\n", "\n").encode(), None)
    except TypeError as password_error:
        raise ValueError(
            "the private key is protected by a passphrase. Remove the passphrase (secrets are stored "
            "encrypted)"
        ) from password_error
    except ValueError as error:
        raise ValueError("the private key is malformed") from error
    except UnsupportedAlgorithm:
        pass  # ssh may still support the algorithm
    return text


def parse_age_key(data: bytes) -> object:
    keys = parse_identities(decode_text(data).strip())
    if not keys:
        raise ValueError("expected an age identity starting with AGE-SECRET-KEY-1")
    return keys


# -- validation and version fallback -------------------------------------------------------------------------
def get_secret_data_error(consumer: SecretConsumer, data: bytes) -> str:
    """Return an error message if the data is invalid for the consumer, otherwise ""."""
    try:
        consumer.parse(data)
    except ValueError as error:
        return f"{consumer.option}: invalid secret {consumer.secret}: {error}"
    return ""


def get_current_secret_error(snapshot: Snapshot, consumer: SecretConsumer) -> str:
    """Return an error message if the consumer's secret is missing or currently invalid, otherwise ""."""
    secret = snapshot.get_by_name(Kind.SECRET, consumer.secret)
    if not isinstance(secret, Secret):
        return f"{consumer.option}: secret not found: {consumer.secret}"
    return get_secret_data_error(consumer, secret.spec.data)


def validate_secret_data(consumers: Iterable[SecretConsumer], data: bytes) -> None:
    """Raise InvalidArgument if the data is invalid for any of the consumers."""
    for consumer in consumers:
        reason = get_secret_data_error(consumer, data)
        if reason:
            raise InvalidArgument(
                reason, code="invalid_secret_data", secret=consumer.secret, option=consumer.option
            )


def require_valid_secret(snapshot: Snapshot, consumer: SecretConsumer) -> Secret:
    """Return the secret that the consumer references. Raises InvalidArgument if it is missing or invalid."""
    secret = snapshot.get_by_name(Kind.SECRET, consumer.secret)
    if not isinstance(secret, Secret):
        raise InvalidArgument(
            get_current_secret_error(snapshot, consumer),
            code="reference_not_found",
            kind="secret",
            names=[consumer.secret],
            option=consumer.option,
        )
    validate_secret_data([consumer], secret.spec.data)
    return secret


def get_usable_secret_data(snapshot: Snapshot, name: str, parse: SecretParser) -> bytes | None:
    """Return the newest version of the secret's data that parses, falling back to the current version.

    Returns None if the secret does not exist.
    """
    secret = snapshot.get_by_name(Kind.SECRET, name)
    if not isinstance(secret, Secret):
        return None
    number = find_usable_version(snapshot, secret, parse)
    return get_version_data(snapshot, secret, number or secret.versions.number)


def find_usable_version(snapshot: Snapshot, secret: Secret, parse: SecretParser) -> int:
    """Return the number of the newest version that parses, or 0."""
    for number in (secret.versions.number, *(past.number for past in secret.versions.earlier)):
        data = get_version_data(snapshot, secret, number)
        try:
            if data is not None:
                parse(data)
                return number
        except ValueError:
            pass
    return 0


def iter_fallback_versions(snapshot: Snapshot) -> Iterator[DataKey]:
    """Yield the versions to retain for consumers.

    These are the newest valid version of each updated secret, and the earlier passwords of backups.
    """
    for consumer in iter_secret_consumers(snapshot):
        secret = snapshot.get_by_name(Kind.SECRET, consumer.secret)
        if isinstance(secret, Secret) and secret.versions.earlier:
            yield secret.id, find_usable_version(snapshot, secret, consumer.parse)
            if consumer.parse is parse_restic_environment:
                yield from ((secret.id, number) for number in _list_password_versions(snapshot, secret))


def _list_password_versions(snapshot: Snapshot, secret: Secret) -> Iterable[int]:
    """Return the newest version with each repository password that the secret has had.

    Unlike a storage key, a password cannot be issued again. A new one is untested if the repository was
    not mounted, and says nothing about a repository that the secret served earlier.
    """
    newest: dict[str, int] = {}
    for number in (secret.versions.number, *(past.number for past in secret.versions.earlier)):
        with suppress(ValueError):
            environment = parse_restic_environment(get_version_data(snapshot, secret, number) or b"")
            newest.setdefault(environment[RESTIC_PASSWORD_VAR], number)
    return newest.values()
