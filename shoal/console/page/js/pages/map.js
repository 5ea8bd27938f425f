// The first page: problems, current changes, and a tile for every task.

import { keepInAddress } from "../address.js";
import { element } from "../dom.js";
import { changesOf } from "../map/changes.js";
import { createDrawing } from "../map/drawing.js";
import { createFinding } from "../map/finding.js";
import { createMeasure } from "../map/fitting.js";
import { createFixes } from "../map/fixes.js";
import { huesOf } from "../map/hues.js";
import { byNode, byStack, shortHosts } from "../map/lanes.js";
import { latelyOf } from "../map/lately.js";
import { nextLayout } from "../map/layout.js";
import { FADE, lingering } from "../map/leaving.js";
import { still } from "../map/motion.js";
import { createPanel } from "../map/panel.js";
import { createPointing } from "../map/pointing.js";
import { portsOf } from "../map/ports.js";
import { createStatus } from "../map/status.js";
import { summaryOf } from "../map/summary.js";
import { tilesOf, withRequestProblems } from "../map/tiles.js";
import { createTold } from "../map/told.js";
import { soonOf, troublesOf } from "../map/troubles.js";
import { createUsage } from "../map/usage.js";

const LATELY = 6;
/** Milliseconds between two updates of the texts. Tiles are updated with each frame. */
const READABLE = 250;
/** Milliseconds that the map waits for the texts above it. */
const TOGETHER = 700;
const VIEWS = { node: "By node", service: "By stack" };

