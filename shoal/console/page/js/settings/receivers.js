// The table of notification receivers. Receiver URLs contain credentials, so new ones are stored as secrets,
// and those that were set from the CLI are shown by host only.

import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { NEW_SECRET } from "../forms/secrets.js";
import { isAdmin } from "../rights.js";
import { createTable } from "../ui/table.js";
import { plain, sentence } from "../words.js";
import { updateLabels } from "./labels.js";
import { createSecretField } from "./secret_field.js";
import { locateError } from "./sections.js";

/**
 * @typedef {import("./labels.js").Labels} Labels
 * @typedef {{address: string, events: string[]}} Receiver Without events, the default events apply.
 */

const NOTIFY = "io.shoal.notify";
const SECRET_PREFIX = "secret:";
/** @type {Record<string, string>} */
const EVENTS = {
  problems: "Problems",
  soon: "Predicted problems",
  nodes: "Node problems",
  deploys: "Service updates",
};
const DEFAULT_EVENTS = ["problems", "soon"];
const ADDRESS = { key: "notify", label: "Secret with the receiver URL" };
const NEW_ADDRESS = {
  name: "notify-url",
  /** The table shows only the secret's name, so that has the end of the host's, which is no credential. */
  getName(/** @type {string} */ url) {
    const host = describeReceiver(url).match(/:\/\/([a-z0-9.-]{0,200}[a-z0-9])(:\d+)?$/i)?.[1];
    return host && `notify-${/^[\d.]+$/.test(host) ? host : host.split(".").slice(-2).join(".").slice(-48)}`;
  },
  label: "Receiver URL",
  placeholder: "https://HOST/PATH",
};

/**
 * Parse the label's space-separated `[EVENT,...=]ADDRESS` entries. An address can also contain "=".
 * @param {Labels} labels
 * @returns {Receiver[]}
 */
export const parseReceivers = (labels) =>
  (labels[NOTIFY]?.match(/\S+/g) ?? []).map((entry) => {
    const [, events, address = entry] = entry.match(/^([^:=]*)=(.*)$/) ?? [];
    return { address, events: events?.split(",") ?? [] };
  });

/**
 * Return the label with a receiver added or changed, or with it removed if `events` is undefined.
 * @param {Labels} labels
 * @param {string} address
 * @param {string[] | undefined} events
 * @returns {Labels}
 */
export function withReceiver(labels, address, events) {
  const receivers = new Map(parseReceivers(labels).map((receiver) => [receiver.address, receiver.events]));
  if (events) receivers.set(address, String(events) === String(DEFAULT_EVENTS) ? [] : events);
  else receivers.delete(address);
  const entries = [...receivers].map(([url, names]) => (names.length ? `${names.join(",")}=${url}` : url));
  return { [NOTIFY]: entries.join(" ") };
}

/**
 * Return a receiver's name without its credentials, path and query.
 * @param {string} address
 */
