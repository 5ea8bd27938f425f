"""The options of `top` that count as safe print no environment, and are the only ones that secrets allow."""

import shutil
import subprocess
from types import SimpleNamespace

import msgspec
import pytest

from node_agent.docker_api.http.messages import Query
from node_agent.docker_api.passthrough.engine_request import EngineRequest
from node_agent.docker_api.passthrough.secret_masks import SAFE_PS_OPTIONS, check_process_listing
from shoal_common.api.errors import Forbidden
from shoal_common.api.services.secret_variables import SECRET_VARIABLES_LABEL
from shoal_common.http.protocol import Headers
from testkit.assertions import raises_code
from worker.engines.docker.responses import EngineResponse


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("ps"), reason="needs ps")
def test_ps_prints_no_environment_with_a_safe_option():
    with subprocess.Popen(["/bin/cat"], env={"PW": "swordfish"}, stdin=subprocess.PIPE) as process:

        def reveals_variable(options):
            # dockerd tries `-q` first, and omits it if ps fails.
            commands = [["ps", *options.split(), *extra] for extra in ([f"-q{process.pid}"], [])]
            outputs = [subprocess.run(args, capture_output=True, check=False).stdout for args in commands]
            return b"PW=swordfish" in b"".join(outputs)

        assert [*filter(reveals_variable, [*SAFE_PS_OPTIONS, "axe"])] == ["axe"]


async def test_container_with_secret_variables_allows_only_safe_options():
    async def inspect(*_):
        body = msgspec.json.encode({"Config": {"Labels": {SECRET_VARIABLES_LABEL: "PW"}}})
        return EngineResponse(status=200, headers=Headers(), body=body)

    async def check(options):
        request = EngineRequest(method="GET", path="/containers/web/top", query=Query(f"ps_args={options}"))
        await check_process_listing(request, SimpleNamespace(request=inspect))

    for options in SAFE_PS_OPTIONS:
        await check(options)
    for options in ("e", "aux+e", "-o+pid,environ", "aux&ps_args=e"):
        with raises_code(Forbidden, "restricted_option"):
            await check(options)
