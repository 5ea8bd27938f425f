import { NOW, ago, equal, model, node, ok, service, task } from "./check.js";
import { changesOf, stepsOf } from "/js/map/changes.js";
import { begun, fitted, fittedName } from "/js/map/fitting.js";
import { huesOf } from "/js/map/hues.js";
import { byNode, byStack, shortHosts, takenOf } from "/js/map/lanes.js";
import { latelyOf } from "/js/map/lately.js";
import { tilesOf } from "/js/map/tiles.js";
import { sentenceOf } from "/js/map/told.js";
import { moreOf, soonOf, troublesOf } from "/js/map/troubles.js";
import { count, lasting, moment, natural, nth, reasonText, since } from "/js/words.js";

const widthOf = (text) => [...text].length * 10;
const image = (name) => ({
  Name: "web",
  TaskTemplate: { ContainerSpec: { Image: name } },
  Mode: { Replicated: { Replicas: 3 } },
});
const changes = (now) =>
  changesOf(now, tilesOf(now), new Set(), [], { web: { Desired: 3, Updated: 2, Healthy: 1 } });

export function test_a_trouble_is_said_in_the_clusters_words_with_its_cure() {
  const now = model([task("web", "m1", 1, { state: "failed", exit: 1 })]);
  const request = { Method: "POST", Path: "/services/web/update?version=5&rollback=previous", Body: {} };
  const status = {
    Troubles: [
      {
        Kind: "service",
        IDs: ["web"],
        Title: "web.1 fails",
        Reason: "no route to db:5432",
        Meanwhile: "retrying in 40 s",
        Cure: { Text: "Roll back to web:1", Request: request },
      },
    ],
  };
  const [trouble] = troublesOf(status, now, tilesOf(now));
  equal(
    [trouble.mark, trouble.title, trouble.why],
    ["failed", "web.1 fails", [{ telling: "No route to db:5432." }, "Retrying in 40 s."]],
  );
  equal(trouble.actions[0], {
    label: "Roll back to web:1",
    main: true,
    fix: "request",
    request: { method: "POST", path: request.Path, body: {} },
  });
  equal(troublesOf(undefined, now, []), []);
}

export function test_what_will_be_a_problem_has_the_readers_time_and_asks_before_it_restarts() {
  const request = {
    Method: "POST",
    Path: "/services/web/update?version=5",
    Body: { TaskTemplate: { ForceUpdate: 1 } },
  };
  const Soon = [
    {
      Kind: "service",
      IDs: ["web"],
      Title: "web: memory reaches its limit on Friday",
      Reason: "",
      At: "2026-01-02T13:00:00Z",
      When: "on Friday",
      Cure: {
        Code: "restart_service",
        Details: { Service: "web" },
        Text: "Replace its tasks",
        Request: request,
      },
    },
  ];
  const [soon] = soonOf({ Soon }, model([task("web", "m1", 1)]));
  equal(
    [soon.title, soon.actions[0].main, soon.actions[0].will],
    [
      "web: memory reaches its limit tomorrow",
      undefined,
      "All tasks of web will be replaced in a rolling update.",
    ],
  );
  equal(soonOf(undefined, model([])), []);
}

export function test_a_moment_is_named_by_its_distance() {
  const now = new Date(2027, 0, 15, 20, 30).getTime();
  const said = (hours) => moment(now + hours * 3_600_000, now);
  equal([-1, 1, 8, 11.6, 20, 40, 24 * 6, 24 * 19].map(said), [
    "today at 20:00",
    "tonight at 21:00",
    "tonight at 4:00",
    "tomorrow at 8:00",
    "tomorrow",
    "on Sunday",
    "on Thursday",
    "on 3 February",
  ]);
}

