"""With the key, the saved data comes back; without it, there is one line that says what is wrong."""

import shutil
import subprocess
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from node_agent.host_tools.adoption import export_file
from node_agent.host_tools.adoption.export_file import (
    DecryptionKeys,
    PassphraseHeader,
    UnreadableExportError,
    decrypt_export,
    encrypt_with_age,
    encrypt_with_passphrase,
)
from node_agent.host_tools.adoption.old_swarm import OldSwarm
from shoal_common.api.errors import FailedPrecondition, InvalidArgument
from testkit.assertions import raises_code

SWARM = OldSwarm(
    taken_at=7,
    info={"ID": "x"},
    swarm={"ID": "c"},
    secrets=[{"ID": "s1"}],
    secrets_data={"s1": b"\0\xff deep secret"},
)
WHOLE = encrypt_with_passphrase(SWARM, "ä b", cost=2)
KEYS = DecryptionKeys(passphrase=lambda: "ä b")


def is_same(swarm: OldSwarm) -> bool:
    return msgspec.json.encode(swarm) == msgspec.json.encode(SWARM)


def no_passphrase() -> str:
    raise AssertionError("nobody has to be asked")


def test_the_passphrase_opens_it_and_no_other() -> None:
    assert is_same(decrypt_export("f", WHOLE, KEYS))
    with raises_code(UnreadableExportError, "wrong_passphrase"):
        decrypt_export("f", WHOLE, DecryptionKeys(passphrase=lambda: "ä"))


def test_nothing_can_be_read_without_it() -> None:
    assert b"deep" not in WHOLE
    assert b"secret" not in WHOLE
    assert encrypt_with_passphrase(SWARM, "ä b", cost=2)[:200] != WHOLE[:200]


@given(st.data())
def test_a_damaged_file_is_told_from_a_wrong_passphrase(data: st.DataObject) -> None:
    """Without a question, for each damaged byte and each length."""
    keys, damaged = DecryptionKeys(passphrase=no_passphrase), bytearray(WHOLE)
    at = data.draw(st.integers(0, len(WHOLE) - 1))
    damaged[at] ^= data.draw(st.integers(1, 255))
    for content in (bytes(damaged), WHOLE[:at]):
        with pytest.raises(UnreadableExportError) as caught:
            decrypt_export("f", content, keys)
        assert caught.value.code in ("file_corrupt", "unknown_file_format", "unsupported_format_version")


@pytest.mark.parametrize("content", [b"", b"\n", b"shoal-adopt", b"SHOAL snapshot\n{}", b"\0" * 100])
def test_another_file_is_no_saved_swarm(content: bytes) -> None:
    with raises_code(UnreadableExportError, "unknown_file_format"):
        decrypt_export("f", content, DecryptionKeys(passphrase=no_passphrase))


def test_a_newer_format_names_itself() -> None:
    with raises_code(UnreadableExportError, "unsupported_format_version", version="2"):
        decrypt_export("f", b"shoal-adopt 2\nanything", KEYS)


def test_a_file_cannot_ask_for_all_the_memory() -> None:
    greedy = PassphraseHeader(salt=b"", nonce=b"", n=2**40)
    with raises_code(UnreadableExportError, "invalid_file_header"):
        decrypt_export(
            "f",
            export_file._append_checksum(export_file._encode_preamble(greedy)),
            DecryptionKeys(passphrase=no_passphrase),
        )


def test_without_age_its_files_cannot_be_made(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    with raises_code(FailedPrecondition, "program_not_installed", program="age"):
        encrypt_with_age(SWARM, ["age1x"])


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("age") is None, reason="needs age")
def test_the_owner_of_an_age_key_opens_it(tmp_path: Path) -> None:
    key = tmp_path / "key"
    made = subprocess.run(("age-keygen", "-o", key), capture_output=True, text=True, check=True)
    content = encrypt_with_age(SWARM, [made.stderr.split()[-1]])
    assert is_same(
        decrypt_export("f", content, DecryptionKeys(passphrase=no_passphrase, identities=[str(key)]))
    )
    with pytest.raises(UnreadableExportError, match="--identity"):
        decrypt_export("f", content, DecryptionKeys(passphrase=no_passphrase))
    with raises_code(InvalidArgument, "program_failed", program="age"):
        encrypt_with_age(SWARM, ["nobody"])
