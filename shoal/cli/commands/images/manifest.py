"""`manifest inspect`: show an image manifest without pulling the image.

This is the only command that contacts a registry directly, because the Engine API cannot return a manifest.
See `registry_client`.
"""

import json
from typing import Any

from shoal.cli.framework.command import Command, CommandGroup
from shoal.cli.session import Session
from shoal.client.flags.parser import SWITCH, Flag, ParsedArguments
from shoal.client.images import registry_auth
from shoal.client.images.references import parse_reference
from shoal_common.text.escape import escape_control_chars
lazy from shoal.client.images.registry_client import RegistryClient


def _inspect(session: Session, parsed: ParsedArguments) -> None:
    """Print the manifest, or with --verbose a list of per-platform manifests."""
    flags, (name,) = parsed.flags, parsed.args
    reference = parse_reference(name)
    credentials = registry_auth.load_credentials(session, registry_auth.normalize_server(reference.domain))
    client = RegistryClient(reference, credentials, is_insecure=flags.is_enabled("insecure"))
    manifest = client.fetch_manifest(reference.digest or reference.tag or "latest")
    output: Any = manifest.value
    if flags.is_enabled("verbose"):
        platforms = output.get("manifests")
        if platforms is None:  # single-platform image
            size = len(manifest.content)
            platforms = [{"digest": manifest.digest, "mediaType": manifest.media_type, "size": size}]
        repository = reference._replace(tag="", digest="")
        output = []
        for descriptor in platforms:
            digest = descriptor["digest"]
            entry = {
                "Ref": repository._replace(digest=digest).familiar,
                "Descriptor": descriptor,
                "Manifest": client.fetch_manifest(digest).value,
            }
            output.append(entry)
    session.print_text(escape_control_chars(json.dumps(output, indent=3, ensure_ascii=False), keep="\n"))


group = CommandGroup(
    "manifest",
    {
        "inspect": Command(
            "inspect",
            _inspect,
            help="Show an image's manifest without pulling the image",
            arguments="IMAGE",
            flags=(
                Flag("insecure", SWITCH, "Skip TLS certificate verification and allow plain HTTP"),
                Flag("verbose", SWITCH, "Include the manifest for each platform", short="v"),
            ),
        )
    },
    help="Inspect image manifests in a registry",
    scope="node",
)