export function test_what_the_page_shows_itself_needs_no_shell() {
  const cured = (Text, fields) =>
    troublesOf(
      { Troubles: [{ Kind: "service", IDs: ["web"], Title: "web.1 fails", Cure: { Text, ...fields } }] },
      model([]),
      [],
    )[0].actions[0];
  equal(cured("View logs", { Code: "view_logs" }), {
    label: "View logs",
    go: "/services/web?show=log",
  });
  equal(cured("Update the secret", { Code: "update_secret", Details: { Secret: "shop-cert" } }), {
    label: "Update shop-cert",
    main: true,
    go: "/secrets?find=shop-cert",
  });
  equal(cured("Diagnose the service", { Code: "explain_service", Command: "shoal service why web" }), {
    label: "Diagnose the service",
    command: "",
  });
  equal(
    cured("Restart the service", { Code: "restart_service", Command: "shoal service update --force web" }),
    {
      label: "Restart the service",
      command: "shoal service update --force web",
    },
  );
}

export function test_a_volume_leads_to_its_page_and_is_backed_up_by_a_click() {
  const cured = (Code, Kind = "volume") =>
    troublesOf(
      {
        Troubles: [
          {
            Kind,
            IDs: ["notes_data"],
            Title: "volume notes_data was not backed up",
            Cure: { Text: "Try again", Code, Details: { Volume: "notes_data" } },
          },
        ],
      },
      model([]),
      [],
    )[0].actions;
  const [again, see] = cured("back_up_volume");
  equal(
    [again.main, again.request, see.go],
    [
      true,
      { method: "POST", path: "/shoal/volumes/notes_data/backup", body: {} },
      "/volumes?find=notes_data",
    ],
  );
  equal(
    cured("restore_volume")[0].will,
    "Tasks that use notes_data will be stopped while its latest backup is restored.",
  );
}

export function test_a_volume_on_its_way_is_a_change_and_its_service_too() {
  const now = model([task("web", "", 1, { state: "pending", since: 60 })]);
  const job = {
    Volume: "data",
    Kind: "restore",
    Node: "w1",
    Done: 4e8,
    Size: 1e9,
    WaitsFor: "",
    Waiting: ["web"],
  };
  equal(
    changesOf(now, tilesOf(now), new Set(), [job]).map(({ title, why }) => [title, why]),
    [["Restoring data on w1", ["40% of 1 GB.", "web is stopped until this completes."]]],
  );
}

export function test_what_is_not_shown_is_counted_and_named() {
  const entries = Array.from({ length: 12 }, (_, at) => ({
    title: `n${at} fails`,
    actions: at % 2 ? [{ label: "See it", go: `/nodes/n${at}` }] : [],
  }));
  equal(moreOf(entries.slice(0, 3)), { number: 0, named: [] });
  equal(moreOf(entries), {
    number: 9,
    named: [
      { title: "n3 fails", go: "/nodes/n3" },
      { title: "n4 fails" },
      { title: "n5 fails", go: "/nodes/n5" },
    ],
  });
}

export function test_an_update_is_told_with_the_managers_counts() {
  const web = service("web", {
    Spec: image("example.org/nginx:1.27@sha256:ab"),
    PreviousSpec: image("nginx:1.26"),
    UpdateStatus: { State: "updating", StartedAt: ago(20) },
    Shoal: { SpecVersions: [8] },
  });
  const [update] = changes(
    model(
      [
        task("web", "m1", 1, { spec: 8 }),
        task("web", "w1", 2, { spec: 8, state: "starting" }),
        task("web", "w1", 3, { spec: 7 }),
      ],
      { services: [web] },
    ),
  );
  equal(
    [update.title, update.why, update.steps],
    [
      "Updating web to nginx:1.27",
      ["1 of 3 tasks up to date, about 40 s remaining."],
      ["done", "now", "next"],
    ],
  );
  equal(
    update.actions.map(({ label }) => label),
    ["Pause", "Roll back to nginx:1.26"],
  );
}

export function test_many_tasks_are_shown_by_their_batches() {
  equal(stepsOf({ done: 0, now: 0, total: 30 }, 1).length, 30);
  equal(
    stepsOf({ done: 20, now: 10, total: 120 }, 10),
    [..."ddnxxxxxxxxx"].map((letter) => ({ d: "done", n: "now", x: "next" })[letter]),
  );
  equal(new Set(stepsOf({ done: 121, now: 0, total: 121 }, 10)), new Set(["done"]));
}

