"""`shoal swarm adopt save` and `inspect`: export the old swarm to an encrypted file, and summarize one."""

import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import click
import msgspec

from node_agent.host_tools.adoption.export_file import (
    DecryptionKeys,
    decrypt_export,
    encrypt_with_age,
    encrypt_with_passphrase,
    read_export,
)
from node_agent.host_tools.adoption.export_summary import (
    format_object_counts,
    format_summary,
    summarize_export,
)
from node_agent.host_tools.adoption.hosts import StepRunner, hosts_from_nodes, is_root
from node_agent.host_tools.adoption.journal import MigrationJournal
from node_agent.host_tools.adoption.options import FROM_OPTION, REMOTE_SHELL_OPTION, get_config_file
from node_agent.host_tools.adoption.swarm_export import export_swarm
from node_agent.host_tools.adoption.swarm_reader import read_unmigrated_swarm
from shoal_common.api.errors import Forbidden, InvalidArgument
from shoal_common.system.output_file import is_stdout, open_output

PASSPHRASE_FILE_OPTION = click.option(
    "--passphrase-file",
    metavar="FILE",
    default="",
    help="Read the passphrase from a file instead of prompting",
)


@click.command("save")
@click.argument("file", metavar="FILE|-")
@FROM_OPTION
@REMOTE_SHELL_OPTION
@PASSPHRASE_FILE_OPTION
@click.option(
    "--recipient",
    "recipients",
    multiple=True,
    metavar="KEY",
    help="Encrypt to an age public key instead of using a passphrase",
)
@click.pass_context
def save(
    context: click.Context,
    /,
    *,
    file: str,
    address: str,
    remote_shell: str,
    passphrase_file: str,
    recipients: Sequence[str],
) -> None:
    """Export the swarm to an encrypted file.

    The export contains all API objects, secret data and the services' registry credentials.

    A temporary service is created to read the secrets. The swarm is otherwise unchanged.
    """
    if not is_root():
        raise Forbidden("reading secrets and registry credentials requires root. Run the command with sudo")
    if recipients and passphrase_file:
        raise InvalidArgument("--recipient and --passphrase-file cannot be combined")
    # Unwind normally on SIGTERM, so that the temporary service is removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    overview = read_unmigrated_swarm(address, MigrationJournal(context.obj).read(), now=time.time_ns())
    nodes = hosts_from_nodes(overview.nodes, local_id=overview.info["Swarm"]["NodeID"])
    hosts = StepRunner(nodes, remote_shell=remote_shell, config_file=get_config_file(context))
    # Prompt first, so that a mistyped passphrase does not waste a slow export.
    passphrase = "" if recipients else _read_passphrase(passphrase_file, is_new=True)
    try:
        with open_output(file) as out:
            swarm = export_swarm(address, hosts, now=time.time_ns(), report=_print_progress)
            if recipients:
                out.write(encrypt_with_age(swarm, recipients))
            else:
                out.write(encrypt_with_passphrase(swarm, passphrase))
    except OSError as error:
        raise InvalidArgument(f"cannot save to {file}: {error.strerror or error}") from error
    for warning in swarm.warnings:
        click.echo(f"Warning: {warning}", err=True)
    # The export itself may be going to stdout.
    click.echo(f"Saved {format_object_counts(summarize_export(swarm))}.", err=is_stdout(file))
    credential = "key" if recipients else "passphrase"
    click.echo(
        f"The file contains all of the swarm's secrets. Store it separately from its {credential}.", err=True
    )


def _print_progress(line: str) -> None:
    click.echo(f"{line} ...", err=True)


@click.command("inspect")
@click.argument("file", metavar="FILE|-")
@PASSPHRASE_FILE_OPTION
@click.option(
    "--identity",
    "identities",
    multiple=True,
    metavar="FILE",
    help="File that contains the age decryption key",
)
@click.option("--format", "form", type=click.Choice(["text", "json"]), default="text", help="Output format")
def inspect(file: str, passphrase_file: str, identities: Sequence[str], form: str) -> None:
    """Summarize a swarm export without showing secret values."""
    try:
        with click.open_file(file, "rb") as stream:
            content = read_export(stream)
    except OSError as error:
        raise InvalidArgument(f"cannot read {file}: {error.strerror or error}") from error
    keys = DecryptionKeys(passphrase=lambda: _read_passphrase(passphrase_file), identities=identities)
    saved = summarize_export(decrypt_export(file, content, keys))
    if form == "json":
        click.echo(msgspec.json.encode(saved))
    else:
        click.echo("\n".join(format_summary(saved)))


def _read_passphrase(file: str, *, is_new: bool = False) -> str:
    """Read the passphrase from a file, or prompt for it. A new passphrase must be confirmed."""
    if file:
        try:
            text = Path(file).read_text().rstrip("\r\n")
        except (OSError, ValueError) as error:
            raise InvalidArgument(f"cannot read passphrase file {file}: {error}") from error
    elif sys.stderr.isatty():
        text = click.prompt("Passphrase", hide_input=True, confirmation_prompt=is_new, err=True)
    else:
        raise InvalidArgument(
            "cannot prompt for the passphrase: no terminal is attached. Use --passphrase-file FILE"
        )
    if not text:
        raise InvalidArgument(f"passphrase file {file} is empty. Put the passphrase on its first line")
    return text
