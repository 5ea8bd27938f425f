import { equal, model, ok, task } from "./check.js";
import { actsOf, goingBack, paceOf, stepBack } from "/js/service/acts.js";
import { hasAll } from "/js/service/find.js";
import { foundOf } from "/js/service/log_view.js";
import { endsOf, placesOf, ranAt } from "/js/service/places.js";
import { tilesOf } from "/js/map/tiles.js";
import { apply } from "/js/model.js";
import { createLookup, lackOf, pinned } from "/js/service/images.js";
import { expiriesOf, hostIn, portOf, waysIn } from "/js/service/path_view.js";
import { sitesOf } from "/js/service/sites.js";
import { asideOf, standingOf } from "/js/service/standing.js";
import { updateOf } from "/js/service/update.js";
import { byReason } from "/js/service/why_view.js";

export function test_every_word_has_to_be_there_and_one_with_a_minus_must_not() {
  ok(hasAll("shop_pay pay:2.3 failed", ["pay", "failed"]), "both are there");
  ok(!hasAll("shop_pay pay:2.3 failed", ["pay", "-failed"]), "failed is there");
}

export function test_a_service_stands_as_its_tasks_do() {
  const stands = (replicas, ...states) => {
    const { state, text } = standingOf(
      { Spec: { Mode: { Replicated: { Replicas: replicas } } } },
      states.map((one) => ({ state: one })),
    );
    return [state, text];
  };
  equal(stands(3, "serves", "serves", "serves"), ["serves", "Running 3/3"]);
  equal([stands(1, "serves")[1], stands(2, "serves", "serves")[1]], ["Running 1/1", "Running 2/2"]);
  equal(stands(2, "serves", "starts", "stops"), ["starts", "Running 1/2, 1 starting and 1 stopping"]);
  equal(stands(2, "failed", "failed"), ["failed", "Running 0/2, 2 failed"]);
  equal(
    [
      { state: "failed", many: 5 },
      { state: "starts", many: 1 },
      { state: "waits", many: 3 },
      { state: "updates", many: 0 },
    ].map(asideOf),
    ["5 failed", "1 starting", "3 pending", "updating"],
  );
  equal(stands(1, "waits"), ["waits", "Running 0/1, 1 unscheduled"]);
  equal(stands(1, "unready"), ["unready", "Running 0/1, 1 not ready"]);
  equal(stands(0), ["off", "Scaled to 0"]);
  equal(stands(2, "serves", "serves", "serves"), ["serves", "Running 3/2"]);
}

export function test_reserve_is_not_counted_as_stopping() {
  const tiles = [{ state: "serves" }, { state: "stops", task: { reserve: true } }];
  equal(standingOf({ Spec: {} }, tiles).text, "Running 1/1, 1 in reserve");
}

export function test_count_of_the_managers_overrides_the_spec() {
  const service = { ID: "side", Spec: { Mode: { Replicated: { Replicas: 3 } } } };
  const stands = (side, tiles) => {
    const { state, text } = standingOf(service, tiles, [], { Replicas: { side } });
    return [state, text];
  };
  equal(stands({ Desired: 1, Completed: 0 }, [{ state: "serves" }]), ["serves", "Running 1/1"]);
  equal(stands({ Desired: 3, Completed: 2 }, [{ state: "serves" }]), ["serves", "Running 1/1"]);
  equal(stands({ Desired: 3, Completed: 3 }, []), ["done", "Completed"]);
}

export function test_held_service_stays_held_between_its_crashes() {
  const service = { Spec: {}, UpdateStatus: { State: "paused", Details: { Held: true } } };
  equal(
    ["failed", "serves"].map((state) => standingOf(service, [{ state }]).state),
    ["held", "held"],
  );
}

export function test_held_update_has_failed_whatever_its_code() {
  const status = { State: "paused", Code: "progress_deadline_exceeded", Details: { Held: true } };
  const { held, failed } = updateOf({ Spec: {}, UpdateStatus: status }, {}, 0);
  equal([held, failed], [true, true]);
}

