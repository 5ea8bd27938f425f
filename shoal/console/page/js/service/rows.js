// Updates lists without drawing all rows again, so that the focus, a selection and the pointer's target stay.

import { keepFocus } from "../dom.js";

/**
 * Make the rows of `parent` match `items`. `draw(item, before)` returns the row, which can be the one from
 * before.
 */
export function keepRows(parent, items, keyOf, draw) {
  const before = (parent.rowsByKey ??= new Map());
  const now = new Map();
  keepFocus(parent, () => {
    for (const [at, item] of items.entries()) {
      const key = keyOf(item);
      const row = draw(item, before.get(key));
      now.set(key, row);
      if (parent.children[at] !== row) parent.insertBefore(row, parent.children[at] ?? null);
    }
    for (const [key, row] of before) if (now.get(key) !== row) row.remove();
  });
  parent.rowsByKey = now;
}

/** Draw into `place` again if `facts` have changed. */
export function renew(place, facts, draw) {
  const text = JSON.stringify(facts);
  if (place.drawnOf === text) return;
  place.drawnOf = text;
  keepFocus(place, () =>
    place.replaceChildren(
      ...[draw()].flat(Infinity).filter((child) => child !== undefined && child !== null && child !== false),
    ),
  );
}

/** Numbers that stand alone: those that count up or down, and not those in names or versions. */
const COUNTS = /(?<![^\s"(])[\d,]+(?=[\s"])/g;

/**
 * As renew(), for a live region. Screen readers only read news there: not that a number has changed, such as
 * the seconds in "tried again in 48 s". `asked`: what the user has typed. The answer to that is always news.
 */
export function renewAloud(region, facts, draw, asked = "") {
  const text = JSON.stringify(facts);
  const news = `${asked}\n${text.replace(COUNTS, "")}`;
  if (region.drawnOf === text) return;
  region.setAttribute("aria-live", region.news === news ? "off" : "polite");
  region.news = news;
  renew(region, facts, draw);
}

/**
 * Call `draw` after changes, but use at most a fifth of the time for it: a large swarm changes faster than
 * its lists have to.
 */
export function paced(draw) {
  let due = 0;
  let timer;
  let latest;
  function run() {
    timer = undefined;
    const begun = performance.now();
    draw(latest);
    due = performance.now() + 4 * (performance.now() - begun);
  }
  return (value) => {
    latest = value;
    if (timer !== undefined) return;
    const wait = due - performance.now();
    if (wait > 0) timer = setTimeout(run, wait);
    else run();
  };
}