export function test_a_drain_is_told_until_the_last_task_is_gone() {
  const nodes = [node("m1"), node("w1", { availability: "drain" })];
  const [entry] = changes(model([task("web", "w1", 1, { desired: "shutdown" })], { nodes }));
  equal(
    [entry.title, entry.why, entry.actions[0].fix],
    ["Draining w1", ["1 task still running."], "activate"],
  );
  equal(changes(model([task("web", "m1", 1)], { nodes })), []);
}

export function test_a_start_is_told_when_it_takes_long() {
  equal(changes(model([task("web", "m1", 1, { state: "starting", since: 1 })])), []);
  equal(
    changes(model([task("web", "m1", 1, { state: "starting", since: 9 }), task("web", "w1", 2)]))[0].why,
    ["1 of 2 tasks ready."],
  );
}

export function test_lately_is_read_from_the_objects_and_a_deployment_is_one_line() {
  const web = service("web", {
    UpdatedAt: ago(70),
    Spec: image("nginx:1.27"),
    PreviousSpec: image("nginx:1.26"),
  });
  const now = model(
    [
      task("web", "m1", 1, { since: 60 }),
      task("web", "w1", 2, { since: 61 }),
      task("web", "w1", 3, { since: 5, state: "failed", exit: 3 }),
    ],
    { services: [web] },
  );
  equal(
    latelyOf(now, 6).map(({ at, text }) => [(NOW - at) / 1000, text]),
    [
      [5, "web.3 failed on w1: exit 3"],
      [60, "2 web tasks started"],
      [70, "web updated to nginx:1.27"],
    ],
  );
}

export function test_nodes_are_sorted_as_people_count_and_managers_are_first() {
  const now = model([task("web", "", 4, { state: "pending", reason: "no room" })], {
    nodes: ["n10", "n2", "n1"].map((name) => node(name)).concat(node("z", { manager: true })),
  });
  equal(
    byNode(now, tilesOf(now), huesOf(now.services)).map(({ title }) => title),
    ["Unscheduled", "z", "n1", "n2", "n10"],
  );
}

export function test_a_stack_has_one_colour_and_one_row() {
  const of = (stack, name) =>
    service(name, { Spec: { Name: name, Labels: { "com.docker.stack.namespace": stack } } });
  const services = [
    of("crm", "crm_web"),
    of("crm", "crm_worker"),
    of("shop", "shop_worker"),
    service("alone"),
  ];
  const now = model(
    services.map(({ ID: id }) => task(id, "m1", 1)),
    { services },
  );
  const hues = huesOf(now.services);
  equal([hues.get("crm_web") === hues.get("crm_worker"), new Set(hues.values()).size], [true, 3]);
  equal(
    byStack(now, tilesOf(now), hues).map(
      ({ title, address, tiles }) => `${title} ${address} ${tiles.length}`,
    ),
    ["crm /stacks/crm 2", "alone /services/alone 1", "shop /stacks/shop 1"],
  );
}

export function test_a_missing_image_is_said_once_and_its_cure_is_a_button() {
  const reason =
    "No such image: py:latest (on node w1); to copy it from another node, run: shoal service " +
    "update --image-from nodes web";
  equal(
    [reasonText(reason, "py:latest@sha256:ab"), reasonText("exit 1"), reasonText("no space left")],
    ["image py:latest not found, or the registry is unreachable", "exit 1", "no space left"],
  );
  const [cure] = troublesOf(
    {
      Troubles: [
        {
          Kind: "service",
          IDs: ["web"],
          Title: "web.1 fails",
          Reason: reason,
          Cure: { Text: "Diagnose the service", Code: "explain_service" },
        },
      ],
    },
    model([]),
    [],
  )[0].actions;
  equal([cure.label, cure.go], ["Update image", "/services/web?press=Update%20image"]);
}

