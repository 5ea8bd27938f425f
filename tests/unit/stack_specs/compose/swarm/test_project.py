"""What a Compose project becomes on a swarm: every key has an effect, a note, or a refusal."""

import base64
from typing import Any

import pytest
import yaml
from msgspec.structs import replace

from stack_specs.compose.model import Service
from stack_specs.compose.swarm.host_paths import EMBEDDED_MOUNT, EmbeddedFile
from stack_specs.compose.swarm.project import ConversionContext, ConvertedProject, convert_project
from stack_specs.errors import StackError
from testkit.assertions import GoldenTable
from tests.unit.stack_specs.compose.compose_projects import FOLDER, project

GOLDEN = GoldenTable("compose_messages")
KEYS: dict[str, Any] = {
    "annotations": {"a": "b"},
    "blkio_config": {"weight": 300},
    "build": ".",
    "cap_add": ["NET_ADMIN"],
    "cap_drop": ["ALL"],
    "cgroup": "host",
    "cgroup_parent": "slice",
    "command": "sleep 1",
    "configs": ["settings"],
    "container_name": "one",
    "cpu_count": 2,
    "cpu_percent": 50,
    "cpu_period": 1000,
    "cpu_quota": 1000,
    "cpu_rt_period": 1000,
    "cpu_rt_runtime": 1000,
    "cpu_shares": 100,
    "cpus": 0.5,
    "cpuset": "0",
    "credential_spec": {"file": "a.json"},
    "depends_on": ["other"],
    "deploy": {"replicas": 3},
    "device_cgroup_rules": ["c 1:1 rwm"],
    "devices": ["/dev/fuse"],
    "dns": "10.0.0.1",
    "dns_opt": ["ndots:1"],
    "dns_search": "example.org",
    "domainname": "example.org",
    "entrypoint": "/init",
    "environment": {"A": "b"},
    "external_links": ["there"],
    "expose": [3000],
    "extra_hosts": ["db:10.0.0.2"],
    "gpus": "all",
    "group_add": ["mail"],
    "healthcheck": {"test": "true"},
    "hostname": "one",
    "image": "nginx:2",
    "init": True,
    "ipc": "host",
    "isolation": "hyperv",
    "labels": {"a": "b"},
    "links": ["other:friend"],
    "logging": {"driver": "none"},
    "mac_address": "02:42:ac:11:00:02",
    "mem_limit": "64m",
    "mem_reservation": "32m",
    "mem_swappiness": 10,
    "memswap_limit": "128m",
    "models": ["ai"],
    "network_mode": "host",
    "networks": ["back"],
    "oom_kill_disable": True,
    "oom_score_adj": 5,
    "pid": "host",
    "pids_limit": 9,
    "platform": "linux/arm64",
    "ports": ["80:80"],
    "post_start": [{"command": "true"}],
    "pre_start": [{"command": "true"}],
    "pre_stop": [{"command": "true"}],
    "privileged": True,
    "provider": {"type": "cloud"},
    "pull_policy": "never",
    "read_only": True,
    "restart": "always",
    "runtime": "runsc",
    "scale": 2,
    "secrets": ["key"],
    "security_opt": ["no-new-privileges:true"],
    "shm_size": "64m",
    "stdin_open": True,
    "stop_grace_period": "1s",
    "stop_signal": "SIGINT",
    "storage_opt": {"size": "1g"},
    "sysctls": {"net.core.somaxconn": "1"},
    "tmpfs": "/run",
    "tty": True,
    "ulimits": {"nofile": 99},
    "use_api_socket": True,
    "user": "1000",
    "userns_mode": "host",
    "uts": "host",
    "volumes": ["data:/data"],
    "volumes_from": ["other"],
    "working_dir": "/srv",
}
OF_THE_CLIENT = {
    *("attach", "develop", "profiles", "pull_refresh_after"),
    *("env_file", "extends", "label_file"),  # the reader has used them
}
"""Keys that guide the client."""


def on_swarm(text: str, mode: int = 0o755, **files: bytes) -> ConvertedProject:
    """Convert a project in which the mounts of `files` are embedded."""
    read, embedded = project(text), {}
    for name, service in read.model.services.items():
        mounts = [*service.volumes]
        for index, mount in enumerate(mounts):
            if (path := mount.source.removeprefix(f"{FOLDER}/")) in files:
                mounts[index] = replace(mount, type=EMBEDDED_MOUNT)
                config = f"shop_{path.replace('/', '-')}"
                embedded[name, mount.target] = EmbeddedFile(name=config, data=files[path], mode=mode)
        read.model.services[name] = replace(service, volumes=tuple(mounts))
    facts = ConversionContext(files=embedded, read_file=lambda path: b"read " + path.encode())
    return convert_project(read, facts)


