// Shortens texts to a width in pixels. The function that measures them is an argument, so this module is
// pure.

import { plain, shortened } from "../words.js";

/** Return the text, shortened in the middle if it is too wide. `widthOf(text)`: in pixels. */
export function fitted(text, most, widthOf) {
  const whole = plain(text);
  if (widthOf(whole) <= most) return whole;
  let least = 1;
  let length = [...whole].length;
  while (least < length) {
    const middle = Math.ceil((least + length) / 2);
    if (widthOf(shortened(whole, middle)) <= most) least = middle;
    else length = middle - 1;
  }
  return shortened(whole, least);
}

/** Return a sentence, shortened at the end if it is too wide. */
export function begun(text, most, widthOf) {
  const whole = plain(text);
  if (widthOf(whole) <= most) return whole;
  const letters = [...whole];
  let least = 0;
  let length = letters.length;
  while (least < length) {
    const middle = Math.ceil((least + length) / 2);
    if (widthOf(`${letters.slice(0, middle).join("")}…`) <= most) least = middle;
    else length = middle - 1;
  }
  return `${letters.slice(0, least).join("").trimEnd()}…`;
}

/**
 * Return a task's name, such as "shop_web" and ".3", in this width. The number stays complete. The stack's
 * name is shortened first, but never removed, because another stack may have a service with the same name.
 */
export function fittedName(name, end, most, widthOf) {
  const tail = fitted(end, most * 0.6, widthOf);
  const room = most - widthOf(tail);
  const at = name.indexOf("_");
  if (at < 1 || widthOf(plain(name)) <= room) return fitted(name, room, widthOf) + tail;
  const own = name.slice(at);
  const stack = fitted(name.slice(0, at), Math.max(room - widthOf(plain(own)), room * 0.45), widthOf);
  return stack + fitted(own, room - widthOf(stack), widthOf) + tail;
}

/**
 * Number of remembered widths for each font. A page may be open for months, and every failure has another
 * text.
 */
const REMEMBERED = 20_000;

/** Return widthOf for the fonts of a page: measure(font)(text). Results are remembered. */
export function createMeasure(family) {
  const context = document.createElement("canvas").getContext("2d");
  const known = new Map();
  return (size, weight) => {
    const font = `${weight} ${size}px ${family}`;
    if (!known.has(font)) known.set(font, new Map());
    const widths = known.get(font);
    return (text) => {
      if (!widths.has(text)) {
        if (widths.size >= REMEMBERED) widths.clear();
        context.font = font;
        widths.set(text, context.measureText(text).width);
      }
      return widths.get(text);
    };
  };
}
