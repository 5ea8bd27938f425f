"""Subprocess that builds, plans and uploads a parsed commit. Reads a `PrepareJob` and writes a
`PreparedCommit`.

It uses the API and the registry credentials, but never parses the repository's YAML. It does not deploy: the
daemon applies the manifest, so that a deposed leader's subprocess cannot. A preview builds and uploads
nothing.
"""

import sys
from collections.abc import Iterable, Sequence
from contextlib import closing

import msgspec
from msgspec.structs import replace

from shoal.client.connection.client import get_or_none
from shoal.client.context import ClientContext
from shoal.client.errors import ApiError, CliError, DaemonUnavailable
from shoal.client.images import digests
from shoal.deploy import apply
from shoal.deploy.git.files import RepositoryFiles, SubmoduleUnavailable
from shoal.deploy.git.lost_settings import RunningStack, describe_lost_settings, describe_replaced_files
from shoal.deploy.git.messages import PreparedCommit, PrepareJob
from shoal.deploy.git.sanitize import sanitize_message
from shoal.deploy.manifest import Manifest
from shoal.deploy.pending import PendingDeployment, RenderedStack, upload
from shoal.deploy.plan import KEEP, UPDATE, Plan
from shoal.deploy.planner.api import HttpApi
from shoal.deploy.planner.existing import fetch_stack, fetch_stored_file
from shoal.deploy.planner.images import get_image
from shoal.deploy.planner.steps import format_plan, step_to_json
from shoal.deploy.project.build_tags import Holds
from shoal.deploy.project.change_summary import describe_orphans, format_project_plan
from shoal_common.api.registry_logins import get_registry, select_login
from shoal_common.api.stacks.variables import describe_unreviewed
from shoal_common.api.storage.file_deliveries import format_paths
from shoal_common.text.registries import summarize_html
from stack_specs.names import STACK_IMAGE_LABEL
lazy from shoal.deploy.git.project import (
    ParsedProject,
    build_commit_project,
    list_base_images,
    restore_project,
)


def prepare_commit(context: ClientContext, job: PrepareJob) -> PreparedCommit:
    """Return the manifest to apply, a preview, or the reason for rejection. Raises CliError."""
    context.offered_logins, context.saved_logins = job.logins.offered, job.logins.saved
    with closing(Holds(context)) as holds:
        return _prepare(context, job, holds)


def _prepare(context: ClientContext, job: PrepareJob, holds: Holds) -> PreparedCommit:
    rendered, builds = _render(context, job, holds)
    pending = apply.plan_deployment(context, rendered)
    apply.report_plan_warnings(context, pending.plan)
    missing_image = _find_missing_image(context, pending, job)
    refusal = missing_image or _explain_refusal(pending.plan)
    if job.is_preview:
        losses = _fetch_losses(context, job, pending, builds)
        if unreviewed := job.job.local.stored.unreviewed:
            losses.append(
                f"{describe_unreviewed(unreviewed)}, and a sync deploys with an administrator's rights"
            )
        for loss in losses:
            context.warn_once(loss)
        registries = _list_registries(pending.manifest) if job.registry_auth else []
        preview = {**_format_preview(pending, builds), "Losses": losses, "Registries": registries}
        if builds:
            parsed = msgspec.json.decode(job.content, type=ParsedProject)
            preview["BaseImages"] = list_base_images(restore_project(parsed))
        return PreparedCommit(refusal=refusal, preview=preview)
    if refusal:
        return PreparedCommit(
            refusal=refusal, is_image_missing=bool(missing_image), manifest=pending.manifest
        )
    return PreparedCommit(manifest=upload(context, pending), digests=pending.plan.digests)


def _render(context: ClientContext, job: PrepareJob, holds: Holds) -> tuple[RenderedStack, Sequence[str]]:
    """Return the manifest and the names of the services that are built."""
    if not job.job.is_project:
        manifest = msgspec.json.decode(job.content, type=Manifest)
        return RenderedStack(
            apply.with_registry_auth(context, manifest) if job.registry_auth else manifest
        ), ()
    with closing(RepositoryFiles(job.job)) as files:
        try:
            return build_commit_project(context, job, files, holds)
        except CliError as error:
            if files.is_submodule_missing:
                raise SubmoduleUnavailable(error.message) from error
            raise


def _list_registries(manifest: Manifest) -> list[str]:
    """Include those of built images that have a repository, because a login may show them to be published."""
    services = manifest.objects.services
    images = [image for service in services for image in service.registry_images]
    return sorted(
        {*map(get_registry, images + [service.image for service in services if "/" in service.image])}
    )


def _fetch_losses(
    context: ClientContext, job: PrepareJob, pending: PendingDeployment, builds: Sequence[str]
) -> list[str]:
    """Describe the settings that the running stack would lose to this commit."""
    plan, api, variables = pending.plan, HttpApi(context), job.job.shell
    changed = {(step.kind, step.name) for step in plan.steps if step.action != KEEP}
    files, losses = pending.rendered.files, []
    if job.job.is_takeover and files is not None and (paths := format_paths(files.mounted_in_place)):
        losses.append(f"commits would not update {paths}, which the project mounts from a checkout on a node")
    # A preview builds nothing, so its steps do not show the effect of a build argument.
    if plan.steps and not (changed or plan.orphans or builds or pending.manifest.policies.untouched):
        return losses
    specs = {name: service["Spec"] for name, service in fetch_stack(api, plan.stack).services.items()}
    if not specs:
        return []
    rotated = []
    if job.job.is_project:
        project = msgspec.json.decode(job.content, type=ParsedProject)
        variables = project.environment
        rotated = [
            file.environment
            for kind, files in (("secret", project.model.secrets), ("config", project.model.configs))
            for file in files.values()
            if file.environment and (kind, file.name) in changed
        ]
    stored = fetch_stored_file(api, plan.stack)
    running = RunningStack(stored.get("Text") or "", stored.get("Variables") or {}, specs)
    updated = {(step.kind, step.name) for step in plan.steps if step.action == UPDATE}
    return [
        *losses,
        *describe_lost_settings(job.job, pending.manifest, variables, running, rotated),
        *describe_replaced_files(job.job, pending.manifest, updated),
    ]


