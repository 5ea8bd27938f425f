"""No container starts in a limited network without its rules, or with a way around them."""

from msgspec.structs import replace

from shoal_common.api.specs import ContainerSpec, DNSConfig
from shoal_common.api.states import TaskState
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Stage
from worker.interfaces import EngineNetwork, SandboxPlan

LIMITED = SandboxPlan(networks=(EngineNetwork(name="shoal_gw"),), egress_nameserver="172.18.0.1")
MAIN = replace(assigned("app"), egress=("none",))


async def test_task_and_its_sidecars_lose_raw_sockets_and_a_privileged_sidecar_is_rejected(tmp_path):
    stage, admin = Stage(tmp_path), ContainerSpec(image="app", capability_add=("NET_ADMIN",))
    sidecars = [
        replace(task, main_task_id="app", shared_namespaces=("network",))
        for task in (assigned("logs"), assigned("vpn", spec=admin))
    ]
    async with stage.daemon() as daemon:
        daemon.sandbox.plan = LIMITED
        await daemon.complete(MAIN)
        daemon.sandbox.plan = SandboxPlan()
        await daemon.complete(MAIN, *sidecars)
        main, logs = (stage.engine.plan_of(stage.engine.container_of(key).id).spec for key in ("app", "logs"))
        assert main.capability_drop == logs.capability_drop == ("NET_RAW",)
        assert (main.dns_config, logs.dns_config) == (DNSConfig(nameservers=("172.18.0.1",)), None)
        assert stage.last("vpn").state is TaskState.REJECTED


async def test_container_does_not_start_if_its_rules_cannot_be_loaded(tmp_path):
    stage = Stage(tmp_path)
    async with stage.daemon() as daemon:
        daemon.sandbox.egress_errors["app"] = "cannot enforce egress lists on this node"
        await daemon.complete(MAIN)
        assert stage.last("app").state is TaskState.FAILED
        assert stage.engine.container_of("app").created_only
