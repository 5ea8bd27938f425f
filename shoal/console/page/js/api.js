// Requests to the daemon's API, as far as the console passes them on: /api/services is its /services.

import { again } from "./again.js";
import { isOfNodes, isOfSwarm, seesAll } from "./rights.js";

/** What a node answers while no manager does: another one will. */
const AWAY = new Set([502, 503, 504]);

/** A refusal, with the daemon's message. `status` 0: the daemon did not answer. */
export class Refused extends Error {
  constructor(status, message, code = "", details = {}) {
    super(message);
    this.details = details;
    this.status = status;
    this.code = code;
  }
}

/** Return {index, value} of a list. `index`: the store's; 0 from a daemon without one. */
export async function list(path) {
  const answer = await ask("GET", path);
  return { index: Number(answer.headers.get("Shoal-Index") ?? 0), value: valueOf(answer) ?? [] };
}

export const get = (path) => ask("GET", path).then(valueOf);
export const post = (path, body, headers) => ask("POST", path, body, headers).then(valueOf);
export const put = (path) => ask("PUT", path).then(valueOf);
export const remove = (path) => ask("DELETE", path).then(valueOf);

/** Build a path and encode the names in it: path`/services/${name}`. */
export const path = (texts, ...names) => String.raw({ raw: texts }, ...names.map(encodeURIComponent));

/**
 * Return {headers, text} of the answer. A lost request that only reads is sent again. One that changes
 * something is not, as the change may have been made.
 */
async function ask(method, path, body, headers = {}) {
  const sent =
    body === undefined
      ? {}
      : { body: JSON.stringify(body), headers: { "Content-Type": "application/json", ...headers } };
  if (!seesAll && isOfNodes(path)) {
    throw new Refused(403, "Administrator access required.");
  }
  const once = () => answered(`/api${path}`, { method, headers, ...sent });
  if (method === "GET") {
    return again(once, (error) => error.status === 0 || (isOfSwarm && AWAY.has(error.status)));
  }
  try {
    return await once();
  } catch (error) {
    // 502: the manager has left without an answer, and may have made the change before.
    if (error.status === 0 || (isOfSwarm && error.status === 502)) {
      error.message = "No response received. Check whether the change was applied before you retry.";
    }
    throw error;
  }
}

async function answered(address, request) {
  let answer;
  let text;
  try {
    answer = await fetch(address, request);
    text = await answer.text(); // the line can break here, too
  } catch {
    throw new Refused(
      0,
      isOfSwarm
        ? "Cannot reach the cluster."
        : "Cannot reach the console server. Is `shoal console` still running?",
    );
  }
  if (answer.status === 401 && isOfSwarm) dispatchEvent(new Event("signed-out"));
  if (!answer.ok) throw new Refused(answer.status, said(text) || `HTTP ${answer.status}`, ...errorCode(text));
  return { headers: answer.headers, text };
}

/** Remove the prefix of a manager's refusal, which only Docker's clients need. */
const GRPC = /rpc error: code = \w+ desc = /g;

function said(text) {
  try {
    return JSON.parse(text).message?.replace(GRPC, "") ?? text;
  } catch {
    return text;
  }
}

function errorCode(text) {
  try {
    const { code, details } = JSON.parse(text);
    return [code, details];
  } catch {
    return [];
  }
}

const valueOf = ({ text }) => (text ? JSON.parse(text) : null);