export function show(root, { model, api, go, keys, parameters }) {
  const panel = createPanel(createFixes({ api, model }, () => status.ask()));
  const map = element("div", { id: "map", role: "group", tabindex: -1, "aria-label": "Cluster map" });
  const told = createTold();
  const ports = element("p", { class: "ports" });
  const tabs = Object.fromEntries(
    Object.entries(VIEWS).map(([name, label]) => [
      name,
      element("button", { "data-name": label, onclick: () => turn(name) }, label),
    ]),
  );
  const seek = element(
    "button",
    { onclick: () => (finding.isOpen ? finding.leave() : finding.begin()) },
    "Search tasks",
  );
  const drawing = createDrawing(map, createMeasure(getComputedStyle(root).fontFamily));
  const pointing = createPointing({ map, drawing, told, go, keys });
  const finding = createFinding({
    go,
    light: (found) => pointing.light(found && ((tile) => found.has(tile.id))),
    close: () => seek.focus(),
  });
  const bar = element(
    "div",
    { class: "bar" },
    ports,
    element("div", { class: "tabs" }, Object.values(tabs), seek),
  );
  root.classList.add("with-map");
  root.append(panel.element, element("section", { class: "map" }, bar, finding.element, map, told.element));
  keys({ f: ["Search tasks", () => finding.begin()] });

  const status = createStatus({ api, model }, draw);
  const usage = createUsage({ api }, draw);
  let view = parameters.by in VIEWS ? parameters.by : "node";
  let room;
  let tiles = [];
  /** Without the marks for failing requests, which say nothing about the progress of an update. */
  let taskTiles = [];
  let layout;
  let hues;
  let services;
  let saying;
  let said = 0;
  const latest = performance.now() + TOGETHER;
  const late = setTimeout(draw, TOGETHER);
  let news = performance.now();
  let had = new Map();
  let left = [];
  let closing;

  function turn(name) {
    view = name;
    keepInAddress("by", name === "node" ? "" : name);
    [layout, had, left] = [undefined, new Map(), []];
    draw();
  }

  function draw() {
    if (!status.now && performance.now() < latest) return;
    clearTimeout(late);
    const now = model.now;
    const names = shortHosts(now.nodes);
    if (now.services !== services) {
      hues = huesOf((services = now.services));
      ports.replaceChildren(...portsOf(now));
    }
    if (!layout) room = roomOf(map); // the map is below the ports
    taskTiles = tilesOf(now);
    tiles = withRequestProblems(taskTiles, status.now);
    const lanes = fading(
      view === "node" ? byNode(now, tiles, hues, usage.now, status.now?.Relayed) : byStack(now, tiles, hues),
    );
    for (const name in tabs) tabs[name].setAttribute("aria-pressed", name === view);
    layout = nextLayout(layout, lanes, room, view === "node" ? "blocks" : "rows");
    pointing.update(() => {
      drawing.draw(layout, hues, view);
      return layout;
    }, names);
    finding.update(tiles, names, now.heard);
    sayAfter(said + READABLE - performance.now());
  }

  /** Draw the tiles, with removed ones while they fade. */
  function fading(lanes) {
    const shown = still.matches ? { lanes, left } : lingering(lanes, had, left, performance.now());
    had = new Map(lanes.map((lane) => [lane.key, lane.tiles]));
    left = shown.left;
    clearTimeout(closing);
    if (left.length) closing = setTimeout(draw, FADE);
    return shown.lanes;
  }

  function sayAfter(pause) {
    clearTimeout(saying);
    if (pause > 0) saying = setTimeout(say, pause);
    else say();
  }

  function say() {
    const now = model.now;
    const steps = latelyOf(now, LATELY);
    const troubles = troublesOf(status.now, now, tiles);
    const told = new Set(status.now?.Troubles.flatMap((trouble) => trouble.IDs));
    const changes = !status.now
      ? []
      : changesOf(now, taskTiles, told, status.now.VolumeJobs, status.now.Progress).map((entry) => ({
          ...entry,
          hue: hues.get(entry.service),
        }));
    panel.draw({
      troubles,
      soon: soonOf(status.now, now),
      notes: troublesOf({ Troubles: status.now?.Notes ?? [] }, now, tiles),
      changes,
      summary: summaryOf(now, tiles, steps, status.now, usage.now),
      steps,
      now: now.heard,
    });
    said = performance.now();
    clearTimeout(saying);
    const settled = !troubles.length && !changes.length && tiles.every((tile) => tile.state === "serves");
    // Ages such as "48 s" change each second, later ones less often, and a quiet page draws nothing.
    const pace = performance.now() - news < 60_000 ? 1000 : 10_000;
    if (now.touch === "live" && !settled) saying = setTimeout(draw, pace);
  }

  function measure() {
    const next = roomOf(map);
    if (JSON.stringify(next) === JSON.stringify(room)) return;
    room = next;
    draw();
  }

  const end = model.listen(() => {
    news = performance.now();
    draw();
  });
  const sizes = new ResizeObserver(measure);
  for (const part of [root, bar, finding.element]) sizes.observe(part);
  const leaveSkip = skipTo(pointing.enter);
  addEventListener("resize", measure);
  draw();
  return () => {
    end();
    status.end();
    usage.end();
    sizes.disconnect();
    clearTimeout(saying);
    clearTimeout(closing);
    clearTimeout(late);
    leaveSkip();
    removeEventListener("resize", measure);
    root.classList.remove("with-map");
  };
}

/** Make the first link of the page lead to the map, past the texts. */
function skipTo(enter) {
  const skip = document.querySelector(".skip");
  const before = skip.textContent;
  const lead = (event) => {
    event.preventDefault();
    enter();
  };
  skip.textContent = "Skip to map";
  skip.addEventListener("click", lead);
  return () => {
    skip.textContent = before;
    skip.removeEventListener("click", lead);
  };
}

/** Return the room for the map. If it is below the texts, it is not resized when they grow. */
function roomOf(map) {
  const { clientWidth: width } = map.parentElement;
  const screen = innerHeight;
  const wall = innerWidth >= 1800;
  const above = wall ? map.getBoundingClientRect().top + scrollY : 230;
  return { width, height: screen - above - 60, screen, phone: innerWidth <= 700, wall };
}
