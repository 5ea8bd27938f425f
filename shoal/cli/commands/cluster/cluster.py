"""The `shoal cluster` group, and its commands that save and inspect snapshots for `shoald restore`.

A snapshot contains all secrets, so the file is readable only by its owner. It is verified during the
download, so that an incomplete snapshot is not first discovered during a disaster.
"""

from contextlib import closing
from typing import BinaryIO

from msgspec import DecodeError

from shoal.cli.framework.command import Command, CommandGroup, LazyCommand
from shoal.cli.output import describe_os_error
from shoal.cli.session import Session
from shoal.client.connection.client import StreamingResponse
from shoal.client.connection.http import HttpError
from shoal.client.errors import CliError
from shoal.client.flags.parser import SWITCH, Flag, ParsedArguments
from shoal.client.util.files import open_output_file
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.state_digest import StateDigest
from shoal_common.api.storage.snapshot_archive import ArchiveReader, Manifest
from shoal_common.system.output_file import is_stdout
from shoal_common.text.humanize import format_count


def _save(session: Session, parsed: ParsedArguments) -> None:
    """Save a snapshot. An existing file is replaced only if the download completes."""
    name = parsed.args[0]
    to_stdout = is_stdout(name)  # if so, messages must go to stderr
    try:
        with session.client.stream("/shoal/snapshot") as response, open_output_file(name) as file:
            manifest = copy_and_verify_snapshot(response, file)
    except HttpError as http_error:
        raise CliError(f"snapshot download was interrupted: {http_error.reason}") from http_error
    except InvalidArgument as validation_error:
        raise CliError(f"downloaded snapshot is corrupt: {validation_error}") from validation_error
    except BrokenPipeError as pipe_error:
        raise CliError(f"cannot save to {name}: the reading process closed the pipe") from pipe_error
    except OSError as error:
        raise CliError(f"cannot save to {name}: {describe_os_error(error)}") from error
    if not parsed.flags.is_enabled("quiet"):
        report = session.warn if to_stdout else session.print_line
        report(
            f"Saved {_format_object_counts(manifest)} as of index "
            f"{manifest.raft_index}{'' if to_stdout else f' to {name}'}."
        )
        session.warn(format_snapshot_warning(manifest))


def format_snapshot_warning(manifest: Manifest) -> str:
    """Return the warning about a snapshot's sensitive contents and, if applicable, its missing CA key."""
    if manifest.has_ca_key:
        return "The snapshot contains all cluster secrets and the CA private key. Store it securely."
    return (
        "The snapshot contains all cluster secrets. Store it securely. It does not include the CA key "
        "because the CA is external. Also back up a manager's `swarm` directory for use with `shoald "
        "restore --certificate DIRECTORY`. Without that directory, restoring requires `--new-ca`."
    )


def copy_and_verify_snapshot(source: StreamingResponse, file: BinaryIO) -> Manifest:
    """Copy a snapshot and verify its digest in a single pass, because a pipe cannot be reread.

    Raises InvalidArgument if it is corrupt.
    """
    # The reader's read sizes do not match the chunk sizes.
    chunk, offset = b"", 0

    def read(size: int) -> bytes:
        nonlocal chunk, offset
        if offset == len(chunk):
            chunk, offset = source.read1(), 0
            file.write(chunk)
        start, offset = offset, min(offset + size, len(chunk))
        return chunk[start:offset]

    reader = ArchiveReader(read)
    # Consuming all frames verifies the digest.
    for _ in reader.frames():
        pass
    # A full disk may be reported only on flush.
    file.flush()
    return reader.manifest


def _inspect(session: Session, parsed: ParsedArguments) -> None:
    """Verify a snapshot file and print a summary.

    Managers at the same Raft index must have the same state digest, so comparing their snapshots reveals
    corruption.
    """
    name = parsed.args[0]
    digest = StateDigest()
    try:
        with closing(session.stdin if name == "-" else open(name, "rb")) as file:
            reader = ArchiveReader(file.read)
            # The reader verifies the whole file as it iterates.
            for frame in reader.frames():
                digest.update(frame)
    except OSError as error:
        raise CliError(f"cannot read {name}: {describe_os_error(error)}") from error
    except (InvalidArgument, DecodeError) as validation_error:
        raise CliError(f"{name}: {validation_error}") from validation_error
    manifest = reader.manifest
    summary = {
        "Cluster ID": manifest.cluster_id,
        "Created": manifest.created,
        "Raft index": manifest.raft_index,
        "Written by": f"Shoal {manifest.product}",
        "Feature level": manifest.feature_level,
        "CA key": "included" if manifest.has_ca_key else "not included (external CA)",
        **{kind.capitalize(): count for kind, count in manifest.counts.items()},
        "State digest": digest.hexdigest(),
        "Size": f"{reader.size} bytes",
    }
    for title, value in summary.items():
        session.print_line(f"{title}: {value}")


def _format_object_counts(manifest: Manifest) -> str:
    return ", ".join(format_count(count, name.removesuffix("s")) for name, count in manifest.counts.items())


save = Command(
    "save",
    _save,
    help="Save a cluster state snapshot to a file, device, pipe or standard output",
    arguments="FILE|-",
    flags=(Flag("quiet", SWITCH, "Only print errors", short="q"),),
    complete="file",
)
inspect = Command(
    "inspect",
    _inspect,
    help="Verify a snapshot and summarize its contents",
    arguments="FILE|-",
    complete="file",
)

snapshot = CommandGroup(
    "snapshot",
    {"inspect": inspect, "save": save},
    help="Save and inspect cluster state snapshots",
    scope="cluster",
)
group = CommandGroup(
    "cluster",
    {
        "activate": LazyCommand(
            "shoal.cli.commands.cluster.cluster_restore",
            "activate",
            "Start the scheduled jobs, Git syncs, alerts and backups of a restored cluster",
        ),
        "backup": LazyCommand(
            "shoal.cli.commands.cluster.cluster_backup", "group", "Back up the whole cluster"
        ),
        "create": LazyCommand(
            "shoal.cli.commands.cluster.provision",
            "create",
            "Install Shoal on a host over SSH and create a cluster there",
        ),
        "restore": LazyCommand(
            "shoal.cli.commands.cluster.cluster_restore",
            "restore",
            "Create a cluster from a backup on this daemon, or continue its restore",
        ),
        "snapshot": snapshot,
        "upgrade": LazyCommand(
            "shoal.cli.commands.cluster.cluster_upgrade",
            "upgrade",
            "Upgrade all nodes to the version of this client",
        ),
    },
    help="Create and maintain a cluster",
    scope="cluster",
)
