// Shows a node's processors and memory, in total, reserved for tasks, and in use, and its disks.

import { drawn, element } from "../dom.js";
import { bytes, plain } from "../words.js";

/** Milliseconds between two requests. Nodes report their usage every few seconds. */
export const EVERY = 5000;

const KINDS = { NanoCPUs: "CPU", MemoryBytes: "Memory" };

/**
 * Return [{name, used, reserved, text}] for an entry of `GET /shoal/usage`. Shares are from 0 to 1; `used` is
 * undefined if unknown. Pure.
 */
export function loadOf({ Total: total, Reserved: reserved, InUse: used }) {
  return Object.entries(KINDS)
    .filter(([of]) => total[of])
    .map(([of, name]) => {
      const [whole, unit = ""] = (of === "NanoCPUs" ? amount(total[of] / 1e9) : bytes(total[of])).split(" ");
      const size = total[of] / Number(whole.replace(",", ""));
      const [first, ...rest] = [
        used && `${amount(used[of] / size)}# in use`,
        `${amount(reserved[of] / size)}# reserved`,
      ].filter(Boolean);
      return {
        name,
        reserved: reserved[of] / total[of],
        used: used && used[of] / total[of],
        text: [
          first.replace("#", ` of ${whole}${unit && ` ${unit}`}`),
          ...rest.map((one) => one.replace("#", "")),
        ].join(", "),
      };
    });
}

/** Return the same for each disk that the node writes to. Nothing is reserved there. Pure. */
export function disksOf({ Disks: disks = [] }) {
  return disks
    .filter(({ TotalBytes: total }) => total)
    .map(({ Path: path, TotalBytes: total, FreeBytes: free }) => ({
      name: disks.length > 1 ? `Disk (${path})` : "Disk",
      used: 1 - free / total,
      text: `${bytes(free)} of ${bytes(total)} free`,
    }));
}

/** Return the same for a node of unknown usage, with the totals only. Pure. */
export const sizeOf = ({ NanoCPUs: cpus = 0, MemoryBytes: memory = 0 } = {}) => ({
  CPU: cpus ? amount(cpus / 1e9) : "",
  Memory: memory ? bytes(memory) : "",
});

const amount = (number) => number.toLocaleString("en", { maximumFractionDigits: 1 });

/** Draw a bar, or two if something can be reserved, with the same values as text. */
export function drawLoad({ name, used, reserved, text }, titled) {
  const line = (y, part, className) => [
    drawn("rect", { y, width: "100%", height: 3, class: "room" }),
    part !== undefined &&
      drawn("rect", { y, width: `${Math.min(100, 100 * part).toFixed(1)}%`, height: 3, class: className }),
  ];
  return element(
    "div",
    { class: "load" },
    titled && element("b", {}, plain(name)),
    drawn(
      "svg",
      { height: reserved === undefined ? 3 : 8, "aria-hidden": "true" },
      line(0, used, "used"),
      reserved !== undefined && line(5, reserved, "reserved"),
    ),
    element("span", { class: "soft" }, text),
  );
}
