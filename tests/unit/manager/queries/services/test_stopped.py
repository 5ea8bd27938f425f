"""Managers and clients agree on what is stopped, also if 1.2.0 has left the label on a running service."""

import msgspec
import pytest

from manager.queries.services.stopped import as_started, is_stopped, unmark_if_running
from shoal.deploy.project.lifecycle import build_started_spec
from shoal_common.api.specs import ServiceSpec
from shoal_common.api.stacks.project_data import STOPPED_REPLICAS, build_stopped_spec, is_stopped_json


@pytest.mark.parametrize("labels", [{}, {STOPPED_REPLICAS: "1"}, {STOPPED_REPLICAS: "global"}])
@pytest.mark.parametrize("mode", [{"Replicated": {"Replicas": 3}}, {"Global": {}}])
def test_stopping_and_starting_restores_the_original_spec(mode, labels):
    template = {"ContainerSpec": {"Image": "web"}, "Placement": {"Constraints": ["node.role==worker"]}}
    clean = {"Name": "web", "Labels": {}, "Mode": mode, "TaskTemplate": template}
    running = {**clean, "Labels": labels}
    for body, expected in ((running, False), (build_stopped_spec(running), True)):
        spec = msgspec.convert(body, ServiceSpec)
        assert is_stopped(spec) == is_stopped_json(body) == expected
        assert (STOPPED_REPLICAS in unmark_if_running(spec).labels) == expected
        assert build_started_spec(body) == clean
        assert as_started(spec) == msgspec.convert(clean, ServiceSpec)
