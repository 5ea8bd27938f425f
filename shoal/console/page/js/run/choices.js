// Defaults and validation for the application form. Pure.

import { FieldError } from "../forms/fields.js";
import { secretNames } from "../forms/secrets.js";
import { inOrder, nameOf } from "../nodes/standing.js";
import { matcher } from "../rights.js";
import { betterName, LABEL } from "../stacks/stacks.js";
import { getConnection, listServices, PASSWORD_SECRET } from "./templates.js";

/**
 * @typedef {import("./templates.js").Values} Values
 * @typedef {Record<"nodes" | "services" | "tasks" | "secrets", Map<string, any>>} Cluster
 * @typedef {{Name: string, Home?: {NodeID: string} | null}} Volume
 */

const VARIABLE_NAME = /^[A-Za-z_][\w.-]*$/;
const SECRET_NAME = /^[A-Za-z0-9]([\w.-]*[A-Za-z0-9])?$/;

/**
 * Return the first port from 8080 that no service publishes.
 * @param {Map<string, {Endpoint?: {Ports?: {PublishedPort: number}[]}}>} services
 */
export function freePort(services) {
  const taken = new Set(
    [...services.values()].flatMap(({ Endpoint }) => Endpoint?.Ports ?? []).map((port) => port.PublishedPort),
  );
  let port = 8080;
  while (taken.has(port)) port++;
  return port;
}

/** @param {any} node */
export const isSchedulable = (node) => node.Status.State === "ready" && node.Spec.Availability === "active";

/**
 * Return the ID of the node that keeps the stack together, or "" to leave placement to the scheduler.
 *
 * A single service needs no constraint: its sticky volume pins it, and can still be moved. For several
 * services, the node with data from a previous stack of this name wins, and then the one with the fewest tasks.
 * @param {Values} values
 * @param {Cluster} cluster
 * @param {Volume[]} volumes
 * @returns {string}
 */
export function defaultNode(values, cluster, volumes) {
  const services = listServices(values);
  if (services.length < 2) return "";
  for (const { volume } of services.toReversed()) {
    const primary = volumes.find(({ Name }) => Name === `${values.name}_${volume}`)?.Home?.NodeID;
    if (primary && cluster.nodes.has(primary)) return primary;
  }
  const running = [...cluster.tasks.values()].filter((task) => task.desired === "running");
  const tasksByNode = Map.groupBy(running, (task) => task.node);
  const load = (/** @type {any} */ node) => tasksByNode.get(node.ID)?.length ?? 0;
  /** @type {any[]} */
  const candidates = inOrder(cluster.nodes.values()).filter(isSchedulable);
  return candidates.sort((a, b) => load(a) - load(b))[0]?.ID ?? "";
}

/**
 * Return the placement constraint for a node. It uses the hostname, unless another node has the same one.
 * @param {string} id
 * @param {Cluster} cluster
 */
export function nodeConstraint(id, { nodes }) {
  if (!id) return undefined;
  const hostname = nodes.get(id)?.Description?.Hostname;
  const isUnique = [...nodes.values()].filter((node) => nameOf(node) === hostname).length === 1;
  return isUnique ? `node.hostname == ${hostname}` : `node.id == ${id}`;
}

/**
 * Return the limits that every service must set, because its team has a quota but no default. While the name
 * matches no team, all of the user's teams count.
 * @param {string} stack
 * @param {any[]} teams
 */
export function requiredLimits(stack, teams) {
  const owners = teams.filter(({ Stacks }) =>
    Stacks.some((/** @type {string} */ pattern) => matcher(pattern).test(stack)),
  );
  const isRequired = (/** @type {string} */ resource) =>
    (owners.length ? owners : teams).some(
      (team) => team[`Limit${resource}`] && !team[`DefaultLimit${resource}`],
    );
  return [...(isRequired("CPU") ? ["cpus"] : []), ...(isRequired("Memory") ? ["memory"] : [])];
}

