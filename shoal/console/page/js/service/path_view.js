// Shows how a service is reached: by host names and ports from outside, by its name and address from other
// services, and the tasks that answer.

import { path } from "../api.js";
import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { createAsking } from "../nodes/asking.js";
import { mayDeploy } from "../rights.js";
import { count, plain, series } from "../words.js";
import { createInFile } from "./in_file.js";
import { addLine, lineRefusal, withLine } from "./made_of.js";
import { renew } from "./rows.js";
import { siteLink, sitesOf } from "./sites.js";
import { inOrder } from "./tasks_view.js";
import { createTable } from "../ui/table.js";

/** Number of addresses that are listed. */
const MOST = 12;
const COLUMNS = [
  {
    key: "address",
    title: "Address",
    sortBy: (way) => way.at,
    cell: ({ at, site }) => (site ? siteLink(at, site) : element("b", {}, element("bdi", {}, plain(at)))),
  },
  {
    key: "source",
    title: "Source",
    sortBy: (way) => way.from,
    cell: (way) => element("bdi", {}, plain(way.from)),
  },
  { key: "target", title: "Target", sortBy: (way) => way.to, cell: (way) => way.to },
];

/** Return [{from, to}]: the ways to the service as text. Pure. */
export function waysIn(service, networks, nodes) {
  const {
    Endpoint: { Ports: ports = [], VirtualIPs: addresses = [], Spec: asked = {} } = {},
    Spec: { Name: name, TaskTemplate: template },
  } = service;
  const outside = ports
    .filter((port) => port.PublishedPort)
    .map((port) => ({
      from:
        port.PublishMode === "host" ? "Nodes running a task" : nodes === 1 ? "Node" : `All ${nodes} nodes`,
      at: `port ${port.PublishedPort}${port.Protocol === "tcp" || !port.Protocol ? "" : `/${port.Protocol}`}`,
      to: `→ port ${port.TargetPort}`,
    }));
  const virtual = new Map(addresses.map((one) => [one.NetworkID, one.Addr.split("/")[0]]));
  const joined = (template.Networks ?? [])
    .map(({ Target: id }) => networks.get(id) ?? { Id: id, Name: id })
    .filter((network) => !network.Ingress);
  const inside = joined.map((network) => ({
    from: `Network ${network.Name}`,
    at: series([name, virtual.get(network.Id)].filter(Boolean)),
    to: asked.Mode === "dnsrr" ? "→ task IPs (DNS round robin)" : "→ any port",
  }));
  const named = Object.entries(service.Shoal?.HostNames ?? {}).map(([address, port]) => ({
    from: "Domain",
    at: address,
    to: `→ port ${port}`,
  }));
  return [...named, ...outside, ...inside];
}

/** What `expiry` says, too. */
const ENDS = new Set(["certificate_expiring", "certificate_expired"]);
/** Milliseconds between two checks of a certificate. An order takes seconds. */
const EVERY = 5000;
/** Milliseconds without a key press before a name is checked. */
const PAUSE = 250;

/**
 * Return [[host, step, code]] for host names without a certificate, or without a new one, from the response
 * of `why`. Pure.
 */
export const certificatesOf = (why) =>
  (why.Causes ?? [])
    .filter((cause) => cause.Code?.startsWith("certificate_"))
    .map((cause) => [cause.Details.Hostname, cause.Message, cause.Code]);

/** Ask the managers what the certificates of a service wait for. */
export const stepsOf = async (api, id) => certificatesOf(await api.get(path`/shoal/services/${id}/why`));

/**
 * Return [{host, ends, secret}] for the certificates in use, the first to end first. `secret`: the user's
 * own, if it is one. Pure.
 */
export const expiriesOf = ({ Endpoint: { Certificates: held = {} } = {} }) =>
  Object.entries(held)
    .map(([host, { EndsAt: ends, Secret: secret = "" }]) => ({ host, ends, secret }))
    .sort((one, other) => one.ends.localeCompare(other.ends));

function expiry({ host, ends, secret }) {
  const isOver = new Date(ends) < new Date();
  const day = new Date(ends).toLocaleDateString("en", { day: "numeric", month: "long", year: "numeric" });
  const renewal = secret
    ? [
        ". Automatic renewal is off. Update secret ",
        element(
          "a",
          { href: `/secrets?find=${encodeURIComponent(secret)}` },
          element("bdi", {}, plain(secret)),
        ),
        " to renew it.",
      ]
    : ". Automatic renewal is on.";
  return element(
    "p",
    { class: isOver ? "failed" : "soft" },
    "The certificate for ",
    element("bdi", {}, plain(host)),
    ` ${isOver ? "expired" : "expires"} on ${day}`,
    renewal,
  );
}

/** Return the port that the tasks listen on, as far as the service says it; empty if it does not. Pure. */
export function portOf({ Spec: spec, Shoal: shoal, Endpoint: { Ports: ports = [] } = {} } = {}) {
  return String(
    Object.values(shoal?.HostNames ?? {})[0] ??
      spec?.EndpointSpec?.Ports?.[0]?.TargetPort ??
      ports[0]?.TargetPort ??
      "",
  );
}

/**
 * Return a host name without what people copy along with it: "https://notes.example.org/" is
 * "notes.example.org". Pure.
 */