export function test_a_node_is_drained_once_nothing_runs_there() {
  const nodes = ["n1", "n2"].map((name) => node(name, { availability: "drain" }));
  const now = model([task("web", "n1", 1, { desired: "shutdown" })], { nodes });
  equal(
    byNode(now, tilesOf(now), huesOf(now.services)).map(({ word }) => word),
    ["draining", "drained"],
  );
}

export function test_a_host_is_called_by_its_first_word_while_no_other_is() {
  const called = (...names) => [...shortHosts(new Map(names.map((name) => [name, node(name)]))).values()];
  equal(called("a.one.example", "b.one.example", "b.two.example"), ["a", "b.one", "b.two"]);
  equal(called("b", "b.one"), ["b", "b.one"]);
}

export function test_ten_services_have_ten_hues_and_keep_them() {
  const services = new Map(
    Array.from({ length: 10 }, (_, at) => [`s${at}`, service(`s${at}`, { CreatedAt: ago(9000 - at) })]),
  );
  const hues = huesOf(services);
  equal(new Set(hues.values()).size, 10);
  const more = huesOf(new Map([...services, ["young", service("young", { CreatedAt: ago(1) })]]));
  ok(
    [...hues].every(([id, hue]) => more.get(id) === hue),
    "a younger service changes no other's hue",
  );
}

export function test_long_names_keep_their_number() {
  equal(fittedName("shop_front", ".3", 200, widthOf), "shop_front.3");
  equal(fittedName("shop-staging_web", ".1", 130, widthOf), "sho…ing_web.1");
  equal(fittedName("frontend-of-old", ".31", 120, widthOf), "fron…-old.31");
  equal(fitted("abc", 5, widthOf).length, 1);
  equal(begun("no node has disk=ssd", 100, widthOf), "no node h…");
}

export function test_marks_that_turn_the_text_are_shown_as_signs() {
  equal(fittedName("\u202egnp", ".exe", 900, widthOf), "\\u202egnp.exe");
}

export function test_lengths_and_numbers_are_said_as_people_do() {
  equal(
    [39_000, 61_000].map((length) => since(NOW - length, NOW)),
    ["for 39 s", "for 1 min"],
  );
  ok(/^since \d\d:\d\d:\d\d$/.test(since(NOW - 7_300_000, NOW)), "later it is the clock");
  equal([900, 59_000, 61_000, 7_300_000, 200_000_000].map(lasting), [
    "1 s",
    "59 s",
    "1 min",
    "2 h",
    "2 days",
  ]);
  equal([1, 2, 3, 4, 11, 12, 21, 111].map(nth), [
    "1st",
    "2nd",
    "3rd",
    "4th",
    "11th",
    "12th",
    "21st",
    "111th",
  ]);
  equal(
    [1, 999, 1000, 5_000_000].map((number) => count(number, "task")),
    ["1 task", "999 tasks", "1,000 tasks", "5,000,000 tasks"],
  );
}

export function test_names_are_sorted_by_the_numbers_in_them() {
  equal(["n10", "N2", "n2-b", "n2", "m", "n02x", "10.0.0.9", "10.0.0.10", "n"].sort(natural), [
    "10.0.0.9",
    "10.0.0.10",
    "m",
    "n",
    "N2",
    "n2",
    "n2-b",
    "n02x",
    "n10",
  ]);
}

export function test_a_task_is_told_about_in_one_sentence_that_says_nothing_twice() {
  const told = (...tasks) =>
    tilesOf(model(tasks)).map((tile) => sentenceOf({ lane: null, tile }, new Map([["m1", "m1"]])));
  equal(told(task("web", "m1", 1)), ["on m1: running"]);
  equal(told(task("web", "m1", 1, { desired: "shutdown" })), ["on m1: stopping"]);
  equal(told(task("web", "m1", 1, { state: "failed", exit: 3, reason: "disk full" })), [
    "on m1: failed, exit 3: disk full",
  ]);
  equal(told(task("web", "", 1, { state: "pending", reason: "no suitable node (no room on 2 nodes)" })), [
    "pending: no suitable node (no room on 2 nodes)",
  ]);
}