def _find_missing_image(context: ClientContext, pending: PendingDeployment, job: PrepareJob) -> str:
    """Describe a new image that is neither in its registry nor on a node, or return an empty string.

    CI often pushes an image after its commit. Deploying earlier would stop tasks that cannot be replaced.
    """
    plan, client = pending.plan, context.client
    if plan.rejection is not None and plan.rejection.code != "image_unavailable":
        return ""
    # The planner rejects a missing image only in a Compose project.
    rejected_service = "" if plan.rejection is None else plan.rejection.service
    unresolved = {image for image, resolved in plan.digests.items() if not resolved.digest}
    for request in pending.manifest.objects.services:
        image = digests.with_default_tag(request.image)
        is_rejected = request.stack_name == rejected_service
        if not is_rejected and image not in unresolved:
            continue
        deployed = (get_or_none(client, f"/services/{request.name}") or {}).get("Spec")
        is_deployed = deployed and (deployed.get("Labels") or {}).get(STACK_IMAGE_LABEL) == request.image
        if not is_rejected and (is_deployed or _is_on_a_node(context, image)):
            continue
        path, headers = digests.build_distribution_request(
            image,
            select_login(pending.manifest.registry_auth.get(request.stack_name, ""), image)
            or job.logins.saved.get(get_registry(image)),
        )
        try:
            client.get(path, headers=headers)
            cause = "it could not be resolved during planning"
        except ApiError as error:
            # Workers may be able to pull from a registry that has never been accessible to the managers.
            is_certain = (
                is_rejected
                or job.is_retry
                or error.status == 404
                or (deployed and "@" in get_image(deployed))
            )
            if error.status == 400 or not is_certain or not (is_rejected or _can_query_registries(context)):
                continue
            cause = summarize_html(error.daemon_message)
        owner = "sync's" if job.job.is_restricted else "managers'"
        return (
            f"services.{request.stack_name}.image: image {request.image} is not available ({cause}). "
            f"Push it, or check its name and the {owner} registry credentials"
        )
    return ""


def _can_query_registries(context: ClientContext) -> bool:
    """Return False if the engine lacks the route, as Podman does. Its 404 says nothing about an image."""
    try:
        context.client.get("/distribution/INVALID/json")  # an invalid name reaches no registry
    except ApiError as error:
        return error.status != 404
    return True


def _is_on_a_node(context: ClientContext, image: str) -> bool:
    try:
        context.client.get(f"/shoal/images/{image}/pinned")
    except ApiError as error:
        return error.status != 404  # on 409, nodes have different images with this name
    return True


def _explain_refusal(plan: Plan) -> str:
    """Return why the plan cannot be applied, or an empty string. Nobody can be prompted about data."""
    if plan.rejection is not None:
        return plan.rejection.message
    if plan.placement.ambiguous is not None:
        return apply.describe_ambiguous_data(plan.placement.ambiguous)
    for reason in plan.placement.data_warnings:
        return f"{reason}. Start the node, or remove it from the swarm"
    return ""


def _format_preview(pending: PendingDeployment, builds: Sequence[str]) -> dict[str, object]:
    """Return the steps as both JSON objects and text lines."""
    plan = pending.plan
    if not plan.steps and _explain_refusal(plan):
        return {}
    lines: Iterable[str] = (
        (*format_project_plan(plan), *describe_orphans(plan))
        if pending.manifest.file.is_project
        else format_plan(plan.steps)
    )
    return {
        # Capitalize the field names to match the rest of the API.
        "Steps": [
            {name.capitalize(): value for name, value in step_to_json(step).items()} for step in plan.steps
        ],
        "Lines": [*(f"Would build {name}" for name in builds), *lines],
        "Builds": list(builds),
    }


def main() -> None:
    job = msgspec.json.decode(sys.stdin.buffer.read(), type=PrepareJob)
    with closing(
        ClientContext(host=job.host, tls=None, env=job.job.variables, config_dir=job.config_dir)
    ) as context:
        try:
            result = prepare_commit(context, job)
        except CliError as error:
            # The daemon retries a failed process, whereas a refusal is final for the commit.
            if isinstance(error, DaemonUnavailable) or (isinstance(error, ApiError) and error.status >= 500):
                sys.exit(error.message)
            is_missing = isinstance(error, SubmoduleUnavailable)
            result = PreparedCommit(refusal=error.message, is_submodule_missing=is_missing)
    refusal, *warnings = (sanitize_message(text, job.job) for text in (result.refusal, *context.warnings))
    sys.stdout.buffer.write(msgspec.json.encode(replace(result, refusal=refusal, warnings=tuple(warnings))))


if __name__ == "__main__":
    main()
