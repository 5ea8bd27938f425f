// How the signed-in person can sign in without a password: their passkeys, and their company's account.

import { deeds } from "./deeds.js";
import { element } from "./dom.js";
import { plain } from "./words.js";
import { timeColumn, timeOf } from "./ui/cells.js";
import { card } from "./ui/layout.js";
import { createTable } from "./ui/table.js";

const OWN = "/shoal/account/passkeys";

/** Return the part of the page. */
export function ownWays(api) {
  const list = createTable({
    label: "Passkeys",
    columns: [
      {
        key: "name",
        title: "Passkey",
        sortBy: (row) => row.name,
        cell: (row) => element("b", {}, plain(row.name)),
      },
      timeColumn("added", "Added"),
    ],
    keyOf: (row) => row.id,
    actions: (row) => [removal(row)],
  });
  const buttons = element("div");
  const draw = (passkeys) =>
    list.update(
      passkeys.map((one) => ({ id: one.ID, name: one.Name, added: timeOf(one.MadeAt, Date.now()) })),
    );
  const again = () => api.get(OWN).then(draw, () => {});

  function removal({ id, name }) {
    return {
      name: "Remove",
      danger: true,
      of: name,
      ask: () => ({
        plan: () => ({
          will: "Sessions that used this passkey will be signed out.",
          name: "Remove passkey",
          danger: true,
        }),
        act: () => api.remove(`${OWN}/${id}`).then(again),
      }),
    };
  }

  async function add() {
    // The page for signing in has the same module, for everybody.
    const { create } = await import("/enter/passkeys.js");
    const question = await api.post(`${OWN}/begin`);
    const answer = await create(question).catch((error) => {
      throw error.name === "InvalidStateError"
        ? new Error("This device already has a passkey.")
        : new Error("The passkey was not created.");
    });
    await api.post(OWN, { Answer: answer, Browser: navigator.userAgent });
    await again();
  }

  const adding = "PublicKeyCredential" in globalThis && { name: "Add passkey", act: add };
  buttons.append(deeds([adding], true));
  // Not by `api`: this address belongs to the pages for signing in, and not to the daemon's API.
  fetch("/enter/ways")
    .then((answer) => answer.json())
    .then(({ Provider: provider }) => {
      const connect = () => location.assign("/enter/company?connect&to=/account");
      if (provider) {
        buttons.replaceChildren(deeds([adding, { name: `Connect ${provider.Name}`, act: connect }], true));
      }
    })
    .catch(() => {});
  again();
  return card("Passwordless sign-in", list.element, buttons);
}
