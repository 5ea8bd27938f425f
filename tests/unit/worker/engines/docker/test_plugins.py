"""An engine's description includes its enabled managed plugins, which `/info` omits."""

from worker.engines.docker.states import parse_engine_info


def test_enabled_plugins_are_listed_once():
    def describe(name, *types, enabled=True):
        interface = {"Types": [f"docker.{kind}driver/1.0" for kind in types]}
        return {"Name": name, "Enabled": enabled, "Config": {"Interface": interface}}

    managed = [describe("a:latest", "volume", "log"), describe("b:1", "log", enabled=False), describe("c:1")]
    info = parse_engine_info({"Plugins": {"Volume": ["local"], "Log": ["a:latest"]}}, {}, managed)
    assert [(plugin["Type"], plugin["Name"]) for plugin in info.plugins] == [
        ("Volume", "a:latest"),
        ("Volume", "local"),
        ("Log", "a:latest"),
    ]
