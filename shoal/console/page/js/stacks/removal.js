// The form that removes a stack. It names everything that is deleted, and everything that stays.

import { path } from "../api.js";
import { BACK, offerBack } from "../back.js";
import { element } from "../dom.js";
import { textInput } from "../forms/fields.js";
import { tilesOf } from "../map/tiles.js";
import { isAdmin } from "../rights.js";
import { bytes, count, plain, sentence, series } from "../words.js";
import { LABEL, othersOf, stacksOf } from "./stacks.js";

/**
 * @typedef {object} Data What outlives the stack's services, apart from its secrets and configs.
 * @property {{name: string, node: string, size: number}[]} [volumes]
 * @property {string[]} [stored]
 * @property {string[]} [warnings]
 * @property {{text: string}} [refusal]
 */

/**
 * Return the form for `deeds`.
 * @param {{api: any, model: any, go: (address: string) => void, name: string, isSynced: boolean}} context
 * @param {() => void} onChange
 */
export function createRemovalForm({ api, model, go, name, isSynced }, onChange) {
  const typed = textInput({ required: true, "aria-label": "Type the stack name to confirm" });
  /** @type {HTMLInputElement} */
  const withData = element("input", { type: "checkbox" });
  const choice = element("label", { hidden: true }, withData, " Also remove its data");
  /** @type {Data | undefined} */
  let data;
  api
    .post("/stacks/data", { stack: name, volumes: isAdmin })
    .catch((/** @type {Error} */ error) => ({ refusal: { text: error.message } }))
    .then((/** @type {Data} */ answer) => {
      data = answer;
      onChange();
    });

  /** @returns {[string, string[]][]} */
  const listObjects = () => /** @type {any} */ (othersOf(model.now, name));

  /** @param {Data} data */
  const listData = ({ volumes = [], stored = [] }) => [
    ...volumes.map(
      (one) => `volume ${one.name} on ${one.node}${one.size > 0 ? ` (${bytes(one.size)})` : ""}`,
    ),
    ...listObjects()
      .filter(([kind]) => kind !== "networks")
      .flatMap(([kind, names]) => names.map((one) => `${kind.slice(0, -1)} ${one}`)),
    ...(stored.length ? [`stored ${stored.length > 1 ? "variables" : "variable"} ${series(stored)}`] : []),
  ];

  function plan() {
    if (!data) return { will: "Loading preview…" };
    /** @type {{tiles: unknown[]}[]} */
    const services = stacksOf(model.now, tilesOf(model.now)).find((one) => one.name === name)?.services ?? [];
    const tasks = services.reduce((sum, service) => sum + service.tiles.length, 0);
    const networks = listObjects().find(([kind]) => kind === "networks")?.[1] ?? [];
    const parts = [
      services.length && count(services.length, "service"),
      tasks && count(tasks, "task"),
      networks.length && count(networks.length, "network"),
    ].filter(Boolean);
    const items = listData(data);
    if (!parts.length && !items.length && !isSynced) return { will: "This stack has already been removed." };
    choice.hidden = !items.length;
    const hasEffect = withData.checked || parts.length > 0 || isSynced;
    const lines = [
      parts.length > 0 && `This removes ${series(parts)}.`,
      isSynced && "The stack will be disconnected from its repository.",
      items.length > 0 &&
        (withData.checked ? "Also removed permanently:" : "Retained for a new stack with the same name:"),
      items.length > 0 &&
        element(
          "ul",
          { class: "removal-list" },
          items.map((item) => element("li", {}, plain(item))),
        ),
      !isAdmin && "Its volumes are retained. Only an administrator can remove them.",
      withData.checked && Boolean(data.volumes?.length) && "Volume backups are retained.",
      data.refusal &&
        plain(
          `Its volumes and stored variables are retained, and cannot be listed. ${sentence(data.refusal.text)}`,
        ),
      ...(data.warnings ?? []).map((warning) => plain(sentence(warning))),
      !withData.checked && parts.length > 0 && BACK,
    ];
    const isConfirmed = hasEffect && [name, plain(name)].includes(typed.value.trim());
    return {
      will: lines.filter(Boolean).map((line) => element("div", {}, line, " ")),
      name: isConfirmed && `Remove ${name}${withData.checked ? " and its data" : ""}`,
      danger: true,
    };
  }

  async function act() {
    const volumes = data?.volumes?.map((volume) => volume.name);
    const { refusal, removed, warnings } = withData.checked
      ? await api.post("/stacks/remove", { stack: name, whole: true, volumes, stored: data?.stored })
      : await removeWithUndo(api, name, listObjects());
    if (refusal || !removed) throw new Error(refusal?.text ?? warnings.join(" "));
    go("/stacks");
  }

  return { fields: [element("label", {}, "Type the stack name to confirm", typed), choice], plan, act };
}

/**
 * Remove the services and networks, and offer to create them again.
 * @param {any} api
 * @param {string} name
 * @param {[string, string[]][]} objects
 */
async function removeWithUndo(api, name, objects) {
  const before = await fetchParts(api, name);
  const stored =
    before.services.length > 0 &&
    (await api.get(`${path`/shoal/stacks/${name}/file`}?services=true`).catch(() => null));
  const result = await api.post("/stacks/remove", { stack: name });
  const after = await fetchParts(api, name).catch(() => ({ services: [], networks: [] }));
  const left = new Set([...after.services, ...after.networks].map((one) => one.ID ?? one.Id));
  const services = before.services.filter((one) => !left.has(one.ID));
  const networks = before.networks.filter((one) => !left.has(one.Id));
  if (services.length || networks.length) {
    const file = stored && !stored.Written ? stored : null;
    const present = Object.fromEntries(objects.map(([kind, names]) => [kind.slice(0, -1), names]));
    await offerBack(api, { name, address: path`/stacks/${name}`, services, networks, file, present });
  }
  return result;
}

/**
 * @param {any} api
 * @param {string} name
 * @returns {Promise<{services: any[], networks: any[]}>}
 */
async function fetchParts(api, name) {
  /** @type {any[][]} */
  const [services, networks] = await Promise.all([api.get("/services"), api.get("/networks")]);
  return {
    services: services.filter((one) => one.Spec.Labels?.[LABEL] === name),
    networks: networks.filter((one) => one.Labels?.[LABEL] === name),
  };
}
