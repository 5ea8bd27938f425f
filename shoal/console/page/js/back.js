// Offers to undo a removal, in a line at the bottom of every page. The console's server remembers the objects
// as the API showed them, for all browsers; the page that brings them back creates them again.

import { path } from "./api.js";
import { element } from "./dom.js";
import { keys } from "./keys.js";
import { optionsOf } from "./service/differences.js";
import { plain } from "./words.js";

/** Milliseconds for which a line stays that has the focus, or an answer to read. */
const LASTS = 30_000;
/**
 * Milliseconds to wait for a network whose subnet is still used by its old tasks, and between two attempts.
 */
const PATIENCE = 60_000;
const PAUSE = 500;
const VNI = "com.docker.network.driver.overlay.vxlanid_list";

/** The sentence about this, shown before a removal. */
export const BACK =
  "You have 30 seconds to undo. Undo does not restore history, logs or registry credentials.";

const place = document.querySelector("#gone");
keys({ u: ["Focus the Undo button", () => place.querySelector("button")?.focus()] });

/**
 * Return [body, headers] for creating a service again. `networks`: the new IDs of networks that were created
 * again, by their old IDs. Pure.
 */
export function serviceAgain({ Spec, Endpoint, Shoal = {} }, networks = new Map()) {
  const spec = structuredClone(Spec);
  const given = (Endpoint?.Ports ?? []).filter((port) => port.PublishMode !== "host");
  for (const network of [...(spec.TaskTemplate.Networks ?? []), ...(spec.Networks ?? [])]) {
    network.Target = networks.get(network.Target) ?? network.Target;
  }
  for (const port of spec.EndpointSpec?.Ports ?? []) {
    if (port.PublishedPort || port.PublishMode === "host") continue;
    // The port that the swarm had chosen.
    const at = given.findIndex((one) => one.TargetPort === port.TargetPort && one.Protocol === port.Protocol);
    if (at >= 0) port.PublishedPort = given.splice(at, 1)[0].PublishedPort;
  }
  const options = JSON.stringify(optionsOf(Shoal));
  return [spec, { "X-Shoal-Extensions": btoa(String.fromCharCode(...new TextEncoder().encode(options))) }];
}

/** Return the body for creating a network again, with the addresses that were requested for it. Pure. */
export function networkAgain({
  Name,
  Driver,
  Labels,
  Internal,
  Attachable,
  EnableIPv6,
  IPAM,
  Options,
  Shoal,
}) {
  return {
    Name,
    Driver,
    Scope: "swarm",
    Labels,
    Internal,
    Attachable,
    EnableIPv6,
    IPAM: { ...IPAM, Config: Shoal?.RequestedIPAM ?? [] },
    Options: Object.fromEntries(Object.entries(Options ?? {}).filter(([name]) => name !== VNI)),
  };
}

/**
 * Offer on all pages to create these services and networks again. `address`: the page of `name`. `file`: the
 * stored file of a stack.
 */
export async function offerBack(api, removed) {
  const { id } = await api.post("/removed", removed);
  offer({ ...removed, id, left: LASTS / 1000 }); // the channel below may be with another manager
}

let offer = () => {};

/** Show what can be brought back, also after a removal in another browser. */
export function followRemovals(api, live) {
  const lines = new Map();
  offer = (one) => lines.has(one.id) || lines.set(one.id, drawOffer(api, one));

  function follow() {
    let before = []; // of this connection: another manager knows nothing of earlier ones
    live.subscribe(
      "removed",
      {},
      (lists) => {
        draw(lists.at(-1), before);
        before = lists.at(-1);
      },
      follow,
    );
  }

  function draw(list, before) {
    for (const { id } of before) {
      const line = lines.get(id);
      if (!list.some((one) => one.id === id) && !line.contains(document.activeElement) && !line.isOver) {
        line.remove();
      }
    }
    list.forEach(offer);
  }

  follow();
}

/** Have the browser ask before somebody leaves a page that is still at work. */
const askBefore = (event) => event.preventDefault();