export function test_clean_exit_is_a_failure_if_status_reports_it() {
  const service = { ID: "web", Spec: { TaskTemplate: { RestartPolicy: { Condition: "none" } } } };
  const stateWith = (id) =>
    standingOf(service, [], [{ state: "complete" }], { Troubles: [{ Code: "task_failed", IDs: [id] }] })
      .state;
  equal([stateWith("web"), stateWith("other")], ["failed", "done"]);
}

export function test_a_job_is_done_when_enough_tasks_ended_well() {
  const job = { Spec: { Mode: { ReplicatedJob: { TotalCompletions: 2 } } } };
  equal(standingOf(job, [{ state: "serves" }], [{ state: "complete" }]).text, "Completed 1/2, 1 running");
  equal(standingOf(job, [], [{ state: "complete" }, { state: "complete" }]).state, "done");
}

export function test_a_job_with_a_schedule_says_when_it_runs_next() {
  const job = (Last) =>
    standingOf(
      { Spec: { Mode: { GlobalJob: {} } }, Shoal: { Runs: { Next: "2026-12-24T03:00:00", Last } } },
      [],
      [],
    );
  equal([job().state, job().text], ["scheduled", "Next run: Dec 24 at 03:00:00"]);
  equal(
    [job({ State: "failed" }).state, job({ State: "failed" }).text],
    ["failed", "Last run failed. Next run: Dec 24 at 03:00:00"],
  );
  equal(job({ State: "running" }).state, "done");
}

export function test_the_pace_of_an_update_is_said_before_it_begins() {
  equal(paceOf({}, 1), "stopping the old task first. On failure, the update pauses.");
  equal(
    paceOf(
      { UpdateConfig: { Parallelism: 2, Delay: 10e9, Order: "start-first", FailureAction: "rollback" } },
      5,
    ),
    "2 at a time, 10 s apart, keeping each old task until the new one is ready. On failure, " +
      "the service rolls back.",
  );
}

export function test_where_the_load_decides_scaling_says_so_beforehand() {
  const scaled = (more, to) => {
    const web = { Spec: { Name: "web", Mode: { Replicated: { Replicas: 2 } } }, ...more };
    const [scale] = actsOf({ id: "web", now: () => ({ services: new Map([["web", web]]) }) });
    const asked = scale.ask();
    const [label] = asked.fields;
    label.querySelector("input").value = to;
    return asked.plan();
  };
  equal(scaled({}, "3"), {
    will: "Scale web from 2 to 3 replicas. 1 task will start.",
    name: "Scale to 3 replicas",
  });
  equal(scaled({ Shoal: { Autoscale: { Min: 2, Max: 6 } } }, "3"), {
    will: "web is autoscaled between 2 and 6 replicas. Scale to 0 to stop it.",
  });
  equal(scaled({ Shoal: { Autoscale: { Min: 2, Max: 6 } } }, "0").name, "Stop web");
}

export function test_tasks_and_nodes_of_the_same_reason_are_one_line() {
  const nodes = ["m1", "w1"].map((Hostname) => ({
    Hostname,
    Refused: [`constraint: disk==ssd; ${Hostname} has none`],
  }));
  const [[names, { reasons }], ...others] = byReason(
    ["web.1", "web.2"].map((Name) => ({ Name, Reasons: ["no suitable node"], Nodes: nodes })),
  );
  equal([names, reasons, others], [["web.1", "web.2"], ["no suitable node"], []]);
}

export function test_a_service_is_reached_by_its_ports_and_by_its_name() {
  const service = {
    Spec: { Name: "web", TaskTemplate: { Networks: [{ Target: "n1" }] } },
    Shoal: { HostNames: { "shop.example/api": 8080 } },
    Endpoint: {
      Spec: {},
      Ports: [
        { PublishedPort: 80, TargetPort: 8080, Protocol: "tcp" },
        { PublishedPort: 53, TargetPort: 53, Protocol: "udp", PublishMode: "host" },
      ],
      VirtualIPs: [{ NetworkID: "n1", Addr: "10.0.1.2/24" }],
    },
  };
  equal(
    waysIn(service, new Map([["n1", { Id: "n1", Name: "shop" }]]), 3).map((way) =>
      Object.values(way).join(" "),
    ),
    [
      "Domain shop.example/api → port 8080",
      "All 3 nodes port 80 → port 8080",
      "Nodes running a task port 53/udp → port 53",
      "Network shop web and 10.0.1.2 → any port",
    ],
  );
}