export function test_free_is_what_is_neither_promised_nor_in_use() {
  const web = service("web", {
    Spec: { Name: "web", TaskTemplate: { Resources: { Reservations: { NanoCPUs: 1e9, MemoryBytes: 1e9 } } } },
  });
  const now = model([task("web", "m1", 1), task("web", "m1", 2)], { services: [web] });
  const tiles = tilesOf(now);
  const textsWith = (usage) =>
    byNode(now, tiles, huesOf(now.services), usage)[0].loads.map(({ text }) => text);
  equal(textsWith(new Map()), ["2.0 CPUs free", "6 GB free"]);
  equal(textsWith(new Map([["m1", { NanoCPUs: 5e8, MemoryBytes: 5e9 }]])), ["2.0 CPUs free", "3 GB free"]);
  equal(takenOf(model([]), [], new Map()).size, 0);
}

const waiting = (mounts = [], earlier = [], nodes = [node("m1"), node("w1")]) => {
  const spec = {
    Name: "db",
    Mode: { Replicated: { Replicas: 1 } },
    TaskTemplate: {
      ContainerSpec: { Mounts: mounts },
      Placement: { Constraints: ["node.labels.disk==ssd"] },
    },
  };
  const now = model([task("db", "", 1, { state: "pending" }), ...earlier], {
    services: [service("db", { Spec: spec })],
    nodes,
  });
  return {
    now,
    spec,
    told: (Cure) =>
      troublesOf(
        { Troubles: [{ Kind: "service", IDs: ["db"], Title: "db.1 waits", Cure }] },
        now,
        tilesOf(now),
      )[0].actions,
  };
};

export function test_a_constraint_is_dropped_only_by_who_was_asked_and_a_label_comes_first() {
  const { spec, told } = waiting();
  const request = {
    Method: "POST",
    Path: "/services/db/update?version=5",
    Body: { ...spec, TaskTemplate: { ...spec.TaskTemplate, Placement: {} } },
  };
  const [label, anywhere] = told({
    Text: "Allow db.1 to run on any node",
    Code: "remove_constraints",
    Details: { Labels: ["disk=ssd"] },
    Request: request,
  });
  equal([label.label, label.nodes, label.labels], ["Add node label disk=ssd", ["m1", "w1"], ["disk=ssd"]]);
  equal(
    [anywhere.label, anywhere.main, anywhere.will],
    [
      "Allow db.1 to run on any node",
      undefined,
      "db will no longer require node.labels.disk==ssd and can run on any node.",
    ],
  );
}

export function test_of_two_volumes_a_person_says_which_is_right() {
  const { told } = waiting();
  const [back, on] = told({
    Text: "Let it run on w1 again",
    Code: "pin_to_node",
    Details: { Node: "w1" },
  });
  equal(
    [back.label, back.will.split(".")[0], back.request.body.TaskTemplate.Placement.Constraints],
    ["Pin to w1", "db will run only on w1", ["node.labels.disk==ssd", "node.hostname==w1"]],
  );
  equal(
    [on.label, on.request.body.TaskTemplate.ForceUpdate, on.request.body.TaskTemplate.Placement.Constraints],
    ["Keep new volume", 1, ["node.labels.disk==ssd"]],
  );
}

export function test_a_held_release_has_a_button_in_place_of_its_command() {
  const web = service("web", { UpdateStatus: { State: "paused", Details: { Held: true } } });
  const Meanwhile = "give up the previous version with `shoal service update --continue web`";
  const Troubles = [{ Kind: "service", IDs: ["web"], Code: "rollback_withheld", Meanwhile }];
  const [{ why, actions }] = troublesOf({ Troubles }, model([], { services: [web] }), []);
  equal([why, actions[0].fix], [["Give up the previous version with “Resume”."], "endHold"]);
}
