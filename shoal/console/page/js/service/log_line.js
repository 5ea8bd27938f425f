// One line of a log as an element: its time, its task and its text.

import { element } from "../dom.js";
import { plain, shortened } from "../words.js";

/**
 * `role`: "hit" for a match of the search, which has a button; "near" for a line around one. `who`: the name
 * of the line's task, if it is shown. `words`: the words to highlight.
 */
export function lineElement(line, { role = "", who, words = [] }) {
  const classes = [role, line.task ? line.error && "error" : "own"].filter(Boolean);
  const hour = line.at && hourOf(line.at);
  const button =
    role === "hit" && element("button", { class: "plain", tabindex: -1, title: "Show context" }, hour);
  return element(
    "div",
    { class: classes.join(" ") || undefined },
    element("time", { datetime: line.at, title: line.at }, button || hour),
    who && element("b", { title: plain(who) }, element("bdi", {}, shortened(who, 24))),
    element("span", {}, highlighted(line.text, words)),
  );
}

/**
 * Return the local time of a line. `Intl` would be too slow, as thousands of lines may arrive in a second.
 */
function hourOf(at) {
  const time = new Date(at);
  return [time.getHours(), time.getMinutes(), time.getSeconds()]
    .map((part) => String(part).padStart(2, "0"))
    .join(":");
}

/** Return the text with the search words highlighted. */
function highlighted(text, words) {
  if (!words.length) return text || " ";
  const lower = text.toLowerCase();
  if (lower.length !== text.length) return text; // places in one are not places in the other
  const parts = [];
  let done = 0;
  while (done < text.length) {
    const next = firstOf(words, lower, done);
    if (!next) break;
    parts.push(text.slice(done, next.start), element("mark", {}, text.slice(next.start, next.end)));
    done = next.end;
  }
  if (done < text.length) parts.push(text.slice(done));
  return parts;
}

/** Return where the first of the words begins and ends; undefined if there is none from `start` on. */
function firstOf(words, text, start) {
  const places = words
    .map((word) => ({ start: text.indexOf(word, start), word }))
    .filter((place) => place.start >= 0);
  const [first] = places.sort((one, other) => one.start - other.start);
  return first && { start: first.start, end: first.start + first.word.length };
}