export const hostIn = (typed) =>
  typed
    .trim()
    .replace(/^https?:\/\//i, "")
    .replace(/\/$/, "")
    .toLowerCase();

function naming(api, id, model, renew) {
  const service = () => model.now.services.get(id);
  const field = (more) =>
    element("input", {
      required: true,
      spellcheck: "false",
      autocomplete: "off",
      autocapitalize: "off",
      ...more,
    });
  const name = field({ placeholder: "notes.example.org", class: "long" });
  const port = field({ value: portOf(service()), inputmode: "numeric", placeholder: "80", size: 6 });
  const inFile = createInFile({ api, id });
  const line = () => ({ option: "web", name: hostIn(name.value), text: port.value.trim() });
  let asked;
  let timer;
  let why = "";

  /** Ask the managers whether they would refuse this name. */
  function check(wanted) {
    const mine = JSON.stringify(wanted);
    if (mine === asked) return;
    [asked, why] = [mine, ""];
    clearTimeout(timer);
    timer = setTimeout(async () => {
      const found = await lineRefusal(api, model.now, service(), wanted);
      if (mine !== asked) return;
      why = found;
      renew();
    }, PAUSE);
  }

  return {
    fields: [
      element("label", {}, "Domain", name),
      element("label", {}, "Container port", port),
      inFile.field,
    ],
    plan() {
      const host = hostIn(name.value);
      const wanted = line();
      inFile.propose(host && /^\d+$/.test(wanted.text) && service() ? wanted : undefined, () =>
        withLine(api, model.now, service(), wanted),
      );
      if (!host) {
        return {
          will: "Serve this service over HTTPS at a domain. The DNS record must point to your nodes.",
        };
      }
      if (!/^\d+$/.test(port.value.trim())) {
        return { will: "Enter the port the container listens on. See the image documentation." };
      }
      if (service()?.Shoal?.HostNames?.[host] === Number(wanted.text)) {
        return { will: `${plain(host)} is already routed to this port.` };
      }
      check(wanted);
      if (why) return { will: element("span", { class: "failed" }, plain(why)) };
      return {
        will:
          `All nodes will route ${plain(host)} to ` +
          `${plain(service()?.Spec.Name ?? "")} on port ${port.value.trim()}. Tasks restart ` +
          "only if the service has no network yet.",
        name: `Add ${host}`,
      };
    },
    act: () => addLine(api, model.now, id, line(), inFile),
  };
}

/**
 * True if a task gets requests. After failures it counts as starting for a while, and answers all the same.
 */
const answers = ({ state, task }) =>
  state === "serves" || (state === "starts" && task.state === "running" && task.ready);

/** Ask the managers what certificates wait for, as long as the service has host names. */
export function createPathView({ api, id, model }) {
  const hasNames = () => Object.keys(model.now.services.get(id)?.Shoal?.HostNames ?? {}).length > 0;
  const certificates = element("div");
  const expiries = element("div");
  const table = createTable({
    label: "Endpoints",
    columns: COLUMNS,
    keyOf: (way) => `${way.from} ${way.at} ${way.to}`,
  });
  const problem = element("div");
  const answer = element("p");
  const named = element("div");
  const whole = element(
    "section",
    { class: "card path" },
    element("h2", {}, "Networking"),
    problem,
    table.element,
    certificates,
    expiries,
    answer,
    named,
  );
  const asking = createAsking(
    async () => (hasNames() ? stepsOf(api, id) : []),
    EVERY,
    (found) => {
      const steps = (found ?? []).filter(([, , code]) => !ENDS.has(code));
      renew(certificates, steps, () =>
        steps.map(([host, step]) =>
          element(
            "p",
            {},
            "Certificate for ",
            element("b", {}, element("bdi", {}, plain(host))),
            `: ${plain(step)}`,
          ),
        ),
      );
    },
  );
  return {
    element: whole,
    leave: asking.end,
    /** `places`: the addresses of tasks by their IDs; [] if unknown. */
    draw(now, service, tiles, places) {
      const ways = waysIn(service, now.networks, now.nodes.size);
      const sites = sitesOf(service);
      const ready = tiles.filter(answers);
      const pending = service.Shoal?.PendingReason;
      renew(problem, [ways.length, pending], () => [
        pending && element("p", { class: "failed" }, plain(pending)),
        !ways.length &&
          element("p", { class: "soft" }, "No published ports or networks. The service is unreachable."),
      ]);
      table.update(ways.map((way) => ({ ...way, site: sites[way.at] })));
      const held = expiriesOf(service);
      renew(expiries, held, () => held.slice(0, MOST).map(expiry));
      renew(named, mayDeploy(service.Spec), () =>
        deeds(
          [{ name: "Add domain", ask: (renew) => naming(api, id, model, renew) }],
          mayDeploy(service.Spec),
        ),
      );
      const isJob = service.Spec.Mode?.ReplicatedJob || service.Spec.Mode?.GlobalJob || service.Shoal?.Runs;
      answer.hidden = !ways.length || Boolean(isJob && !ready.length);
      const own = inOrder(ready)
        .map((tile) => [tile.end, places.get(tile.id)?.[0]])
        .filter(([, address]) => address);
      const warning = ready.find((tile) => tile.reason)?.reason;
      renew(answer, [ready.length, own, warning], () =>
        ready.length
          ? [
              `${count(ready.length, "task")} ready. `,
              warning && element("span", { class: "failed" }, plain(warning)),
              own.length <= MOST &&
                element(
                  "span",
                  { class: "addresses" },
                  own.map(([end, address]) =>
                    element("span", {}, plain(end), " ", element("b", {}, address)),
                  ),
                ),
            ]
          : element("span", { class: "failed" }, "No tasks are ready. Requests to this service will fail."),
      );
    },
  };
}