def one_service(**keys: Any) -> str:
    other = {"image": "redis", "volumes": ["cache:/cache"]}
    shared: dict[str, Any] = {"networks": {"back": {}}, "volumes": {"data": {}, "cache": {}}}
    files = {"configs": {"settings": {"content": "x"}}, "secrets": {"key": {"environment": "HOME"}}}
    services = {"web": {"image": "nginx", **keys}, "other": other}
    return yaml.safe_dump({"services": services, "models": {"ai": {"model": "x"}}, **shared, **files})


def body(found: ConvertedProject, name: str = "shop_web") -> dict[str, Any]:
    (request,) = (service for service in found.requests.services if service.name == name)
    return request.body


def container(found: ConvertedProject, name: str = "shop_web") -> dict[str, Any]:
    found_container: dict[str, Any] = body(found, name)["TaskTemplate"]["ContainerSpec"]
    return found_container


def test_the_list_of_keys_is_complete() -> None:
    assert KEYS.keys() | OF_THE_CLIENT == set(Service.__struct_fields__) - {"extensions"}


def sent(found: ConvertedProject) -> object:
    """Return what the managers get."""
    requests = found.requests
    services = [(service.body, service.extensions) for service in requests.services]
    return services, requests.networks, requests.configs, requests.secrets, requests.external_networks


@pytest.mark.parametrize("key", sorted(KEYS))
def test_no_key_is_lost_without_a_word(key: str) -> None:
    plain, refusal = on_swarm(one_service()), ""
    changed = plain
    try:
        changed = on_swarm(one_service(**{key: KEYS[key]}))
    except StackError as refused:
        refusal = str(refused)
    assert f"services.web.{key}" in refusal or changed.notes or sent(changed) != sent(plain)


def test_host_names_name_services_and_secrets_of_the_project() -> None:
    written = """
    secrets: {users: {environment: HOME}}
    services:
      auth: {image: a}
      wiki: {image: a, x-shoal: {web: {routes: [a.example=80], login: 'auth=91/,except=/api'}}}
      shop: {image: a, secrets: [users], x-shoal: {web: {routes: [b.example=80], auth: users}}}
    """
    found = on_swarm(written)
    webs = [service.extensions.get("web") for service in found.requests.services]
    assert {"routes": ["a.example=80"], "login": "shop_auth=91/,except=/api"} in webs
    assert {"routes": ["b.example=80"], "auth": "shop_users"} in webs


VPN = "services: {vpn: {image: vpn, container_name: gluetun, ports: ['80:80']}, web: {image: a, %s}}"


@pytest.mark.parametrize(
    ("keys", "companion_of"),
    [
        ("network_mode: 'service:vpn'", "shop_vpn"),
        ("network_mode: 'container:gluetun'", "shop_vpn"),
        ("network_mode: 'service:vpn', pid: 'service:vpn'", "shop_vpn:network,pid"),
        ("ipc: 'service:vpn'", "shop_vpn:ipc"),
    ],
)
def test_a_program_runs_beside_its_vpn(keys: str, companion_of: str) -> None:
    found = on_swarm(VPN % keys)
    (web,) = (service for service in found.requests.services if service.body["Name"] == "shop_web")
    assert web.extensions["companion_of"] == companion_of
    assert not {"pid", "ipc"} & web.extensions.keys()
    has_own_network = "network_mode" not in keys
    assert bool(body(found, "shop_web")["TaskTemplate"]["Networks"]) is has_own_network


@pytest.mark.parametrize(
    "keys",
    [
        "network_mode: 'container:other'",
        "ipc: 'container:${OTHER:-other}'",
        "network_mode: 'service:vpn', pid: 'service:db'",
        "uts: 'container:gluetun'",
    ],
)
def test_no_program_leaves_its_vpn(keys: str) -> None:
    with GOLDEN.raises(StackError, f"shared namespace: {keys}"):
        on_swarm((VPN % keys).replace("services: {", "services: {db: {image: db}, "))


