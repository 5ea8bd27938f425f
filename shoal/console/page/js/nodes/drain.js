// Formats the managers' preview of a drain, or of another change of a node.

import { element } from "../dom.js";
import { few, plain, sentence } from "../words.js";
import { picture } from "../map/panel.js";
import { taskName } from "../model.js";

/** Number of nodes that are listed by name. */
const NODES = 6;

/**
 * Return [{names, does, reason, waits}], the worst first, and {down, away, fewer}: the services that would
 * stay unavailable, be so meanwhile, or have fewer tasks. `nameOf(task)`: the name that the page uses. Pure.
 */
export function drainOf({ Tasks: tasks, Services: services = [] }, nameOf = (task) => task.Name) {
  const of = (outcome) => tasks.filter((task) => task.Outcome === outcome);
  const named = (list) => list.map(nameOf);
  const ending = new Set(of("ends").map((task) => task.ServiceID));
  const moving = new Set(of("moves").map((task) => task.ServiceID));
  const isSimple = (task) => !task.Reason && !task.LeftData?.length && task.State !== "pending";
  const others = Map.groupBy(
    of("moves").filter((task) => !isSimple(task)),
    (task) => JSON.stringify([task.Node, task.Reason, task.LeftData, task.State === "pending"]),
  );
  const unavailable = services.filter((service) => service.Away);
  const moves = [...Map.groupBy(of("moves").filter(isSimple), (task) => task.Node)].sort(
    ([, one], [, other]) => other.length - one.length,
  );
  const rest = moves.slice(NODES).flatMap(([, list]) => list);
  const stuck = (outcome, does) =>
    [...Map.groupBy(of(outcome), (task) => task.Reason)].map(([reason, list]) => ({
      names: named(list),
      does: does[list.length === 1 ? 0 : 1],
      reason,
      waits: true,
    }));
  return {
    lines: [
      ...stuck("held", [
        "will keep running until its disruption budget allows it to stop",
        "will keep running until their disruption budget allows them to stop",
      ]),
      ...stuck("finishes", [
        "will keep running until its job has finished",
        "will keep running until their jobs have finished",
      ]),
      ...stuck("waits", [
        "will stop, and its replacement will stay pending",
        "will stop, and their replacements will stay pending",
      ]),
      ...stuck("stays", [
        "will stay because no other node can run it",
        "will stay because no other node can run them",
      ]),
      ...[...others.values()].map((list) => {
        const [{ Node: node, Reason: reason, LeftData: left = [], State: state }] = list;
        return {
          names: named(list),
          does:
            `${state === "pending" ? "will start on" : "will move to"} ${node}` +
            (left.length ? ` without the data in ${few(left)}` : ""),
          reason,
          waits: left.length > 0,
        };
      }),
      ...moves.slice(0, NODES).map(([node, list]) => ({
        names: named(list),
        does: `will move to ${node}`,
      })),
      ...(rest.length ? [{ names: named(rest), does: "will move to other nodes" }] : []),
      ...(of("ends").length
        ? [
            {
              names: named(of("ends")),
              does:
                of("ends").length === 1
                  ? "will stop without a replacement (global service)"
                  : "will stop without replacements (global services)",
            },
          ]
        : []),
    ],
    down: unavailable.filter((service) => !moving.has(service.ID)).map((service) => service.Name),
    away: unavailable.filter((service) => moving.has(service.ID)).map((service) => service.Name),
    fewer: services
      .filter(
        (service) => !service.Away && !ending.has(service.ID) && service.LeastTasks < service.RunningTasks,
      )
      .map((service) => `${service.LeastTasks} of ${service.RunningTasks} ${service.Name} tasks`),
  };
}

/** True if a task would stay down, be interrupted, or start without its data. */
export const isRisky = ({ Tasks: tasks }) =>
  tasks.some((task) => task.Outcome === "waits" || task.InterruptsJob || task.LeftData?.length > 0);

export const warn = (text, state = "waits") =>
  element("span", { class: "line" }, picture(state), element("b", {}, `${plain(text)} `));

export function drawEffects(answer, now) {
  const { lines, down, away, fewer } = drainOf(answer, ({ ID: id, Name: name }) =>
    now.tasks.has(id) ? taskName(now, now.tasks.get(id)) : name,
  );
  const jobs = answer.Tasks.filter((task) => task.InterruptsJob).map((task) => task.Name);
  return [
    jobs.length > 0 && warn(`This interrupts unfinished jobs: ${few(jobs)}.`),
    ...lines.map(({ names, does, reason, waits }) =>
      element(
        "span",
        { class: "line" },
        waits && picture("waits"),
        element("b", {}, plain(few(names))),
        ` ${plain(does)}.`,
        reason && element("span", { class: "soft" }, ` ${plain(sentence(reason))}`),
      ),
    ),
    down.length > 0 && warn(`${few(down)} will be unavailable until a node can run the tasks.`, "stops"),
    away.length > 0 && warn(`${few(away)} will be temporarily unavailable.`, "stops"),
    fewer.length > 0 &&
      element("span", { class: "line soft" }, `${plain(few(fewer, 4))} will stay available.`),
  ].filter(Boolean);
}

/** Return a line for each destination of the node's data, and for each reason why other data stays. */
export function drawCopies({ Copies: copies = [] }) {
  const groups = Map.groupBy(copies, (copy) => JSON.stringify([copy.Node, copy.Reason]));
  return [...groups.values()].map((list) => {
    const [{ Node: node, Reason: reason }] = list;
    const names = few(list.map((copy) => copy.Description));
    return element(
      "span",
      { class: "line copies" },
      reason && picture("waits"),
      plain(node ? `Data that moves to ${node}: ${names}. ` : `Data that stays on this node: ${names}. `),
      reason && element("span", { class: "soft" }, `${plain(sentence(reason))} `),
    );
  });
}
