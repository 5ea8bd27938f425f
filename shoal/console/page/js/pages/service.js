// One service: its state and the reasons for it, its tasks, log, updates, addresses, settings and history.

import { keepInAddress } from "../address.js";
import { path as pathOf } from "../api.js";
import { createDay } from "../day.js";
import { deeds, pressAsked } from "../deeds.js";
import { element } from "../dom.js";
import { huesOf } from "../map/hues.js";
import { tilesOf } from "../map/tiles.js";
import { nodeName } from "../model.js";
import { mayDeploy } from "../rights.js";
import { plain } from "../words.js";
import { actsOf } from "../service/acts.js";
import { imageOf, replacedImage } from "../service/differences.js";
import { createFacts } from "../service/facts.js";
import { createHistoryView } from "../service/history_view.js";
import { createLogView } from "../service/log_view.js";
import { createMadeOf } from "../service/made_of.js";
import { createPathView } from "../service/path_view.js";
import { ENDED, endsOf, placesOf, ranAt } from "../service/places.js";
import { createProblemsView } from "../service/problems_view.js";
import { paced, renew } from "../service/rows.js";
import { STANDINGS, TONES, standingOf } from "../service/standing.js";
import { createTasksView } from "../service/tasks_view.js";
import { updateOf } from "../service/update.js";
import { createUpdateView } from "../service/update_view.js";
import { createWhyView } from "../service/why_view.js";
import { badge } from "../ui/badge.js";
import { pageHeader } from "../ui/layout.js";
import { createTabs } from "../ui/tabs.js";

/** Number of ended tasks that are marked in the log. */
const MARKED = 200;
const STACK = "com.docker.stack.namespace";

export function show(root, context) {
  const { model, parameters } = context;
  const place = element("div", { class: "service" });
  root.append(place);
  let leave = () => {};
  let shown;
  let name = parameters.name;
  let isMissing = false;

  /**
   * Show the service of this name or ID. Later, the page follows that service, not its name, until it is
   * removed.
   */
  function find(now) {
    const service = shown
      ? now.services.get(shown)
      : [...now.services.values()].find(
          (one) => one.Spec.Name === parameters.name || one.ID === parameters.name,
        );
    if (service && !shown) {
      leave();
      shown = service.ID;
      name = service.Spec.Name;
      isMissing = false;
      place.replaceChildren();
      leave = showService(place, service, context);
    } else if (!service && now.heard && !isMissing) {
      leave();
      shown = undefined;
      isMissing = true;
      leave = showMissing(place, name, context);
    }
  }

  const end = model.listen(find);
  find(model.now);
  return () => {
    end();
    leave();
  };
}

/** Show that there is no such service, and offer the log that nodes retain of a removed one. */
function showMissing(place, name, { model, live, parameters }) {
  const log = createLogView({
    live,
    service: name,
    name,
    removed: true,
    lives: () => false,
    nameOf: (task, node) => `${name} on ${nodeName(model.now, node)}`,
  });
  function showLog() {
    place.append(log.element);
    log.watch("");
  }
  place.replaceChildren(
    element("h1", {}, "No such service: ", element("bdi", {}, plain(name))),
    element("p", {}, element("a", { href: "/services" }, "All services")),
    element("p", {}, element("button", { onclick: showLog }, "View retained logs")),
  );
  if (parameters.show === "retained") showLog();
  return log.leave;
}

