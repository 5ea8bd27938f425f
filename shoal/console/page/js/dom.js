// Creates elements. Strings become text, never markup, so a name from the swarm cannot inject HTML.

const SVG = "http://www.w3.org/2000/svg";

/**
 * element("a", {href: "/nodes"}, "Nodes"): names starting with `on` are event listeners; attributes with
 * false or undefined are left out.
 */
export function element(name, attributes = {}, ...children) {
  return filled(document.createElement(name), attributes, children);
}

/** The same for SVG. */
export function drawn(name, attributes = {}, ...children) {
  return filled(document.createElementNS(SVG, name), attributes, children);
}

function filled(made, attributes, children) {
  for (const [key, value] of Object.entries(attributes)) {
    if (key.startsWith("on")) {
      made.addEventListener(key.slice(2), value);
    } else if (value !== false && value !== undefined && value !== null) {
      made.setAttribute(key, value === true ? "" : value);
    }
  }
  made.append(
    ...children.flat(Infinity).filter((child) => child !== undefined && child !== null && child !== false),
  );
  return made;
}

const REACHED = "a[href], button:not(:disabled), input, select, textarea, summary";

/**
 * Make a change that may remove or move the focused element, and restore the focus afterwards: on the same
 * element, one with the same text, or the next one; else on the page. It never moves to a button that acts at
 * once, which a second Enter would press.
 */
export function keepFocus(place, change) {
  const held = place.contains(document.activeElement) ? document.activeElement : null;
  const at = held && [...place.querySelectorAll(REACHED)].indexOf(held);
  change();
  if (!held || place.contains(document.activeElement)) return;
  const there = [...place.querySelectorAll(REACHED)].filter((one) => one.checkVisibility());
  const asks = (one) => one.dataset.atOnce === undefined;
  const next = there.slice(Math.max(at, 0)).find(asks) ?? there.findLast(asks);
  (
    there.find((one) => one === held) ??
    there.find((one) => one.textContent === held.textContent) ??
    next ??
    place.closest("#page")
  )?.focus({ preventScroll: true });
}
