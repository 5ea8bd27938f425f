"""Reads and writes the recovery file, which holds the repository's credentials and the key to the state."""

import msgspec

from shoal.client.errors import CliError
from shoal.client.util.files import open_output_file, read_text_file
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.storage.cluster_backups import RecoveryFile
from shoal_common.formats.age import derive_recipient


def read_recovery_file(name: str) -> RecoveryFile:
    try:
        recovery = msgspec.json.decode(read_text_file(name), type=RecoveryFile)
        derive_recipient(recovery.key)
    except (ValueError, msgspec.MsgspecError, InvalidArgument) as error:
        raise CliError(f"{name} is not a valid recovery file: {error}") from None
    return recovery


def write_recovery_file(name: str, recovery: RecoveryFile) -> None:
    try:
        with open_output_file(name) as file:
            file.write(msgspec.json.format(msgspec.json.encode(recovery)) + b"\n")
    except OSError as error:
        raise CliError(f"cannot write {name}: {error.strerror}") from error
