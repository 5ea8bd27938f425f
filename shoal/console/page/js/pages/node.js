// One node: its state, tasks, resources and labels, and a drain that first shows what it would move.

import { path } from "../api.js";
import { createDay } from "../day.js";
import { deeds, pressAsked } from "../deeds.js";
import { element } from "../dom.js";
import { tilesOf } from "../map/tiles.js";
import { actsOf } from "../nodes/acts.js";
import { createAsking } from "../nodes/asking.js";
import { drawEffects } from "../nodes/drain.js";
import { createLabelsView } from "../nodes/labels.js";
import { EVERY, disksOf, drawLoad, loadOf } from "../nodes/load.js";
import { OF_DRAIN } from "../nodes/lost.js";
import { placeOf, relaysOf } from "../nodes/place.js";
import { STANDINGS, TONES, nameOf, roleOf, standingOf } from "../nodes/standing.js";
import { createNodeTasks } from "../nodes/tasks.js";
import { isAdmin, seesAll } from "../rights.js";
import { renew } from "../service/rows.js";
import { plain } from "../words.js";
import { badge } from "../ui/badge.js";
import { card, pageHeader } from "../ui/layout.js";

/** Milliseconds between two requests for what holds up a drain. */
const DRAIN_EVERY = 3000;

/** Return such as "leader, 10.0.0.1, linux x86_64, Docker 28.5". Pure. */
export function factsOf(node) {
  const { Platform: { OS: system, Architecture: machine } = {}, Engine: { EngineVersion: engine } = {} } =
    node.Description ?? {};
  return [
    { leader: "Manager (leader)", manager: "Manager" }[roleOf(node)] ??
      (node.Spec.Role === "manager" ? "Manager" : "Worker"),
    node.Status.Addr,
    placeOf(node),
    [system, machine].filter(Boolean).join(" "),
    engine && `engine ${engine}`,
  ]
    .filter(Boolean)
    .join(", ");
}

export function show(root, context) {
  const { model, parameters } = context;
  const place = element("div", { class: "node" });
  root.append(place);
  let leave = () => {};
  let shown;

  /** If two hosts have the same name, the address has the ID. */
  function find(now) {
    const node = shown
      ? now.nodes.get(shown)
      : (now.nodes.get(parameters.name) ??
        [...now.nodes.values()].find((one) => nameOf(one) === parameters.name));
    if (node && !shown) {
      shown = node.ID;
      place.replaceChildren();
      leave = showNode(place, node.ID, context);
    } else if (!node && now.heard) {
      leave();
      leave = () => {};
      shown = undefined;
      renew(place, parameters.name, () => [
        element("h1", {}, "No such node: ", element("bdi", {}, plain(parameters.name))),
        element("a", { href: "/nodes" }, "All nodes"),
      ]);
    }
  }

  const end = model.listen(find);
  find(model.now);
  return () => {
    end();
    leave();
  };
}

function showNode(place, id, { model, api, go, parameters }) {
  const title = element("h1");
  const status = element("span");
  const stands = element("p", { class: "stands" });
  const made = element("p", { class: "soft" });
  const relayed = element("p", { class: "soft" });
  const waits = element("div", { class: "evictions" });
  const buttons = element("div");
  const tasks = createNodeTasks();
  const labels = createLabelsView({ api, id, model });
  const load = element("div");
  const has = card("Resource usage", load);
  const day = createDay({
    api,
    path: path`/shoal/nodes/${id}/load`,
    nameOf: (service) => model.now.services.get(service)?.Spec.Name ?? "(removed service)",
    tops: () => model.now.nodes.get(id)?.Description?.Resources,
  });
  let usage;
  let ways = "";
  place.append(
    pageHeader([element("div", { class: "title" }, title, status), stands, waits, made, relayed], buttons),
    tasks.element,
    element("div", { class: "cards" }, element("div", {}, has, seesAll && labels.element), day.element),
  );

  function draw(now) {
    const node = now.nodes.get(id);
    if (!node) return;
    const tiles = tilesOf(now).filter((tile) => tile.node === id);
    const standing = standingOf(node, tiles, now.heard);
    const use = usage?.Nodes.find((one) => one.ID === id);
    renew(title, nameOf(node), () => element("bdi", {}, plain(nameOf(node))));
    renew(status, standing.state, () => badge(TONES[standing.state], STANDINGS[standing.state]));
    renew(stands, standing, () => plain(standing.text));
    waits.hidden = standing.state !== "drains";
    renew(made, factsOf(node), () => element("bdi", {}, plain(factsOf(node))));
    relayed.hidden = !ways || standing.state === "down";
    renew(relayed, ways, () => element("bdi", {}, ways));
    renew(buttons, [standing.state, node.Spec.Role, node.Spec.Availability], () =>
      deeds(actsOf({ api, id, now: () => model.now, state: standing.state, go }), isAdmin),
    );
    tasks.draw(now, tiles, new Map(usage?.Tasks.map((one) => [one.ID, one])));
    has.hidden = !use || standing.state === "down";
    const loads = use ? [...loadOf(use), ...disksOf(use)] : [];
    if (use) renew(load, loads, () => loads.map((one) => drawLoad(one, true)));
    labels.draw(node, now);
  }

  const asking = createAsking(
    () => api.get(`/shoal/usage?filters=${encodeURIComponent(JSON.stringify({ node: [id] }))}`),
    EVERY,
    (answer) => {
      usage = answer ?? usage;
      draw(model.now);
    },
  );
  const end = model.listen(draw);
  // The list of nodes does not say this, as each pair would have to be looked at.
  const askings = [asking];
  askings.push(
    createAsking(
      async () => {
        if (waits.hidden || !seesAll) return undefined;
        const [, , force] = OF_DRAIN.map((key) => model.now.nodes.get(id)?.Spec.Labels?.[key]);
        return api.get(path`/shoal/nodes/${id}/drain?force=${force === "true"}`);
      },
      DRAIN_EVERY,
      (answer) =>
        renew(waits, answer?.Tasks ?? [], () => answer && drawEffects({ Tasks: answer.Tasks }, model.now)),
    ),
  );
  if (placeOf(model.now.nodes.get(id))) {
    askings.push(
      createAsking(
        () => api.get(path`/nodes/${id}`),
        EVERY,
        (answer) => {
          ways = answer ? relaysOf(answer) : ways;
          draw(model.now);
        },
      ),
    );
  }
  draw(model.now);
  if (parameters.press) pressAsked(buttons, parameters.press);
  return () => {
    end();
    for (const one of askings) one.end();
    day.leave();
  };
}