export function describeReceiver(address) {
  if (address.startsWith(SECRET_PREFIX)) return `Secret ${address.slice(SECRET_PREFIX.length)}`;
  const [, scheme, host] = address.match(/^([\w+]+):\/\/(?:[^/?#]*@)?([^/?#]*)/) ?? [];
  return host ? `${scheme}://${host}` : "Invalid URL";
}

/** @param {string[]} selected */
function createEventPicker(selected) {
  /** @type {HTMLInputElement[]} */
  const boxes = Object.keys(EVENTS).map((value) =>
    element("input", { type: "checkbox", value, checked: selected.includes(value) }),
  );
  return {
    element: element(
      "fieldset",
      { class: "choices" },
      element("legend", {}, "Events"),
      boxes.map((box) => element("label", {}, box, EVENTS[box.value])),
    ),
    read: () => boxes.filter((box) => box.checked).map((box) => box.value),
  };
}

/** @param {Receiver} receiver */
const eventsOf = ({ events }) => (events.length ? events : DEFAULT_EVENTS);

/** @param {{api: any, model: any, onSaved: (labels: Labels) => void}} options */
export function createReceivers({ api, model, onSaved }) {
  const table = createTable({
    label: "Receivers",
    keyOf: (/** @type {Receiver} */ { address }) => address,
    columns: [
      { key: "receiver", title: "Receiver", cell: ({ address }) => plain(describeReceiver(address)) },
      {
        key: "events",
        title: "Events",
        cell: (receiver) =>
          plain(
            eventsOf(receiver)
              .map((event) => EVENTS[event] ?? event)
              .join(", "),
          ),
      },
    ],
    actions: isAdmin ? rowActions : undefined,
  });
  const empty = element("p", { class: "soft" }, "No receivers are configured.");
  const results = element("div", { class: "test-results", role: "status" });
  const actions = deeds(
    [
      { name: "Add receiver", main: true, ask: askToAdd },
      { name: "Send test notification", act: sendTest },
    ],
    isAdmin,
  );

  /**
   * @param {string} address
   * @param {string[] | undefined} events
   * @param {import("./labels.js").NewSecret[]} [secrets]
   */
  async function save(address, events, secrets) {
    const { labels } = await updateLabels(
      api,
      (current) => withReceiver(current, address, events),
      secrets,
    ).catch((error) => Promise.reject(new Error(locateError(error.message, [ADDRESS]).message)));
    results.replaceChildren();
    load(labels);
    onSaved(labels);
  }

  /**
   * @param {ReturnType<typeof createEventPicker>} picker
   * @param {string} name
   */
  const planEvents = (picker, name, will = "") =>
    picker.read().length ? { will, name } : { will: "Select at least one event." };

  function askToAdd() {
    const secret = createSecretField(ADDRESS, NEW_ADDRESS, model, false);
    const picker = createEventPicker(DEFAULT_EVENTS);
    secret.reset(NEW_SECRET);
    return {
      fields: [secret.element, picker.element],
      plan: () => planEvents(picker, "Add", "The receiver is immediately notified of all active alerts."),
      async act() {
        const created = secret.getNewSecret();
        await save(
          SECRET_PREFIX + (created?.name ?? secret.control.value),
          picker.read(),
          created && [created],
        );
      },
    };
  }

  /**
   * @param {Receiver} receiver
   * @param {() => Receiver} current
   */
  function rowActions({ address }, current) {
    const of = describeReceiver(address);
    const askToEdit = () => {
      const picker = createEventPicker(eventsOf(current()));
      return {
        fields: [picker.element],
        plan: () => planEvents(picker, "Save"),
        act: () => save(address, picker.read()),
      };
    };
    const kept = address.startsWith(SECRET_PREFIX) ? " Its secret is retained." : "";
    const askToRemove = () => ({
      plan: () => ({
        will: `This receiver will no longer be notified.${kept}`,
        name: "Remove receiver",
        danger: true,
      }),
      act: () => save(address, undefined),
    });
    return [
      { name: "Edit", of, ask: askToEdit },
      { name: "Remove", of, danger: true, ask: askToRemove },
    ];
  }

  async function sendTest() {
    results.replaceChildren();
    /** @type {{Receivers: {Receiver: string, Taken: boolean, Answer: string}[]}} */
    const { Receivers: deliveries } = await api.post("/shoal/notify-test", {});
    results.replaceChildren(
      ...deliveries.map(({ Receiver, Taken, Answer }) =>
        element(
          "p",
          { class: !Taken && "failed" },
          plain(sentence(`${Taken ? "delivered to" : "cannot deliver to"} ${Receiver}: ${Answer}`)),
        ),
      ),
    );
  }

  /** @param {Labels} labels */
  function load(labels) {
    const receivers = parseReceivers(labels);
    table.update(receivers);
    empty.hidden = receivers.length > 0;
    const testButton = actions.querySelector("[data-at-once]");
    if (testButton) testButton.hidden = !receivers.length;
  }

  /** @type {HTMLElement} */
  const root = element("div", {}, table.element, empty, actions, results);
  return { element: root, load };
}
