// What this person may do: with --read-only nothing, as a member of a team only in the team's own stacks. So
// the page offers no button that the managers would refuse, and no page that this person cannot see.

import { series } from "./words.js";

const { changes, person, place } = document.documentElement.dataset;
const LABEL = "com.docker.stack.namespace";
/** From `GET /shoal/whoami`. */
const who = person ? JSON.parse(person) : {};
export const teams = who.Teams ?? [];
const roleIn = (team) => team.Members?.[who.Name] ?? "view";

export const ownName = who.Name;
/** True for the console that the swarm serves itself, to which people sign in. False for `shoal console`. */
export const isOfSwarm = place === "swarm";
/** False for members of teams, who see only their own stacks. */
export const seesAll = who.Administrator !== false;
/** True if this person may change nodes, volumes and everything else. */
export const isAdmin = changes !== "no" && seesAll;
/** The stacks that a member of teams may change, and make. Names can have wildcards. */
export const ownStacks = teams.filter((team) => roleIn(team) !== "view").flatMap((team) => team.Stacks);
/** The names of the teams whose members this person may manage as a lead. */
export const ledTeams = teams.filter((team) => roleIn(team) === "lead").map((team) => team.Name);
const own = ownStacks.map(matcher);
/** False if no button changes the swarm. */
export const mayChange = isAdmin || (changes !== "no" && own.length > 0);
/** Why not. */
export const whyNot = changes === "no" ? "In read-only mode" : "With the view role";

/** A team's stack may have a pattern, such as shop-*. */
export function matcher(pattern) {
  return new RegExp(
    `^${pattern
      .replace(/[$()+.[\\\]^{|}]/g, "\\$&")
      .replaceAll("*", ".*")
      .replaceAll("?", ".")}$`,
  );
}

/**
 * Return whether an answer is about what nodes have and do. The daemon only gives it to administrators, so it
 * is not asked for others. Volumes are not meant: members have those of their stacks. Pure.
 */
export const isOfNodes = (path) =>
  /^\/shoal\/(usage|load|nodes\/[^/]+\/(?!volumes$|system\/df\b))/.test(path);

/** Return whether a stack is one of those with this team's patterns. Pure. */
export const isIn = (patterns, { Name: name = "", Labels: labels } = {}) => {
  const words = name.split("_");
  const stacks = labels?.[LABEL] ? [labels[LABEL]] : words.map((_, at) => words.slice(0, at + 1).join("_"));
  return stacks.some((stack) => patterns.some((one) => one.test(stack)));
};

/** True if this person may change an object with this spec. */
export const mayDeploy = (spec) => isAdmin || (mayChange && isIn(own, spec));
export const mayDeployStack = (name) => mayDeploy({ Labels: { [LABEL]: name } });

/** True if this person may send this request. `services`: a Map by ID. */
export function maySend(path, services) {
  const [, id] = path.match(/^(?:\/shoal)?\/services\/([^/?]+)/) ?? [];
  return isAdmin || (id !== undefined && mayDeploy(services.get(id)?.Spec));
}

/**
 * Return such as "ann, deploy in shop" or "eve, admin". For `shoal console`, an administrator is only a name.
 */
export const whoText = () =>
  [who.Name, seesAll ? isOfSwarm && "admin" : series(teams.map((team) => `${roleIn(team)} in ${team.Name}`))]
    .filter(Boolean)
    .join(", ");
