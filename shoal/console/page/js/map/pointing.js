// Handles pointing at a tile by mouse, finger or keys: its service is highlighted everywhere, and the line
// below shows the task.
//
// The map is one stop for the Tab key, and the arrow keys move within it. The focus is on a named tile, or on
// the head of the lane whose small tile has the ring.

import { createLight } from "./light.js";
import { find, neighbour, placeAt } from "./seeking.js";
import { waysOf } from "./told.js";

const isOpening = (key) => key === "Enter" || key === " ";

export function createPointing({ map, drawing, told, go, keys }) {
  const light = createLight(map, drawing);
  let layout = { lanes: [] };
  let names = new Map();
  let wanted = null;
  let hovered = null;
  let chosen = null;
  let stop;
  let isDrawing = false;

  const present = () => find(layout, hovered) ?? find(layout, chosen);

  function show() {
    const place = present();
    const service = place?.tile?.service;
    light.show(layout, service ? (tile) => tile.service === service : wanted);
    light.ring(place?.box);
    map.classList.toggle("over", Boolean(hovered));
    told.tell(place, names, !hovered && layout.kind !== "named");
    const next = drawing.focusOf(chosen?.lane ?? layout.lanes[0]?.lane.key, chosen?.tile);
    if (next === stop) return;
    stop?.setAttribute("tabindex", -1);
    next?.setAttribute("tabindex", 0);
    stop = next;
  }

  function choose(place, focus = true) {
    [chosen, hovered] = [place, null];
    show();
    if (focus) stop?.focus({ preventScroll: true });
    if (focus) stop?.scrollIntoView({ block: "nearest" });
  }

  function open(key) {
    const place = present();
    const way = place && waysOf(place).find(([one]) => one === key);
    if (way) go(way[3]);
  }

  /** Return the place of an element that a screen reader clicked, or that has the focus. */
  function placeOf(target) {
    const at = target.closest("[data-lane]");
    return at && { lane: at.dataset.lane, tile: at.dataset.tile ?? "" };
  }

  function under(event) {
    const { left, top } = map.getBoundingClientRect();
    return placeAt(layout, event.clientX - left, event.clientY - top);
  }

  const same = (one, other) => one?.lane === other?.lane && one?.tile === other?.tile;

  /**
   * A mouse highlights what is below it. A finger selects with the first touch, and opens with the second
   * one.
   */
  function followPointer() {
    map.addEventListener("pointermove", (event) => {
      const place = event.pointerType === "touch" ? hovered : under(event);
      if (same(place, hovered)) return;
      hovered = place;
      show();
    });
    map.addEventListener("pointerleave", (event) => {
      if (event.pointerType === "touch") return;
      hovered = null;
      show();
    });
    map.addEventListener("click", (event) => {
      const place = event.detail ? under(event) : placeOf(event.target);
      const known = same(place, chosen);
      choose(place, false);
      // The first touch selects, the second one opens.
      if (place && (event.pointerType !== "touch" || known)) open("Enter");
    });
  }

  /**
   * The focus comes by the Tab key, and the chosen place is given up when it leaves the map and the line
   * below.
   */
  function followFocus() {
    map.addEventListener("focusin", (event) => {
      if (!chosen && event.target.matches(":focus-visible")) choose(placeOf(event.target), false);
    });
    for (const part of [map, told.element]) {
      part.addEventListener("focusout", ({ relatedTarget: next }) => {
        // The line below has links for this place.
        if (!isDrawing && !map.contains(next) && !told.element.contains(next)) choose(null, false);
      });
    }
  }

  function followKeys() {
    map.addEventListener("keydown", (event) => {
      if (event.ctrlKey || event.metaKey || event.altKey) return;
      if (event.key.startsWith("Arrow")) {
        const next = neighbour(layout, chosen, event.key);
        if (next) choose(next);
      } else if (isOpening(event.key)) {
        open("Enter");
      } else {
        return;
      }
      event.preventDefault();
    });
    keys({
      l: ["View task logs", () => open("l")],
      w: ["View task diagnostics", () => open("w")],
      t: ["Open terminal", () => open("t")],
    });
  }

  const headOf = (placed) => placed && { lane: placed.lane.key, tile: "" };

  /** Return the place that is now where the chosen one was. `box`: the earlier position. */
  function nextTo(box) {
    const there = box && placeAt(layout, box.x + 1, box.y + 1);
    return (
      there ?? headOf(layout.lanes.find(({ lane }) => lane.key === chosen?.lane) ?? layout.lanes[0]) ?? null
    );
  }

  followPointer();
  followFocus();
  followKeys();

  return {
    /**
     * Update after a change. `draw()`: draws, and returns the layout. It may remove the focused element.
     * `nodeNames`: by ID.
     */
    update(draw, nodeNames) {
      const held = document.activeElement;
      const hadFocus = map.contains(held) && (held !== map || map.matches(":focus-visible"));
      const box = find(layout, chosen)?.box;
      isDrawing = true;
      [layout, names] = [draw(), nodeNames];
      isDrawing = false;
      if ((chosen || hadFocus) && !find(layout, chosen)) chosen = nextTo(box);
      show();
      if (hadFocus && !map.querySelector(":focus")) stop?.focus({ preventScroll: true });
    },
    /** Move the focus to a place. Before the first drawing, the map itself has the focus. */
    enter() {
      if (layout.lanes.length) choose(headOf(layout.lanes[0]));
      else map.focus();
    },
    /** Set the tiles that are highlighted while the user points at none; null for no highlight. */
    light(those) {
      wanted = those;
      show();
    },
  };
}