function showService(place, { ID: id, Spec: { Name: name } }, { model, api, live, go, parameters, keys }) {
  let chosen = "";
  let stood;
  let heard = new Set();
  let tiles = [];
  const count = () => tiles.filter((tile) => tile.state !== "stops").length;
  const title = element("h1", {}, element("bdi", {}, plain(name)));
  const stands = element("span", { class: "stands" });
  const rollout = element("span");
  const made = element("p", { class: "soft" });
  const buttons = element("div");
  const update = createUpdateView({ api, id, model });
  const why = createWhyView({ api, id });
  const path = createPathView({ api, id, model });
  const tasks = createTasksView({ live, choose });
  const history = createHistoryView({ api, id, model, tasks: count });
  const madeOf = createMadeOf({ api, id, model, tasks: count });
  const log = createLogView({
    live,
    service: id,
    name,
    choose: (task) => {
      watch(task);
      draw(model.now);
    },
    lives: (task) => !((model.now.tasks.get(task)?.state ?? "remove") in ENDED),
    nameOf: (task, node) =>
      task === node
        ? nodeName(model.now, node)
        : (named(model.now, model.now.tasks.get(task)) ?? `${name} on ${nodeName(model.now, node)}`),
  });
  const problems = createProblemsView({ api, model, id }, () => draw(model.now));
  const day = createDay({
    api,
    path: pathOf`/shoal/services/${id}/load?detail=1`,
    nameOf: () => name,
    tops() {
      const limit = model.now.services.get(id)?.Spec.TaskTemplate?.Resources?.Limits?.MemoryBytes;
      return limit ? { MemoryBytes: limit * Math.max(1, count()) } : {};
    },
  });
  const facts = createFacts({ api, id, changed: () => draw(model.now) });
  const tabs = createTabs({
    label: "Service",
    tabs: [
      {
        key: "overview",
        title: "Overview",
        content: [
          problems.element,
          update.element,
          why.element,
          tasks.element,
          element("div", { class: "cards" }, path.element, day.element),
        ],
      },
      { key: "logs", title: "Logs", content: log.element },
      { key: "configuration", title: "Configuration", content: madeOf.element },
      { key: "history", title: "History", content: history.element },
    ],
    initial: parameters.show === "log" ? "logs" : undefined,
    onSelect: (key) => key === "logs" && log.reveal(),
  });
  place.append(
    pageHeader([element("div", { class: "title" }, title, stands, rollout, problems.badge), made], buttons),
    tabs.element,
  );

  /** Choose the log. For a running task, it is that of its slot, so the successor's lines follow. */
  function watch(task) {
    const known = model.now.tasks.get(task);
    chosen = task;
    keepInAddress("task", task);
    stood = known && !(known.state in ENDED) ? { slot: known.slot, node: known.node } : undefined;
    heard = new Set(stood && ranAt(stood, tasksOf(model.now)).map(({ id: one }) => one));
    log.watch(chosen);
  }

  function keepUp(all) {
    for (const next of stood
      ? ranAt(stood, all).filter((task) => !heard.has(task.id) && task.id !== chosen)
      : []) {
      heard.add(next.id);
      log.follow((chosen = next.id));
      keepInAddress("task", chosen);
    }
  }

  const tasksOf = (now) => [...now.tasks.values()].filter((task) => task.service === id);

  function choose(task) {
    watch(task);
    draw(model.now);
    tabs.select("logs");
  }

  function draw(now) {
    const service = now.services.get(id);
    if (!service) return;
    const own = new Map([...now.tasks].filter(([, task]) => task.service === id));
    const hue = huesOf(now.services).get(id);
    tiles = tilesOf({ ...now, tasks: own });
    facts.renew(service, tiles);
    const all = [...own.values()];
    const ended = all.filter((task) => task.state in ENDED).sort((one, other) => other.since - one.since);
    const standing = standingOf(service, tiles, all, problems.status.now);
    const goes = updateOf(
      service,
      problems.status.now?.Progress?.[id],
      now.heard,
      tiles.filter((tile) => tile.state === "failed").length,
    );
    const stack = service.Spec.Labels?.[STACK];
    const { state, serve, wanted, text } = standing;
    const isUpdating = ["updates", "paused", "held"].includes(state);
    const tone = TONES[isUpdating && state !== "held" && serve === wanted ? "serves" : state];
    const shownTone = tone === "success" && (state === "paused" || problems.exist()) ? "neutral" : tone;
    renew(stands, [standing, shownTone], () => badge(shownTone, text));
    renew(rollout, state, () => isUpdating && badge(TONES[state], STANDINGS[state]));
    const image = imageOf(service.Spec);
    const replaced = replacedImage(service);
    renew(made, [image, service.ImageCommit, replaced, stack], () => [
      element("bdi", {}, plain(image)),
      service.ImageCommit && [" (", element("bdi", {}, plain(service.ImageCommit)), ")"],
      replaced && [" (automatically updated from ", element("bdi", {}, plain(replaced)), ")"],
      stack && [
        ", in stack ",
        element("a", { href: `/stacks/${encodeURIComponent(stack)}` }, element("bdi", {}, plain(stack))),
      ],
    ]);
    renew(buttons, Object.keys(service.Spec.Mode ?? {}), () =>
      deeds(actsOf({ api, id, now: () => model.now, tasks: count, go }), mayDeploy(service.Spec)),
    );
    update.draw(service, goes && { ...goes, message: withNames(goes.message, now) }, hue, count);
    why.draw(
      JSON.stringify(tiles.map((tile) => [tile.id, tile.state, tile.reason])),
      ["serves", "updates", "starts", "runs", "done", "off"].includes(standing.state),
    );
    path.draw(now, service, tiles, facts.known.places);
    keepUp(all);
    tasks.draw(
      now,
      tiles,
      ended.filter((task) => !tiles.some((tile) => tile.id === task.id)),
      chosen,
    );
    log.offer(placesOf(now, tiles, all, chosen), {
      hasRequests: Object.keys(service.Shoal?.HostNames ?? {}).length > 0,
    });
    log.mark(endsOf(now, ended.slice(0, MARKED)));
    madeOf.draw(service);
    history.draw(service);
  }

  const inTab = (key, act) => () => {
    tabs.select(key);
    act();
  };
  keys({
    l: ["View logs", inTab("logs", log.focus)],
    w: ["Diagnostics", inTab("overview", why.want)],
    c: ["Edit configuration", inTab("configuration", madeOf.focus)],
    f: ["Search logs", inTab("logs", log.find)],
  });
  watch(parameters.task ?? "");
  draw(model.now);
  if (parameters.press) pressAsked(buttons, parameters.press);
  if (parameters.show === "why") why.want();
  const end = model.listen(paced(draw));
  const endHistory = model.withHistory([id]);
  return () => {
    end();
    endHistory();
    tasks.leave();
    log.leave();
    day.leave();
    problems.leave();
    madeOf.leave();
    path.leave();
  };
}

/** Replace task IDs in the cluster's messages by names. */
const withNames = (text, now) =>
  text.replace(/\b[a-z0-9]{25}\b/g, (id) => named(now, now.tasks.get(id)) ?? id.slice(0, 12));

const named = (now, task) => task && `${task.name}.${task.slot || nodeName(now, task.node)}`;
