"""Which containers count as users of a volume."""

from types import SimpleNamespace

from worker.engines.docker.volumes import DockerVolumes


async def test_exited_container_that_the_engine_still_lists_is_not_a_user():
    """dockerd does that if the disk was full when the container exited."""
    statuses = ("running", "paused", "exited")
    bodies = {f"/containers/{one}/json": {"State": {"Status": one}} for one in statuses}
    bodies["/containers/json"] = [{"Id": one, "Names": [f"/{one}"], "State": "running"} for one in statuses]

    async def request_checked(_method, path, **_options):
        return SimpleNamespace(json=lambda: bodies[path])

    volumes = DockerVolumes(SimpleNamespace(request_checked=request_checked))
    assert [user.name for user in await volumes.list_users("data")] == ["running", "paused"]
