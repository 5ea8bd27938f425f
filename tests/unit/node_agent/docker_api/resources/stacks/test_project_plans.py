"""The plan of a Compose project considers the whole file, and what earlier versions deployed."""

import pytest

from tests.unit.node_agent.docker_api.resources.stacks.plan_rig import plan_rig, project_manifest, with_file


@pytest.mark.parametrize(("image", "is_reported"), [("traefik:3", False), ("app:1", True)])
async def test_traefik_labels_are_reported_only_if_no_service_runs_traefik(tmp_path, image, is_reported):
    text = f"""services:
      app: {{image: "app:1", labels: ["traefik.enable=true", "traefik.http.routers.a.rule=Host(`a.example`)"]}}
      proxy: {{image: "{image}", depends_on: [app]}}
    """
    manifest = project_manifest(text, resolve_image="never")
    async with plan_rig(tmp_path) as rig:
        for result in (await rig.plan(manifest), await rig.apply(manifest)):
            assert any("--traefik-labels" in warning for warning in result.warnings) is is_reported


async def test_empty_argument_of_an_earlier_version_stays_until_the_file_changes(tmp_path):
    text = "services: {web: {image: 'app:1', command: []}}"
    async with plan_rig(tmp_path) as rig:
        await rig.apply(with_file(project_manifest(text.replace("[]", "['']")), text=text))
        await rig.apply(project_manifest(text))
        assert rig.service("web").spec.task_template.container.args == ("",)
        edited = project_manifest(f"{text} # edited")
        assert (await rig.plan(edited)).has_changes
        await rig.apply(edited)
        assert rig.service("web").spec.task_template.container.args == ()
        from_old_client = with_file(project_manifest(text.replace("[]", "['']")), text=edited.file.text)
        assert not (await rig.plan(from_old_client)).has_changes


async def test_variable_without_a_value_unsets_that_of_the_image(tmp_path):
    text = "services: {web: {image: 'app:1', environment: [A, B=]}}"
    async with plan_rig(tmp_path) as rig:
        # The file stays the same while the shell's value changes.
        for entry in ("A", "A=shell", "A", "A=", "A"):
            await rig.apply(with_file(project_manifest(text.replace("[A", f"[{entry}")), text=text))
            assert rig.service("web").spec.task_template.container.env == (entry, "B=")


@pytest.mark.parametrize("variables", ["", "B=1"])
async def test_unset_variable_that_an_earlier_version_omitted_restarts_nothing(tmp_path, variables):
    text = f"""services:
      web:
        image: app:1
        environment: [A, {variables}]
        depends_on: {{job: {{condition: service_completed_successfully}}}}
      job: {{image: "app:1", environment: [A, {variables}]}}
    """
    from_old_client = with_file(project_manifest(text.replace("A, ", "")), text=text)
    async with plan_rig(tmp_path) as rig:
        await rig.apply(from_old_client)
        assert not (await rig.plan(project_manifest(text))).has_changes
        await rig.apply(project_manifest(text, recreate=("web",)))
        assert "A" in rig.service("web").spec.task_template.container.env
        assert not (await rig.plan(from_old_client)).has_changes
        await rig.apply(project_manifest(f"{text} # edited"))
        assert "A" in rig.service("job").spec.task_template.container.env


async def test_unset_variable_that_a_deployment_of_other_services_stored_is_named(tmp_path):
    text = "services: {web: {image: 'app:1'}, db: {image: 'app:1', environment: [A]}}"
    async with plan_rig(tmp_path) as rig:
        await rig.apply(project_manifest(text.replace("[A]", "[]")))
        await rig.apply(project_manifest(text, only=("web",)))
        (note,) = (await rig.plan(project_manifest(text))).notes
        assert "value of A," in note.text
        assert "--force-recreate db" in note.text
        await rig.apply(project_manifest(text, recreate=("db",)))
        assert rig.service("db").spec.task_template.container.env == ("A",)
        assert not (await rig.plan(project_manifest(text))).notes


async def test_dotted_name_is_available_to_team_members(tmp_path):
    async with plan_rig(tmp_path) as rig:
        await rig.apply(project_manifest("services: {search.index: {image: 'app:1'}}"), "ann")
        assert rig.service("search.index").spec.name.endswith("_search.index")