/**
 * @param {string} name
 * @param {Cluster} cluster
 */
export const stackExists = (name, { services }) =>
  [...services.values()].some(({ Spec }) => Spec.Labels?.[LABEL] === name);

/**
 * Throw a FieldError if a new stack cannot have this name.
 * @param {string} name
 * @param {Cluster} cluster
 */
export function validateName(name, cluster) {
  if (!name) throw new FieldError("name", "Name is required.");
  const better = betterName(name);
  if (better !== undefined) {
    throw new FieldError("name", `Names cannot contain spaces or quotes${better && `. Try ${better}`}.`);
  }
  // Services and networks add a suffix, and their names are limited to 63 characters.
  if (!/^[a-z0-9][\w-]{0,49}$/i.test(name)) {
    throw new FieldError("name", "Use up to 50 letters, digits, - and _, and start with a letter or digit.");
  }
  if (stackExists(name, cluster)) {
    throw new FieldError(
      "name",
      `Stack ${name} already exists. Choose a different name, or edit the existing stack.`,
    );
  }
}

/**
 * Throw a FieldError for the first value that would produce an invalid or misleading stack file.
 * @param {Values} values
 * @param {Cluster} cluster
 */
export function validateValues(values, cluster) {
  const { image, port, host, directory, urlVariable } = values;
  if (image === "") throw new FieldError("image", "Image is required.");
  if (port && !(/^\d+$/.test(port) && Number(port) >= 1 && Number(port) <= 65535)) {
    throw new FieldError("port", "Enter a port number from 1 to 65535.");
  }
  if (host && port === "") {
    throw new FieldError("port", "A container port is required for a domain. See the image's documentation.");
  }
  if (directory && !directory.startsWith("/")) {
    throw new FieldError("directory", "Enter an absolute path, such as /data.");
  }
  if (urlVariable) validateVariableName("urlVariable", urlVariable);
  validateEnvironment(values);
  validateSecrets(values, secretNames(cluster));
}

/**
 * @param {string} field
 * @param {string} name
 */
function validateVariableName(field, name) {
  if (VARIABLE_NAME.test(name)) return;
  throw new FieldError(
    field,
    `Invalid variable name "${name}". Use letters, digits and _ . - and start with a letter or _.`,
  );
}

/** @param {Values} values */
function validateEnvironment(values) {
  const [main] = listServices(values);
  const reserved = [...Object.keys(main.environment ?? {}), getConnection(values, "")?.variable];
  const seen = new Set();
  for (const { name } of values.environment ?? []) {
    validateVariableName("environment", name);
    if (reserved.includes(name)) {
      throw new FieldError("environment", `${name} is already set for the database connection.`);
    }
    if (seen.has(name)) throw new FieldError("environment", `${name} is set more than once.`);
    seen.add(name);
  }
}

/**
 * @param {Values} values
 * @param {string[]} existing
 */
function validateSecrets(values, existing) {
  const services = listServices(values);
  const seen = new Set();
  const fail = (/** @type {string} */ message) => new FieldError("secrets", message);
  for (const { name, value } of values.secrets ?? []) {
    const isNew = value !== undefined;
    const fullName = `${values.name}_${name}`;
    if (!SECRET_NAME.test(name)) {
      throw fail(
        `Invalid secret name "${name}". Use letters, digits and _ . - and start and end with a letter or digit.`,
      );
    }
    if (seen.has(name)) throw fail(`Secret ${name} is added more than once.`);
    if (
      name === PASSWORD_SECRET &&
      (isNew ? services : [services[0]]).some((service) => service.usesPassword)
    ) {
      throw fail(`The name ${name} is reserved for the database password.`);
    }
    if (isNew && existing.includes(fullName)) {
      throw fail(`Secret ${fullName} already exists. Select it, or choose a different name.`);
    }
    if (value === "") throw fail(`Enter a value for secret ${name}.`);
    seen.add(name);
  }
}
