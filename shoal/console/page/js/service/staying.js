// Keeps new tasks on the node that has their data. A volume that is not sticky stays where it is, and a task
// that is replaced may start on any node: there the volume is empty. So the page gives such volumes a home
// before the change.

import { path } from "../api.js";
import { element } from "../dom.js";
import { isAdmin } from "../rights.js";
import { nameOf } from "../nodes/standing.js";
import { plain, series } from "../words.js";
import { homesOf, unlabelled } from "./data.js";

/** True if a node meets a constraint, as far as the page can tell. */
function meets(node, constraint) {
  const [, of, label, operator, wanted] =
    constraint.match(/^\s*node\.(id|hostname|role|labels\.(\S+?))\s*(==|!=)\s*(.*?)\s*$/i) ?? [];
  if (!of) return true;
  const has = label
    ? node.Spec.Labels?.[label]
    : { id: node.ID, hostname: nameOf(node), role: node.Spec.Role }[of.toLowerCase()];
  return (operator === "==") === (has?.toLowerCase() === wanted.toLowerCase());
}

/** True if a new task of the service could start on another node than its data is on. Pure. */
export function couldMove({ services, nodes }, id) {
  const spec = services.get(id)?.Spec;
  const constraints = spec?.TaskTemplate?.Placement?.Constraints ?? [];
  const places = [...nodes.values()].filter(
    (node) =>
      node.Status.State === "ready" &&
      node.Spec.Availability === "active" &&
      constraints.every((one) => meets(node, one)),
  );
  return unlabelled(spec).length > 0 && places.length > 1;
}

/**
 * Return {field, isSafe(), says(), keep()} for services whose tasks are replaced. `keep()` gives their
 * volumes a home, if the user wants that. `renew()`: called when it is known which volumes have none.
 */
export function createStaying({ api, now, ids, renew }) {
  const moving = ids.filter((id) => couldMove(now(), id));
  const box = element("input", { type: "checkbox", checked: true, onchange: () => renew() });
  const text = element("span");
  const field = element("label", { hidden: true }, box, text);
  let loose = moving.map((id) => ({ id, volumes: [] }));
  let isKnown = !moving.length;
  let looked;

  const homeOf = ({ id }) => {
    const homes = [...homesOf(now(), id)];
    return homes.length === 1 ? homes[0] : undefined;
  };
  const named = (list) => plain(series(list.map(({ id }) => now().services.get(id)?.Spec.Name ?? id)));
  const kept = () => loose.filter(homeOf);
  const left = () => (box.checked && isAdmin ? loose.filter((one) => !homeOf(one)) : loose);

  async function look() {
    const volumes = await api.get("/shoal/volumes");
    const looseOf = (id) =>
      volumes
        .filter(
          ({ Home: home, Note: note, Tasks: tasks = [] }) =>
            !home && note === "not sticky" && tasks.some((task) => task.ServiceID === id),
        )
        .map(({ Name: name }) => name);
    loose = moving.map((id) => ({ id, volumes: looseOf(id) })).filter((one) => one.volumes.length);
  }

  const says = () =>
    isKnown && left().length
      ? `${named(left())} may start on another node without ${left().length === 1 ? "its" : "their"} data.`
      : "";

  if (moving.length) {
    looked = look()
      .catch(() => {})
      .finally(() => {
        isKnown = true;
        field.hidden = !kept().length || !isAdmin;
        text.textContent =
          ` Pin ${named(kept())} to ` +
          `${kept().length === 1 ? "the node with its" : "the nodes with their"} data`;
        renew();
      });
  }
  return {
    field,
    isSafe: () => isKnown && !left().length,
    says,
    async keep() {
      if (!isKnown) {
        await looked;
        // A quick user has not read this yet.
        if (says()) throw new Error(`No changes were made. ${says()}`);
      }
      for (const one of box.checked && isAdmin ? kept() : []) {
        for (const volume of one.volumes) {
          await api.post(path`/shoal/volumes/${volume}/home?node=${homeOf(one)}`);
        }
      }
    },
  };
}
