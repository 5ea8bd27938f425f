// Who is signed in to the swarm's console: the person's browsers, and the password.

import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { createAsking } from "../nodes/asking.js";
import { ownWays } from "../own_ways.js";
import { ownName, whoText } from "../rights.js";
import { signOut } from "../sign_out.js";
import { count, plain } from "../words.js";
import { badge } from "../ui/badge.js";
import { timeColumn, timeOf } from "../ui/cells.js";
import { card, pageHeader } from "../ui/layout.js";
import { createTable } from "../ui/table.js";

/** Milliseconds between two requests. */
const EVERY = 5000;
/** Characters that a new password has at least. */
export const SHORTEST = 12;
const COLUMNS = [
  {
    key: "browser",
    title: "Browser",
    sortBy: (row) => row.browser,
    cell: (row) => [
      element("b", {}, plain(row.browser)),
      " ",
      row.isOwn && badge("success", "Current session"),
    ],
  },
  { key: "address", title: "Address", sortBy: (row) => row.address, cell: (row) => plain(row.address) },
  timeColumn("created", "Signed in"),
  {
    key: "used",
    title: "Last used",
    class: "nowrap",
    sortBy: (row) => -Date.parse(row.used),
    cell: (row) => element("span", { class: "soft" }, day(row.used)),
  },
];

export function show(root, { api }) {
  const title = element("h2", {}, "Sessions");
  const list = createTable({
    label: "Sessions",
    columns: COLUMNS,
    keyOf: (row) => row.id,
    actions: (row) => [!row.isOwn && revocation(row)],
  });
  root.append(
    pageHeader(
      [
        element("h1", {}, "Account"),
        element("p", { class: "soft" }, "Signed in as ", element("bdi", {}, plain(whoText()))),
      ],
      deeds(
        [
          { name: "Change password", ask: () => change(api) },
          { name: "Sign out", act: () => signOut(api) },
        ],
        true,
      ),
    ),
    card(title, list.element),
    ownWays(api),
  );

  function draw(sessions) {
    if (!sessions) return;
    title.textContent = count(sessions.length, "active session");
    list.update(
      sessions.map((session) => ({
        id: session.ID,
        browser: session.Browser,
        address: session.Address ?? "",
        created: timeOf(session.MadeAt, Date.now()),
        used: session.UsedAt,
        isOwn: session.Present,
      })),
    );
  }

  const revocation = ({ id, browser }) => ({
    name: "Revoke",
    of: browser,
    danger: true,
    ask: () => ({
      plan: () => ({
        will: "This session and its open terminals will be closed within a second.",
        name: "Revoke session",
        danger: true,
      }),
      act: () => api.remove(`/shoal/sessions/${id}`).then(asking.again),
    }),
  });

  const asking = createAsking(() => api.get("/shoal/sessions"), EVERY, draw);
  return asking.end;
}

const day = (time) => new Date(time).toLocaleDateString("en", { day: "numeric", month: "short" });

/**
 * Ask for the present password and a new one. Browsers offer to keep the latter, under the name in the form.
 */
function change(api) {
  const name = element("input", { value: ownName, autocomplete: "username", hidden: true });
  const before = element("input", { type: "password", name: "password", autocomplete: "current-password" });
  const after = element("input", {
    type: "password",
    name: "new",
    autocomplete: "new-password",
    minlength: SHORTEST,
  });
  return {
    fields: [
      name,
      element("label", {}, "Current password", before),
      element("label", {}, "New password", after),
    ],
    plan: () => ({
      will:
        after.value.length < SHORTEST
          ? `Use at least ${SHORTEST} characters, such as a four-word passphrase.`
          : "All your other sessions will be signed out.",
      name: after.value.length >= SHORTEST && "Update password",
    }),
    act: () =>
      api.post("/password", { Password: before.value, New: after.value }).then(() => "Password updated."),
  };
}
