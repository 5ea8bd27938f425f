// The browsers that are signed in to this console. Another one can be added by a code, and each can be signed
// out.

import { element } from "../dom.js";
import { createAsking } from "../nodes/asking.js";
import { lasting, plain } from "../words.js";
import { badge } from "../ui/badge.js";
import { timeColumn, timeOf } from "../ui/cells.js";
import { pageHeader } from "../ui/layout.js";
import { createTable } from "../ui/table.js";

/** Milliseconds between two requests. */
const EVERY = 2000;
const LOCAL = new Set(["127.0.0.1", "::1"]);
const COLUMNS = [
  {
    key: "browser",
    title: "Browser",
    sortBy: (row) => row.name,
    cell: (row) => [element("b", {}, plain(row.name)), " ", row.own && badge("success", "Current session")],
  },
  {
    key: "address",
    title: "Address",
    sortBy: (row) => row.address,
    cell: ({ address }) => (LOCAL.has(address) ? "Local or SSH connection" : plain(address)),
  },
  timeColumn("created", "Signed in"),
];

export function show(root, { api }) {
  const list = createTable({
    label: "Sessions",
    columns: COLUMNS,
    keyOf: (row) => row.id,
    parameter: "sort",
    actions: ({ id, name, own }) => [{ name: "Revoke", of: name, danger: true, ask: () => out(id, own) }],
  });
  const code = element("div", { class: "notice", role: "status" });
  const button = element("button", { class: "main", onclick: invite }, "Generate pairing code");
  root.append(
    pageHeader(
      [
        element("h1", {}, "Sessions"),
        element("p", { class: "soft" }, "Browsers that are signed in to this console."),
      ],
      element("div", { class: "buttons" }, button),
    ),
    code,
    list.element,
  );
  let until = 0;
  let newest = 0;
  let timer;

  async function invite() {
    try {
      const { code: digits, lasts, newest: before } = await api.post("/browsers/code");
      [until, newest] = [Date.now() + lasts * 1000, before];
      // Hidden from screen readers, which would read it every second.
      const left = element("span", { "aria-hidden": "true" });
      code.replaceChildren(
        element(
          "p",
          {},
          "Open ",
          element("code", {}, location.origin),
          " in the other browser and enter this code:",
        ),
        element("p", { class: "code" }, `${digits.slice(0, 3)} ${digits.slice(3)}`),
        element(
          "p",
          { class: "soft" },
          "This single-use code is valid",
          left,
          ". The new session will have the same permissions as yours.",
        ),
        LOCAL.has(location.hostname) || location.hostname === "localhost"
          ? element(
              "p",
              { class: "soft" },
              "This address is only reachable from this machine. To connect from another device, run ",
              element("code", {}, "shoal console"),
              " with ",
              element("code", {}, "--listen"),
              " and a TLS certificate.",
            )
          : "",
      );
      clearInterval(timer);
      timer = setInterval(() => tick(left), 1000);
      tick(left);
    } catch (refused) {
      code.replaceChildren(element("p", { class: "failed" }, plain(refused.message)));
    }
  }

  function tick(left) {
    const ms = until - Date.now();
    left.textContent = ` for ${lasting(ms)}`;
    if (ms <= 0) over("The code has expired.");
  }

  function over(words) {
    clearInterval(timer);
    until = 0;
    code.replaceChildren(element("p", { class: "soft" }, words));
  }

  function draw(answer) {
    if (!answer) return;
    const { browsers, code: isOpen } = answer;
    const last = browsers.at(-1);
    if (until && !isOpen) {
      over(
        last?.id > newest
          ? `${plain(last.name)} is signed in.`
          : "The code was revoked after too many failed attempts.",
      );
    }
    list.update(
      browsers.map((browser) => ({ ...browser, created: timeOf(browser.since * 1000, Date.now()) })),
    );
  }

  const out = (id, own) => ({
    plan: () => ({
      will: own
        ? "You will be signed out immediately. To sign in again, generate a code in another browser " +
          "or restart the console."
        : "This session and its open terminals will be closed. Signing in again requires a new code.",
      name: "Revoke session",
      danger: true,
    }),
    act: () => api.remove(`/browsers/${id}`).then(asking.again),
  });

  const asking = createAsking(() => api.get("/browsers"), EVERY, draw);
  return () => {
    asking.end();
    clearInterval(timer);
  };
}
