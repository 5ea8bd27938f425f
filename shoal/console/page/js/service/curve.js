// A small curve of the last values, as one SVG line.

import { drawn, element } from "../dom.js";

const WIDTH = 64;
const HEIGHT = 20;
/** Number of values: a minute and a half. The line is stretched until there are as many. */
export const KEPT = 90;
export const FEW = 30;

/**
 * Return the `points` of a line through the values, the newest on the right. The scale ends at `top`, or at
 * the highest value. Pure.
 */
export function pointsOf(values, top = 0, width = WIDTH, height = HEIGHT) {
  const most = Math.max(top, ...values, Number.MIN_VALUE);
  const step = width / (Math.max(values.length, FEW) - 1);
  const first = width - (values.length - 1) * step;
  return values
    .map(
      (value, at) =>
        `${(first + at * step).toFixed(1)},${(height - 1 - (value / most) * (height - 2)).toFixed(1)}`,
    )
    .join(" ");
}

/** Return {element, add(value, top)}. `read(value)`: the text beside the curve. */
export function createCurve(name, read) {
  const line = drawn("polyline");
  const text = element("span");
  const values = [];
  const svg = drawn(
    "svg",
    {
      class: "curve",
      viewBox: `0 0 ${WIDTH} ${HEIGHT}`,
      width: WIDTH,
      height: HEIGHT,
      "aria-hidden": "true",
    },
    line,
  );
  return {
    element: element("span", { class: "use", title: name }, svg, text),
    add(value, top) {
      values.push(value);
      if (values.length > KEPT) values.shift();
      line.setAttribute("points", pointsOf(values, top));
      text.textContent = read(value);
    },
  };
}
