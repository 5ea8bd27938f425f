// What the field for finding anything offers.

import { equal, model, service } from "./check.js";
import { element } from "/js/dom.js";
import { modelOf } from "/js/model.js";
import { entriesOf, matching } from "/js/palette/entries.js";
import { fillPalette } from "/js/palette/palette.js";

export function test_the_volumes_of_all_services_are_found() {
  const using = (Name, Mode, Source) =>
    service(Name, {
      Spec: { Name, Mode, TaskTemplate: { ContainerSpec: { Mounts: [{ Type: "volume", Source }] } } },
    });
  const now = model([], {
    services: [
      using("agent", { Global: {} }, "state"),
      using("db", { Replicated: {} }, "data-{{.Task.Slot}}"),
    ],
  });
  equal(
    entriesOf(now, [])
      .filter(({ kind }) => kind === "volume")
      .map(({ name, address }) => [name, address]),
    [
      ["state", "/volumes?find=state"],
      ["data-{{.Task.Slot}}", "/volumes?find=data-"],
    ],
  );
}

export function test_words_that_were_typed_before_the_swarm_was_read_find_something() {
  const dialog = element("dialog");
  const input = element("input", { value: "web" });
  const swarm = {
    now: modelOf({}),
    listen: (listener) => {
      swarm.changed = listener;
    },
  };
  fillPalette(dialog, input, { model: swarm, pages: [] });
  equal(dialog.textContent, "Loading…");
  swarm.now = model([]);
  swarm.changed();
  equal(dialog.querySelector("li b").textContent, "web");
}

export function test_actions_are_found_by_their_words_and_only_where_they_apply() {
  const find = (words) => matching(entriesOf(model([]), []), words).map(({ name }) => name);
  equal(["rollback", "roll back web", "create secret", "activate w1", "drain w1"].map(find), [
    ["Roll back web"],
    ["Roll back web"],
    ["Create secret"],
    [],
    ["Drain w1"],
  ]);
}