def test_a_port_of_this_host_is_not_open_to_the_world() -> None:
    (_, web) = on_swarm(one_service(ports=["127.0.0.1:8080:80", "0.0.0.0:81:81"])).requests.services
    assert web.extensions["publish_on"] == {"8080/tcp": "127.0.0.1"}


def test_a_fixed_address_leads_to_the_service() -> None:
    text = """
    services: {dns: {image: dns, networks: {lan: {ipv4_address: 172.20.0.2}}}}
    networks: {lan: {ipam: {config: [{subnet: 172.20.0.0/24}]}}}
    """
    plan = on_swarm(text)
    assert plan.requests.services[0].extensions["network_ip"] == {"shop_lan": "172.20.0.2"}
    assert [note.path[-1] for note in plan.notes] == ["ipv4_address"]


def test_text_with_braces_stays_text() -> None:
    variables = container(on_swarm(one_service(environment={"FORMAT": "{{.Node.ID}} {x}"})))["Env"]
    assert variables == ['FORMAT={{"{{"}}.Node.ID}} {x}']


def test_data_stays_where_it_is() -> None:
    found = on_swarm("services: {db: {image: postgres, volumes: ['data:/d', /var/lib]}}\nvolumes: {data: {}}")
    named, unnamed = container(found, "shop_db")["Mounts"]
    assert (named["Source"], unnamed["Source"]) == ("shop_data", "shop_db_var-lib")
    assert {mount["VolumeOptions"]["Labels"]["io.shoal.sticky"] for mount in (named, unnamed)} == {"true"}


def test_embedded_file_keeps_its_mode_and_other_mounts_remain() -> None:
    text = one_service(volumes=["./run.sh:/run.sh:ro", "./acme.json:/acme.json"])
    files = {"run.sh": b"#!/bin/sh"}
    found = on_swarm(text, **files)
    (config,) = (config for config in found.requests.configs if config.name == "shop_run.sh")
    assert base64.b64decode(str(config.body["Data"])) == files["run.sh"]
    (reference,) = container(found)["Configs"]
    assert (reference["File"]["Name"], reference["File"]["Mode"]) == ("/run.sh", 0o755)
    assert container(found)["Mounts"] == [
        {"Type": "bind", "Source": f"{FOLDER}/acme.json", "Target": "/acme.json"}
    ]


def test_a_service_whose_end_others_wait_for_is_a_job() -> None:
    found = on_swarm(one_service(depends_on={"other": {"condition": "service_completed_successfully"}}))
    assert [request.stack_name for request in found.requests.services] == ["other", "web"]
    assert "ReplicatedJob" in body(found, "shop_other")["Mode"]
    awaited = {"shop_other": {"condition": "service_completed_successfully"}}
    assert found.requests.services[1].extensions["depends_on"] == awaited


def test_commands_around_a_service_are_its_own() -> None:
    migrate = {"command": "rails db:migrate", "image": "tools", "environment": {"A": "{{b}}"}}
    hooks = {"pre_start": [migrate, {"command": ["a", "b c"]}], "pre_stop": [{"command": "leave"}]}
    (_, web) = on_swarm(one_service(**hooks)).requests.services
    assert web.extensions["pre_start"] == [
        {
            "command": ["rails", "db:migrate"],
            "image": "tools",
            "environment": {"A": '{{"{{"}}b}}'},
        },
        {"command": ["a", "b c"]},
    ]
    assert web.extensions["pre_stop"] == [{"command": ["leave"]}]


@pytest.mark.parametrize("key", ["pre_start", "post_start", "pre_stop"])
def test_hook_variable_without_a_value_is_named_in_a_note(key):
    converted = on_swarm(one_service(**{key: [{"command": "true", "environment": ["UNSET", "EMPTY="]}]}))
    (note,) = [note for note in converted.notes if note.path[-1] == key]
    assert "UNSET" in note.text
    assert "EMPTY" not in note.text


@pytest.mark.parametrize(
    ("key", "hook"),
    [
        ("pre_start", {"per_replica": True}),
        ("pre_start", {"privileged": True}),
        ("post_start", {"privileged": True}),
    ],
)
def test_commands_that_cannot_be_as_in_compose_are_refused(key: str, hook: dict[str, Any]) -> None:
    with GOLDEN.raises(StackError, f"hook: {key} {hook}"):
        on_swarm(one_service(**{key: [{"command": "true", **hook}]}))