export function test_a_host_name_leads_to_the_application() {
  const service = {
    Shoal: { HostNames: { "a.example/api": 80, "b.example": 80, "*.c.example": 80 } },
    Endpoint: { Certificates: { "a.example": {} } },
  };
  equal(sitesOf(service), { "a.example/api": "https://a.example/api", "b.example": "http://b.example" });
  equal(sitesOf({ Spec: {} }), {});
}

const registry = (asked) => ({
  get: async (path) => (
    asked.push(path),
    { Descriptor: { digest: "sha256:1" }, Platforms: [{ architecture: "amd64", os: "linux" }] }
  ),
});
const none = {
  get: async () => {
    throw new Error("no route");
  },
};

export function test_an_image_that_neither_a_registry_nor_a_node_has_is_named_before_the_update() {
  const saying = (registry, nodes) => ({
    get: (path) => {
      const status = path.startsWith("/distribution/") ? registry : nodes;
      return status === 200 ? Promise.resolve({}) : Promise.reject({ status });
    },
  });
  const asked = [
    [200, 404],
    [404, 200],
    [404, 409],
    [404, 403],
    [500, 404],
  ].map(([registry, nodes]) => lackOf(saying(registry, nodes), "pay:2"));
  return Promise.all([...asked, lackOf(saying(404, 404), "../containers")]).then((found) =>
    equal(
      found.map((why) => why.split(" in the registry")[0]),
      ["", "", "", "", "Image pay:2 was not found", ""],
    ),
  );
}

export async function test_a_quick_click_waits_until_it_is_known_whether_there_is_such_an_image() {
  const lookup = createLookup({ get: () => Promise.reject({ status: 404 }) }, () => {});
  const said = () =>
    lookup.heed().then(
      () => "",
      ({ message }) => message.split(" in the registry")[0],
    );
  lookup.look("pay:2");
  equal([await said(), await said()], ["No changes were made. Image pay:2 was not found", ""]);
}

export function test_an_image_is_pinned_to_what_its_registry_has_and_what_is_none_is_not_asked_for() {
  const asked = [];
  return Promise.all([
    pinned(registry(asked), "reg.example:5000/shop/pay"),
    pinned(registry(asked), "../containers"),
  ]).then((found) => {
    equal(found, [
      {
        image: "reg.example:5000/shop/pay:latest@sha256:1",
        platforms: [{ Architecture: "amd64", OS: "linux" }],
      },
      { image: "../containers" },
    ]);
    equal(asked, ["/distribution/reg.example:5000/shop/pay:latest/json"]);
  });
}

export function test_without_a_registry_what_runs_stays_and_the_rest_is_said() {
  const runs = { ContainerSpec: { Image: "pay:2@sha256:0" } };
  return Promise.all([pinned(none, "pay:2", runs), pinned(none, "pay:3", runs)]).then(([same, other]) => {
    equal([same.image, other.image], ["pay:2@sha256:0", "pay:3"]);
    ok(other.warning.endsWith("each node will pull pay:3 independently: no route"), other.warning);
  });
}

export function test_nothing_is_said_of_lines_that_were_not_read() {
  const said = (number, isCut, state = "") => foundOf(number, { known: 500, isCut, state });
  equal([said(0, false), said(2, false)], ["No matches", "2 matches"]);
  equal(
    [said(0, true), said(2, true)],
    ["No matches in the last 500 lines", "2 matches in the last 500 lines"],
  );
  equal(
    [said(0, true, "reads"), said(1, true, "done")],
    ["No matches so far. Searching older logs…", "1 match in all available logs"],
  );
  equal(
    said(0, true, "w1 is down"),
    "No matches in the last 500 lines. Could not search older logs: w1 is down",
  );
}

