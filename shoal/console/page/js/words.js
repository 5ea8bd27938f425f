// Formats sentences, times and names. Pure.

const STEERS = /[\u0000-\u001f\u007f-\u009f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]/g;

/**
 * Return a name or text from the swarm for display. Characters that hide or reorder text are escaped. Put
 * names into <bdi>.
 */
export const plain = (text) =>
  String(text).replace(STEERS, (mark) => `\\u${mark.charCodeAt(0).toString(16).padStart(4, "0")}`);

/** Return such as "1 task" or "5,000 tasks". */
export const count = (number, one, many = `${one}s`) =>
  `${String(number).replace(/\B(?=(\d{3})+$)/g, ",")} ${number === 1 ? one : many}`;

/** Return such as "2 of 3 tasks ready". */
export const serving = (some, total) => `${some} of ${count(total, "task")} ready`;

/**
 * Return the plural of a phrase that begins with a verb: "start" for "starts", "do not answer" for "does not
 * answer". Other phrases stay.
 */
export const ofMany = (number, words) =>
  number === 1 ? words : words.replace(/^does\b/, "do").replace(/^([a-z]+)s\b/, "$1");

/** Return such as "a", "a and b" or "a, b and c". */
export const series = (words) =>
  words.length < 2 ? words.join("") : `${words.slice(0, -1).join(", ")} and ${words.at(-1)}`;

/** Return such as "a, b and 6 more", with a limited number of names. */
export const few = (names, most = 8) =>
  series(names.length > most ? [...names.slice(0, most - 1), `${names.length - most + 1} more`] : names);

/** Return a message of the cluster, which begins in lower case and has no full stop, as a sentence. */
export const sentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}${/[.!?]$/.test(text) ? "" : "."}`;

/** Compare names so that "n2" comes before "n10", ignoring case. */
export function natural(one, other) {
  // Every second part is a number.
  const [first, second] = [one, other].map((text) => text.toLowerCase().split(/(\d+)/));
  for (let at = 0; at < first.length && at < second.length; at++) {
    const order =
      at % 2 ? first[at] - second[at] : first[at] < second[at] ? -1 : Number(first[at] > second[at]);
    if (order) return order;
  }
  return first.length - second.length;
}

/** Shorten a text in the middle, as the ends of task and version names distinguish them. */
export function shortened(text, most) {
  const letters = [...plain(text)];
  if (letters.length <= most) return letters.join("");
  const tail = Math.min(Math.floor((most - 1) / 2), 8);
  return `${letters.slice(0, most - 1 - tail).join("")}…${letters.slice(letters.length - tail).join("")}`;
}

/**
 * Return the age for up to an hour, then the time of day, then the date. `then` and `now`: in milliseconds.
 */
export function when(then, now) {
  const seconds = Math.max(0, Math.round((now - then) / 1000));
  if (seconds < 60) return `${seconds} s ago`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min ago`;
  return seconds < 86400
    ? `at ${clock(then)}`
    : new Date(then).toLocaleDateString("en", { day: "numeric", month: "short" });
}

/** Return how long something has lasted: "for 48 s", later "since 12:04:31", then "since 3 Dec". */
export function since(then, now) {
  const text = when(then, now);
  return text.endsWith(" ago") ? `for ${text.slice(0, -4)}` : `since ${text.replace(/^at /, "")}`;
}

/** Return a duration in milliseconds as text: "48 s", "12 min", "3 h", "2 days". */
export function lasting(length) {
  const seconds = Math.max(0, Math.round(length / 1000));
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  return seconds < 86400 ? `${Math.floor(seconds / 3600)} h` : count(Math.floor(seconds / 86400), "day");
}

/** Return such as "1st", "2nd" or "11th". */
export function nth(number) {
  const ending = Math.floor(number / 10) % 10 === 1 ? undefined : { 1: "st", 2: "nd", 3: "rd" }[number % 10];
  return `${number}${ending ?? "th"}`;
}

/** Return a time of day, such as 12:04:31. */
export function clock(then) {
  const at = new Date(then);
  return [at.getHours(), at.getMinutes(), at.getSeconds()]
    .map((part) => String(part).padStart(2, "0"))
    .join(":");
}

/**
 * Return when something will be, as people say it: "tonight at 4:00", "tomorrow", "on Sunday", "on 3
 * January".
 * `shoal status` says the same (cluster/spans.py). `at` and `now`: in milliseconds.
 */
export function moment(at, now) {
  const then = new Date(Math.max(at, now));
  const days = Math.round(
    (new Date(then).setHours(0, 0, 0, 0) - new Date(now).setHours(0, 0, 0, 0)) / 86_400_000,
  );
  const hour = then.getHours();
  if (at - now < 43_200_000) {
    return `${hour >= 21 || hour < 6 ? "tonight" : days ? "tomorrow" : "today"} at ${hour}:00`;
  }
  if (days === 1) return "tomorrow";
  const day = (parts) => then.toLocaleDateString("en-GB", parts);
  return `on ${day(days < 7 ? { weekday: "long" } : { day: "numeric", month: "long" })}`;
}

/** Return a size, such as 15 GB or 320 MB. */
export function bytes(number) {
  const units = ["B", "kB", "MB", "GB", "TB", "PB"];
  const power = Math.min(Math.max(0, Math.floor(Math.log10(Math.max(number, 1)) / 3)), units.length - 1);
  const shown = number / 1000 ** power;
  return `${shown < 10 && power > 0 ? Number(shown.toFixed(1)) : Math.round(shown)} ${units[power]}`;
}

const NO_IMAGE = new RegExp(
  "no such image|manifest unknown|not found: manifest|pull access denied|" +
    "repository does not exist|failed to resolve reference",
  "i",
);
/** True if a task ended because its node found the image nowhere. */
export const lacksImage = (reason) => NO_IMAGE.test(reason) && !reason.includes("Registry rate limit");

/**
 * Return a reason, or one short sentence if the image is missing.
 * `image`: that of the service.
 */
export function reasonText(reason, image = "") {
  return lacksImage(reason) && image
    ? `image ${image.split("@")[0]} not found, or the registry is unreachable`
    : reason;
}

/** True for an image that a project built, whose tag is a hash that says nothing to a reader. */
export const isBuild = (/** @type {string} */ image) => /:[0-9a-f]{12}$/.test(image);