def test_a_job_runs_again_for_what_waits_for_it() -> None:
    def digest(*, file: bytes = b"a", **keys: Any) -> object:
        waits = {"depends_on": {"other": {"condition": "service_completed_successfully"}}}
        text = one_service(**waits, volumes=["./web.conf:/web.conf:ro"], **keys)
        return body(on_swarm(text, **{"web.conf": file}), "shop_other")["Labels"]["shoal.run-for"]

    assert digest() == digest(scale=3)
    assert len({digest(), digest(image="nginx:2"), digest(file=b"b")}) == 3


def test_a_file_that_only_its_owner_may_read_is_a_secret() -> None:
    found = on_swarm(one_service(volumes=["./tls.key:/etc/tls.key:ro"]), 0o600, **{"tls.key": b"x"})
    assert "shop_tls.key" in {secret.name for secret in found.requests.secrets}
    assert not [config for config in found.requests.configs if "tls" in config.name]
    file = {"Name": "/etc/tls.key", "UID": "0", "GID": "0", "Mode": 0o600}
    assert container(found)["Secrets"] == [{"File": file, "SecretID": "", "SecretName": "shop_tls.key"}]


@pytest.mark.parametrize(
    ("written", "sent"),
    [("no", "none"), ("unless-stopped", "any"), ("always", "any"), ("on-failure", "on-failure")],
)
def test_a_restart_policy_of_deploy_has_the_words_of_restart(written: str, sent: str) -> None:
    deploy = f"{{restart_policy: {{condition: '{written}'}}}}"
    (web,) = on_swarm(f"services: {{web: {{image: a, deploy: {deploy}}}}}").requests.services
    body: Any = web.body
    assert body["TaskTemplate"]["RestartPolicy"]["Condition"] == sent


@pytest.mark.parametrize(
    ("limit", "soft", "hard"), [(0, 0, 0), ({"soft": 0, "hard": 5}, 0, 5), ({"soft": 0, "hard": 0}, 0, 0)]
)
def test_ulimit_can_be_zero(limit, soft, hard):
    converted = on_swarm(one_service(ulimits={"core": limit}))
    assert container(converted)["Ulimits"] == [{"Name": "core", "Soft": soft, "Hard": hard}]


@pytest.mark.parametrize("driver", ["", "driver: bridge, ", "driver: overlay, "])
def test_a_network_that_asks_for_encryption_gets_it(driver: str) -> None:
    network = "{" + driver + "driver_opts: {encrypted: 'true'}}"
    project = on_swarm(f"services: {{web: {{image: web}}}}\nnetworks: {{default: {network}}}")
    assert [request.body["Options"] for request in project.requests.networks] == [{"encrypted": "true"}]
    assert not project.notes


def test_host_network_service_is_told_about_unreachable_addresses() -> None:
    text = """
    services:
      redis: {image: redis, networks: {lan: {ipv4_address: 172.20.0.2}}}
      web: {image: web, networks: [lan]}
      filter: {image: filter, network_mode: host}
    networks: {lan: {ipam: {config: [{subnet: 172.20.0.0/24}]}}}
    """
    [note] = [note for note in on_swarm(text).notes if note.path[-1] != "ipv4_address"]
    assert note.path == ("services", "filter", "network_mode")
    assert "172.20.0.2 (redis)" in note.text
    assert not on_swarm(text.replace("{ipv4_address: 172.20.0.2}", "{}")).notes


def test_image_mount_uses_the_build_of_another_service():
    loaded = project("""
services:
  assets: {build: ., image: localhost/assets}
  web: {image: a, volumes: [{type: image, source: "localhost/assets:latest", target: /assets}]}
""")
    context = ConversionContext(read_file=str.encode, images={"assets": "localhost/assets:0123456789ab"})
    web = convert_project(loaded, context).requests.services[-1]
    assert web.body["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["Source"] == "localhost/assets:0123456789ab"


def test_links_on_the_bridge_get_a_note():
    loaded = project("services: {a: &a {image: a, network_mode: bridge}, b: {<<: *a, links: [a]}}")
    (note,) = convert_project(loaded, ConversionContext(read_file=str.encode)).notes
    assert note.path == ("services", "b", "links")


def test_volumes_from_gets_a_note_about_the_volumes_of_the_image():
    (note,) = on_swarm(one_service(volumes_from=["other:ro"])).notes
    assert note.path == ("services", "web", "volumes_from")