export function test_a_place_is_offered_once_and_keeps_its_tasks_apart() {
  const now = model([
    task("web", "m1", 1, { state: "failed", exit: 3, since: 20 }),
    task("web", "w1", 1, { since: 10 }),
    task("web", "w1", 2, { desired: "shutdown" }),
    task("web", "m1", 2, { state: "starting" }),
  ]);
  const all = [...now.tasks.values()];
  const [old, fresh, , next] = all.map(({ id }) => id);
  const tiles = tilesOf(now);
  equal(
    placesOf(now, tiles, all, "").sort(([, one], [, other]) => (one < other ? -1 : 1)),
    [
      [fresh, "web.1"],
      [next, "web.2"],
    ],
  );
  equal(placesOf(now, tiles, all, old).at(-1), [old, "web.1, failed"]);
  equal(
    ranAt({ slot: 1 }, all).map(({ id }) => id),
    [old, fresh],
  );
  equal(
    endsOf(now, all).map(({ text }) => text),
    ["web.1 failed, exit 3"],
  );
}

export function test_a_successor_that_was_not_needed_leaves_no_line_in_the_log() {
  const ended = (state, NeverRan) => {
    const one = task("web", "w1", 1, { state, desired: "shutdown" });
    return { ...one, Shoal: { ...one.Shoal, ...(NeverRan && { NeverRan }) } };
  };
  const now = model([ended("shutdown", true), ended("shutdown"), ended("rejected", true)]);
  equal(
    endsOf(now, [...now.tasks.values()]).map(({ text }) => text),
    ["web.1 stopped", "web.1 failed to start"],
  );
  const told = (more) => ({
    Type: "task",
    Action: "update",
    timeNano: 1e15,
    Actor: {
      ID: "t",
      Attributes: {
        name: "web.1.t",
        "com.docker.swarm.service.name": "web",
        "com.docker.swarm.service.id": "web",
        "state.new": "shutdown",
        ...more,
      },
    },
  });
  equal(
    [told({}), told({ exitCode: "0" })].map((event) => apply(now, [event]).tasks.get("t").idle),
    [true, false],
  );
}

export function test_a_host_name_is_read_as_people_paste_it_and_its_port_is_known() {
  equal(["https://Notes.example.org/", " notes.example.org ", "http://notes.example.org/api"].map(hostIn), [
    "notes.example.org",
    "notes.example.org",
    "notes.example.org/api",
  ]);
  equal(
    [
      portOf({ Spec: { EndpointSpec: { Ports: [{ TargetPort: 3000, PublishedPort: 80 }] } } }),
      portOf({ Spec: {}, Shoal: { HostNames: { "a.example.org": 8080 } } }),
      portOf({ Spec: {} }),
    ],
    ["3000", "8080", ""],
  );
}

export function test_a_step_back_says_what_it_brings_back() {
  const one = (what, before, after) => ({ what, before, after });
  equal(
    [
      [one("image", "a:2", "library/a:1")],
      [one("replicas", "3", "2"), one("image", "a:2", "a:1")],
      [one("environment variable LOG", "1", "2")],
    ].map((found) => stepBack(found, 7)),
    ["Roll back to a:1", "Roll back to a:1 (+1 more)", "Roll back to version 7"],
  );
  equal(
    [goingBack({}, 0), goingBack({}, 1)],
    [
      "The service has no tasks.",
      "If necessary, the task will be replaced, stopping the old task first. On failure, the update pauses.",
    ],
  );
}

export function test_the_certificate_that_ends_first_comes_first() {
  const Certificates = {
    "a.example.org": { EndsAt: "2027-03-12T00:00:00Z" },
    "b.example.org": { EndsAt: "2027-01-02T00:00:00Z", Secret: "own" },
  };
  equal(
    expiriesOf({ Endpoint: { Certificates } }).map(({ host, secret }) => [host, secret]),
    [
      ["b.example.org", "own"],
      ["a.example.org", ""],
    ],
  );
  equal(expiriesOf({ Spec: {} }), []);
}
