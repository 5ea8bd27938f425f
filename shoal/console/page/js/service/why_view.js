// Shows the cluster's reasons why a service does not run as it should.

import { path } from "../api.js";
import { element } from "../dom.js";
import { plain, series } from "../words.js";
import { renew } from "./rows.js";

/** Return [{why, nodes}]: the nodes that refuse a task, grouped by reason, the largest group first. Pure. */
export function refusalsOf(nodes) {
  const found = new Map();
  for (const { Hostname: name, Refused: texts } of nodes) {
    for (const text of texts.map((words) => words.replaceAll(` ${name} `, " it "))) {
      found.set(text, [...(found.get(text) ?? []), name]);
    }
  }
  return [...found]
    .map(([why, names]) => ({ why, nodes: names }))
    .sort((one, other) => other.nodes.length - one.nodes.length);
}

/**
 * Return [[names, {reasons, nodes}]]. Tasks with the same reasons are one entry, and so are a waiting task
 * and the failed one before it. Pure.
 */
export function byReason(tasks) {
  const found = new Map();
  const alike = new Map();
  for (const { Name: name, Reasons: reasons = [], Nodes: nodes } of tasks) {
    const place = found.get(name) ?? { reasons: new Set(), nodes: [] };
    reasons.forEach((text) => place.reasons.add(text));
    found.set(name, { ...place, nodes: place.nodes.length ? place.nodes : (nodes ?? []) });
  }
  for (const [name, place] of found) {
    const key = JSON.stringify([[...place.reasons], refusalsOf(place.nodes)]);
    alike.set(key, [[...(alike.get(key)?.[0] ?? []), name], place]);
  }
  return [...alike.values()];
}

const few = (names, what = "") =>
  names.length > 4 ? `${names.slice(0, 3).join(", ")} and ${names.length - 3} more${what}` : series(names);

export function createWhyView({ api, id }) {
  const body = element("div");
  const whole = element(
    "section",
    { class: "card why", id: "why", hidden: true },
    element("h2", {}, "Diagnostics"),
    body,
  );
  let asked = "";
  let wanted = false;
  let asking = false;

  async function ask() {
    if (asking) return;
    asking = true;
    try {
      const said = await api.get(path`/shoal/services/${id}/why`);
      const tasks = said.Tasks ?? [];
      // Another part of the page shows the update.
      const causes = said.Causes ?? [];
      const reasons = (said.Reasons ?? []).filter((_, index) => !causes[index]?.Details.UpdateState);
      renew(body, said, () => [
        ...byReason(tasks).map(([names, { reasons, nodes }]) =>
          element(
            "div",
            {},
            element("b", {}, element("bdi", {}, plain(few(names)))),
            [...reasons].map((text) => element("div", {}, plain(text))),
            refusalsOf(nodes).map(({ why, nodes: refusing }) =>
              element("div", { class: "soft" }, `${plain(few(refusing, " nodes"))}: ${plain(why)}`),
            ),
          ),
        ),
        ...reasons.map((text) => element("p", { class: "soft" }, plain(text))),
        !reasons.length && !tasks.length && element("p", { class: "soft" }, "No problems with the tasks."),
      ]);
    } catch (refused) {
      renew(body, refused.message, () => element("p", { class: "failed" }, plain(refused.message)));
    }
    asking = false;
  }

  return {
    element: whole,
    /**
     * `facts`: of the tasks; a change loads the reasons again. `isWell`: the section stays closed until the
     * user opens it.
     */
    draw(facts, isWell) {
      whole.hidden = isWell && !wanted;
      if (whole.hidden || asked === facts) return;
      asked = facts;
      setTimeout(ask, 200);
    },
    want() {
      wanted = true;
      whole.hidden = false;
      ask();
      whole.scrollIntoView({ block: "nearest" });
    },
  };
}
