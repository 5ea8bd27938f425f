"""A passkey signs its person in: not another one, not twice with one answer, and not from another page."""

import json
from base64 import urlsafe_b64encode
from collections.abc import Mapping
from hashlib import sha256
from typing import Any

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from fido2.cose import ES256
from fido2.webauthn import AttestationObject, AttestedCredentialData, AuthenticatorData

from manager.access.accounts.passkeys import CHALLENGE_TTL, Passkeys
from shoal_common.api.errors import InvalidArgument, Unauthorized
from testkit.assertions import raises_code

HOST, NOW = "console.example.org", 5 * CHALLENGE_TTL
FLAG = AuthenticatorData.FLAG
VERIFIED = FLAG.UP | FLAG.UV


class Device:
    """A key pair, and what the browser adds to its answers."""

    def __init__(self, origin: str = f"https://{HOST}", *, flags: FLAG = VERIFIED) -> None:
        self.id, self._key = b"device", ec.generate_private_key(ec.SECP256R1())
        self._origin, self._flags = origin, flags

    def make(self, options: Mapping[str, Any]) -> dict[str, Any]:
        known = AttestedCredentialData.create(
            bytes(16), self.id, ES256.from_cryptography_key(self._key.public_key())
        )
        made = AttestationObject.create("none", self._said(self._flags | FLAG.AT, known), {})
        said = self._client("webauthn.create", options["challenge"])
        return self._answer({"clientDataJSON": text(said), "attestationObject": text(made)})

    def sign_in(self, options: Mapping[str, Any]) -> dict[str, Any]:
        said, device = self._client("webauthn.get", options["challenge"]), self._said(self._flags)
        signature = self._key.sign(device + sha256(said).digest(), ec.ECDSA(hashes.SHA256()))
        content = {"clientDataJSON": said, "authenticatorData": device, "signature": signature}
        return self._answer({name: text(value) for name, value in content.items()})

    def _said(self, flags: FLAG, known: AttestedCredentialData | None = None) -> AuthenticatorData:
        return AuthenticatorData.create(sha256(HOST.encode()).digest(), flags, 0, known or b"")

    def _client(self, kind: str, challenge: str) -> bytes:
        return json.dumps({"type": kind, "challenge": challenge, "origin": self._origin}).encode()

    def _answer(self, response: Mapping[str, str]) -> dict[str, Any]:
        return {"id": text(self.id), "rawId": text(self.id), "type": "public-key", "response": response}


def text(value: bytes) -> str:
    return urlsafe_b64encode(value).decode().rstrip("=")


def passkeys(secret: str = "of managers", answered: dict[bytes, int] | None = None) -> Passkeys:
    return Passkeys(HOST, secret, lambda: "random", {} if answered is None else answered)


def test_a_device_that_was_added_signs_its_person_in() -> None:
    device = Device()
    options = passkeys().start_registration("ann", (), NOW)
    assert options["authenticatorSelection"]["residentKey"] == "required"
    assert b"ann" not in options["user"]["id"].encode()
    added = passkeys().finish_registration("ann", json.loads(json.dumps(device.make(options))), NOW + 1)
    assert (added.user, added.credential, added.created_at) == ("ann", device.id, NOW + 1)
    assert text(device.id) in json.dumps(passkeys().start_registration("ann", [added], NOW)), (
        "it is not added twice"
    )

    question = passkeys().start_authentication(NOW)
    assert "allowCredentials" not in question, "nobody has typed a name"
    used = passkeys().finish_authentication([added], device.sign_in(question), NOW + CHALLENGE_TTL - 1)
    assert used == added
    assert passkeys().finish_authentication([used], device.sign_in(question), NOW).user == "ann"


@pytest.mark.parametrize(
    ("device", "reason"),
    [
        (Device("https://app.console.example.org"), "origin"),
        (Device("http://console.example.org"), "origin"),
        (Device(flags=FLAG.UP), "verif"),
    ],
)
def test_other_pages_and_devices_that_ask_nobody_are_refused(device: Device, reason: str) -> None:
    with raises_code(InvalidArgument, "invalid_passkey") as caught:
        passkeys().finish_registration("ann", device.make(passkeys().start_registration("ann", (), NOW)), NOW)
    caught.match(reason)  # from the fido2 library


def test_an_answer_only_counts_for_its_question() -> None:
    device = Device()
    made = device.make(passkeys().start_registration("ann", (), NOW))
    added = passkeys().finish_registration("ann", made, NOW)
    with raises_code(InvalidArgument, "passkey_challenge_mismatch"):
        passkeys().finish_registration("eve", made, NOW)
    answer = device.sign_in(passkeys().start_authentication(NOW))
    with raises_code(Unauthorized, "passkey_challenge_expired"):
        passkeys().finish_authentication([added], answer, NOW + CHALLENGE_TTL)
    with raises_code(Unauthorized, "unknown_passkey"):
        passkeys().finish_authentication([], answer, NOW)
    with raises_code(Unauthorized, "passkey_challenge_mismatch"):
        passkeys().finish_authentication(
            [added], device.sign_in(passkeys(secret="of a stranger").start_authentication(NOW)), NOW
        )
    with raises_code(Unauthorized, "invalid_passkey") as caught:
        passkeys().finish_authentication([added], Device().sign_in(passkeys().start_authentication(NOW)), NOW)
    caught.match("ignature")
    with raises_code(Unauthorized, "invalid_passkey"):
        passkeys().finish_authentication([added], {"id": 3}, NOW)


def test_an_answer_counts_once() -> None:
    device, answered = Device(), dict[bytes, int]()
    added = passkeys().finish_registration(
        "ann", device.make(passkeys().start_registration("ann", (), NOW)), NOW
    )
    here = passkeys(answered=answered)
    answer = device.sign_in(here.start_authentication(NOW))
    assert here.finish_authentication([added], answer, NOW) == added
    with raises_code(Unauthorized, "passkey_replayed"):
        here.finish_authentication([added], answer, NOW)
    here.finish_authentication(
        [added], device.sign_in(here.start_authentication(NOW + CHALLENGE_TTL)), NOW + CHALLENGE_TTL
    )
    assert len(answered) == 1, "the first one is too old by itself"
