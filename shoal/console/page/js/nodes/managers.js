// Describes the state of the managers, and how many of them may fail. Pure.

import { count, series } from "../words.js";
import { inOrder, nameOf } from "./standing.js";

/** Return {rows, text, alarm}. A row is {id, name, node, state, address, behind}. */
export function managersOf(nodes) {
  const managers = inOrder([...nodes].filter((node) => node.ManagerStatus));
  const rows = managers.map((node) => {
    const { Leader: leads, Reachability: reached, Addr: address } = node.ManagerStatus;
    return {
      id: node.ID,
      name: nameOf(node),
      address,
      state: reached !== "reachable" ? "unheard" : leads ? "leads" : "follows",
      behind: node.Shoal?.EntriesBehind,
    };
  });
  return { rows, ...standing(rows) };
}

function standing(rows) {
  const away = rows.filter((row) => row.state === "unheard");
  const quorum = Math.floor(rows.length / 2) + 1;
  const spare = rows.length - away.length - quorum;
  const leader = rows.find((row) => row.state === "leads");
  const leads = leader ? `${leader.name} is the leader. ` : "";
  if (rows.length === 1) {
    return {
      alarm: false,
      text:
        "The cluster has a single manager. If it goes down, tasks keep running, but you cannot make " +
        "changes. Use three managers to tolerate one failure.",
    };
  }
  const missing = away.length
    ? `${series(away.map((row) => row.name))} ${away.length === 1 ? "is" : "are"} unreachable. `
    : "All managers are reachable. ";
  const left =
    spare > 0
      ? `The cluster can tolerate ${count(spare, away.length ? "more failure" : "failure")}`
      : away.length
        ? "The cluster cannot tolerate another failure"
        : "The cluster cannot tolerate any failures";
  return {
    alarm: away.length > 0,
    text: `${leads}${missing}${left}: quorum requires ${quorum} of ${count(rows.length, "manager")}.`,
  };
}

/** Return the number of managers, including those that do not answer. */
export const numberOf = ({ nodes }) =>
  [...nodes.values()].filter((node) => node.Spec.Role === "manager").length;

/** Return a sentence such as "3 managers and tolerate 1 failure". Pure. */
export function spare(managers) {
  const most = Math.floor((managers - 1) / 2);
  const number = count(managers, "manager");
  if (managers === 1) return `${number}, a single point of failure`;
  return `${number} and ${most ? `tolerate ${count(most, "failure")}` : "no fault tolerance"}`;
}

/** Return "up to date" or "1,200 entries behind"; empty if unknown. */
export const behindText = (behind) =>
  behind === undefined ? "" : behind > 20 ? `${count(behind, "entry", "entries")} behind` : "up to date";

/**
 * Return the managers through which the swarm can be reached while the daemon `name` is away: [{name,
 * address, command}], the leader first.
 */
export function othersThan(name, nodes) {
  const { rows } = managersOf(nodes.values());
  const others = rows.filter(
    (row) => row.name !== name && row.state !== "unheard" && nodes.get(row.id).Status.State === "ready",
  );
  return others
    .sort((one, other) => (other.state === "leads") - (one.state === "leads"))
    .map(({ id, name }) => {
      const address = nodes.get(id).Shoal?.WireGuard?.ExternalAddr ?? nodes.get(id).Status.Addr;
      const host = address?.includes(":") ? `[${address}]` : address || name;
      return { name, address, command: `shoal -H ssh://${host} console` };
    });
}