function drawOffer(api, { id, name, address, services, networks = [], file, present, left: seconds }) {
  const made = new Map();
  const left = [...networks, ...services, ...(file ? [file] : [])];
  const called = () => element("bdi", {}, plain(name));
  const button = element("button", { type: "button", onclick: bring }, "Undo");
  const line = element("p");
  const runs = services.some(({ Spec: { Mode } }) => Mode?.ReplicatedJob || Mode?.GlobalJob);
  let timer;
  let warnings = [];

  function stay(lasts = LASTS) {
    clearTimeout(timer);
    timer = setTimeout(() => (line.contains(document.activeElement) ? stay() : line.remove()), lasts);
  }

  async function bring() {
    if (button.ariaDisabled) return;
    button.ariaDisabled = "true";
    clearTimeout(timer);
    addEventListener("beforeunload", askBefore);
    try {
      // After a refusal, a second click continues there.
      for (; left.length; left.shift()) await make(left[0]);
      line.isOver = true; // the answer stays for a while
      api.remove(`/removed/${id}`).catch(() => {});
      const link = element("a", { href: address }, called());
      const held = line.contains(document.activeElement);
      line.replaceChildren(element("span", {}, link, " was restored.", ...warnings));
      if (held) link.focus();
    } catch (refused) {
      const one = plain(left[0].Spec?.Name ?? left[0].Name);
      const why =
        refused.code === "already_exists" || /already exists/.test(refused.message)
          ? `the name ${one} is already in use.`
          : `${one}: ${plain(refused.message)}`;
      tell(called(), element("span", { class: "failed" }, ` could not be restored: ${why}`));
    }
    removeEventListener("beforeunload", askBefore);
    button.ariaDisabled = null;
    stay();
  }

  async function make(one) {
    if (one === file) {
      const answer = await api.post(path`/shoal/stacks/${name}/file`, file);
      warnings = (answer?.Warnings ?? []).map((text) => ` Warning: ${plain(text)}.`);
      if (file.IsProject && !file.Following && !(await recordRevision().catch(() => false))) {
        warnings.push(" Deploy it once to restore automatic rollbacks.");
      }
    } else if (one.Spec) await api.post("/services/create", ...serviceAgain(one, made));
    else made.set(one.Id, await makeNetwork(one));
  }

  /** A project's releases are judged against a revision. Deploy its file, but only if that changes nothing. */
  async function recordRevision(attempts = 3) {
    const variables = Object.fromEntries(
      Object.entries(file.Variables).filter(([, value]) => value !== null),
    );
    const request = { stack: name, text: file.Text, isProject: true, keepNumbers: true, variables, present };
    const { refusal, steps, confirmations, precondition } = await api.post("/stacks/plan", request);
    if (refusal || confirmations.length || steps.some((step) => step.action !== "keep")) return false;
    const answer = await api.post("/stacks/deploy", { ...request, precondition });
    // A new service's version changes while it gets its addresses.
    return !answer.refusal || (attempts > 1 && recordRevision(attempts - 1));
  }

  async function makeNetwork(network) {
    let tries = 0;
    for (const begun = Date.now(); ; await new Promise((done) => setTimeout(done, PAUSE))) {
      try {
        return (await api.post("/networks/create", networkAgain(network))).Id;
      } catch (refused) {
        if (
          !refused.message.includes(`overlaps with network ${network.Name} (`) ||
          Date.now() - begun > PATIENCE
        ) {
          throw refused;
        }
      }
      if (!tries) {
        tell(called(), " will be restored once its old tasks stop. Keep this tab open.");
      }
      // Whoever closes it all the same can try again.
      if (tries++ % 20 === 0) api.post(`/removed/${id}`).catch(() => {});
    }
  }

  function tell(...words) {
    line.firstChild.replaceChildren(...words);
  }

  line.append(
    element("span", {}, called(), ` was removed.${runs ? " Restored jobs will run again." : ""}`),
    button,
  );
  place.append(line);
  stay(seconds * 1000);
  return line;
}
