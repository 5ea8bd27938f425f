// Shows the connection URL of a new database. Its password is masked until the user reveals it.

import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { card } from "../ui/layout.js";
import { plain } from "../words.js";
import { getConnection, PASSWORD_SECRET } from "./templates.js";

/** Stands for a password that is hidden, or that the browser does not know. */
export const MASK = "********";

/**
 * @param {import("./templates.js").Values} values
 * @param {string | undefined} password Undefined if the database reuses an existing secret.
 * @returns {HTMLElement | undefined}
 */
export function connectionCard(values, password) {
  const connection = getConnection(values, password ?? MASK);
  if (!connection) return undefined;
  const { url, variable } = connection;
  const masked = getConnection(values, MASK)?.url;
  const code = (/** @type {string} */ text) => element("code", {}, plain(text));
  const text = element("code", { class: "connection-url" }, masked);
  const reveal = async () => void (text.textContent = url);

  async function copy() {
    try {
      await navigator.clipboard.writeText(url);
    } catch {
      // The clipboard API is unavailable over plain HTTP.
      await reveal();
      throw new Error("Cannot access the clipboard. Select the URL and copy it manually.");
    }
    return "Copied.";
  }

  const secret = code(`${values.name}_${PASSWORD_SECRET}`);
  const usage = variable
    ? [
        "The application receives this URL as ",
        code(variable),
        ". The password is in the secret ",
        secret,
        ".",
      ]
    : [
        "To connect an application, attach it to the network ",
        code(`${values.name}_default`),
        ". The password is in the secret ",
        secret,
        password === undefined ? "." : ". Copy the URL now, because the console cannot read secrets.",
      ];
  return card(
    "Connection URL",
    element("p", {}, text),
    element("p", { class: "soft" }, usage),
    password !== undefined &&
      deeds([
        { name: "Copy URL", act: copy },
        { name: "Show password", act: reveal },
      ]),
  );
}
