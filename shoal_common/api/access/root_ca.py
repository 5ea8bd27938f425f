"""The cluster's root CA, root rotation state and join tokens."""

from shoal_common.api.values import Value


class JoinTokens(Value, frozen=True, kw_only=True):
    worker: str = ""
    manager: str = ""


class RootCA(Value, frozen=True, kw_only=True):
    cert: str = ""
    """PEM. During a rotation, a bundle with the issuing certificate first."""
    key: bytes = b""
    """Signing key as PKCS#8 PEM. Exists only in the replicated store, whose log is encrypted, and is never
    exposed.
    """


class RootRotation(Value, frozen=True, kw_only=True):
    """A root CA rotation in progress.

    The new root issues all new certificates. All roots stay trusted until every node has a certificate from
    the new one.
    """

    cert: str = ""
    """The new root certificate, as PEM."""
    key: bytes = b""
    """See `RootCA.key`; empty with an external CA."""
    cross_signed: str = ""
    """The new root, cross-signed by the current root, for nodes that do not trust the new one yet."""
    abandoned: tuple[str, ...] = ()
    """PEM roots of earlier unfinished rotations. Some nodes may still hold certificates issued by them."""
