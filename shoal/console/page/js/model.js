// The page's copy of the swarm: read once from the API's lists, then updated by events.
//
// A model is a value: {name, heard, touch, why, swarm, leader, index, nodes, services, tasks, networks,
// secrets, configs, stale}. Each of the lists is a Map by ID. Tasks are {id, service, name, slot, node,
// state, desired, ready, reason, exit, spec, since, idle, told}; the others are the API's objects.
// `idle`: it ended without ever having a container.
// `told`: the time when the present desired state was set, if the page has seen that.

import { hasTimedChange } from "./map/tiles.js";
import { reasonText } from "./words.js";

/**
 * The lists of a model, the largest first, as index.html requests it before this module is loaded. `brief`
 * leaves out four fifths of a task's data, and `notable` the earlier tasks that only `withHistory` reads.
 * `packed` sends one row for similar tasks.
 */
const LISTS = {
  tasks: "/tasks?brief=1&notable=1&packed=1",
  services: "/services",
  nodes: "/nodes",
  networks: "/networks",
  secrets: "/secrets",
  configs: "/configs",
};
/** Milliseconds after which a model that began with only the first page's tasks reads the others. */
const REST_DELAY = 500;
/** Milliseconds without an event, after which the page shows that it may be out of date. */
const SILENCE = 3000;
const KINDS = {
  node: "nodes",
  service: "services",
  task: "tasks",
  network: "networks",
  secret: "secrets",
  config: "configs",
};
const LABEL = "com.docker.swarm.";
const ENDED = new Set(["complete", "shutdown", "failed", "rejected", "orphaned", "remove"]);

/** Return the model of these lists: {nodes: [...], services: [...], ...}. Pure. */
export function modelOf(lists, { name = "", index = 0, heard = 0 } = {}) {
  const services = byId(lists.services);
  const rows = unpackTasks(lists.tasks ?? [], services);
  const others = Object.fromEntries(Object.keys(LISTS).map((kind) => [kind, byId(lists[kind])]));
  const leader = (lists.nodes ?? []).find((node) => node.ManagerStatus?.Leader)?.ID ?? "";
  return {
    ...others,
    services,
    tasks: new Map(rows.map((row) => [row.id, row])),
    name,
    index,
    heard,
    leader,
    swarm: "",
    touch: "live",
    why: "",
    stale: new Set(),
  };
}

const byId = (list) => new Map((list ?? []).map((one) => [one.ID ?? one.Id, one]));

/** Return all tasks of a packed list in the form of the model. Pure. */
function unpackTasks(list, services) {
  const rows = [];
  for (const task of list) {
    const row = taskOf(task, services);
    rows.push(row);
    for (const [id, slot, node, since] of task.Alike ?? []) rows.push({ ...row, id, slot, node, since });
  }
  return rows;
}

/** Return a task from the API's list in the form of the model. Pure. */
export function taskOf(task, services) {
  const status = task.Status ?? {};
  const spec = services.get(task.ServiceID)?.Spec;
  const service = spec?.Name ?? task.ServiceID;
  const first = spec?.Mode?.ReplicatedJob ? 1 : 0; // in Docker's API, the slots of a job start at 0
  return {
    id: task.ID,
    service: task.ServiceID,
    name: service,
    slot: (task.Slot ?? 0) + first,
    node: task.NodeID ?? "",
    state: status.State,
    desired: task.DesiredState,
    ready: task.Shoal?.Ready ?? status.State === "running",
    role: task.Shoal?.Role ?? "",
    ...(task.Shoal?.Reserve && { reserve: true }),
    reason: reasonText(status.Err ?? "", spec?.TaskTemplate?.ContainerSpec?.Image),
    exit: status.ContainerStatus?.ExitCode ?? 0,
    spec: task.Shoal?.SpecVersion ?? 0,
    ...(task.JobIteration && { run: task.JobIteration.Index }),
    since: Date.parse(status.Timestamp),
    idle: task.Shoal?.NeverRan ?? false,
  };
}

/**
 * Return the model after these events, in their order. Objects of which an event does not have all data are
 * named in
 * `stale`, as "services/ID".
 *
 * Pure, except for the lists in `copied`, which no one else has seen yet. So thousands of tasks are copied
 * once for each frame, not for each event.
 */
export function apply(model, events, copied = new Set()) {
  const next = { ...model, stale: new Set(model.stale) };
  const own = (kind) => {
    if (!copied.has(kind)) next[kind] = new Map(next[kind]);
    copied.add(kind);
    return next[kind];
  };
  for (const event of events) {
    const kind = KINDS[event.Type];
    const { ID: id, Attributes: told = {} } = event.Actor ?? {};
    next.index = Math.max(next.index, Number(told.index ?? 0));
    if (event.Type === "swarm") heedSign(next, event, told);
    if (!kind) continue;
    if (event.Action === "remove") {
      own(kind).delete(id);
    } else if (kind === "tasks") {
      own(kind).set(id, changedTask(next.tasks.get(id), id, told, event, next.services));
    } else {
      next.stale.add(`${kind}/${id}`);
      if (kind === "services") listVersionedFiles(next, id).forEach((key) => next.stale.add(key));
    }
  }
  return next;
}

/** Return the keys of a service's secrets and configs that name the services on their old versions. */
function listVersionedFiles(model, id) {
  const { Secrets = [], Configs = [] } = model.services.get(id)?.Spec?.TaskTemplate?.ContainerSpec ?? {};
  return [
    ...Secrets.map((one) => ["secrets", one.SecretID]),
    ...Configs.map((one) => ["configs", one.ConfigID]),
  ]
    .filter(([kind, key]) => model[kind].get(key)?.Shoal?.DataVersion)
    .map(([kind, key]) => `${kind}/${key}`);
}

/** Handle the daemon's sign of life, which says each second whether there is a leader. */
function heedSign(next, event, told) {
  const leads = event.Action === "alive";
  next.touch = leads ? "live" : "lost";
  next.why = leads ? "" : `The cluster has no leader: ${told.reason}.`;
  next.leaderless = !leads;
  next.swarm = event.Actor.ID;
  if (!leads || next.leader === told.leader) return;
  for (const id of [next.leader, told.leader]) if (next.nodes.has(id)) next.stale.add(`nodes/${id}`);
  next.leader = told.leader;
}

function changedTask(before, id, told, event, services) {
  const [slot] = (told.name ?? "").slice(`${told[`${LABEL}service.name`]}.`.length).split(".");
  const row = before ?? {
    id,
    slot: /^\d+$/.test(slot) ? Number(slot) : 0,
    state: "new",
    desired: "running",
    ready: false,
    spec: 0,
  };
  return {
    ...row,
    service: told[`${LABEL}service.id`],
    name: told[`${LABEL}service.name`],
    node: told[`${LABEL}node.id`] ?? "",
    state: told["state.new"] ?? row.state,
    desired: told["desiredstate.new"] ?? row.desired,
    ready: told["ready.new"] ? told["ready.new"] === "true" : row.ready,
    role: told["role.new"] ?? row.role ?? "",
    ...((row.reserve || told["reserve.new"]) && { reserve: told["reserve.new"] !== "false" }),
    spec: Number(told.specversion ?? row.spec),
    ...(told.jobiteration && { run: Number(told.jobiteration) }),
    reason: reasonText(
      told.reason ?? "",
      services.get(told[`${LABEL}service.id`])?.Spec.TaskTemplate?.ContainerSpec?.Image,
    ),
    exit: Number(told.exitCode ?? 0),
    idle: ENDED.has(told["state.new"] ?? row.state) && told.exitCode === undefined,
    since: "state.new" in told ? event.timeNano / 1e6 : row.since,
    told: (told["desiredstate.new"] ?? row.desired) === row.desired ? row.told : event.timeNano / 1e6,
  };
}

/**
 * Return the model with one object that was read again, unless the model has a newer version. `undefined`
 * removes it. Pure.
 */
export function withObject(model, kind, id, object) {
  const list = new Map(model[kind]);
  const stale = new Set(model.stale);
  stale.delete(`${kind}/${id}`);
  if (!object) list.delete(id);
  else if (!(list.get(id)?.Version?.Index > object.Version?.Index)) list.set(id, object);
  return { ...model, [kind]: list, stale };
}

/** Return a task's name: "web.1", or "metrics.m1" for a service with a task on each node. Pure. */
export const taskName = (model, task) => `${task.name}.${task.slot || nodeName(model, task.node)}`;
export const nodeName = (model, id) => model.nodes.get(id)?.Description?.Hostname ?? id;

/**
 * Keep the present model in `now`, and call the listeners after changes, at most once for each frame.
 * `goesOn`: another manager takes over within a moment, so a lost connection is only told if that lasts.
 */
export function createModel({ api, live, goesOn = false }) {
  const listeners = new Set();
  const removed = new Set();
  /** For each user of `withHistory`: {services, gone}. `gone`: the tasks that were removed during the request. */
  const histories = new Set();
  const begun = Date.now();
  let led = 0;
  let checked = begun; // the times of the last sign of a leader, and of the last look for silence
  let now = { ...modelOf({}), touch: "reading" };
  let drawing = false;
  let close = () => {};
  let again;
  let unseen = new Set();
  let isStopped = false;
  /** While the model lacks tasks that the first page doesn't show: {reading}. */
  let partial;

  function become(next) {
    now = next;
    if (drawing) return;
    drawing = true;
    requestAnimationFrame(() => {
      drawing = false;
      unseen = new Set();
      for (const listener of [...listeners]) listener(now);
      dispatchEvent(new Event("news")); // for open questions (deeds.js), after the pages have removed theirs
    });
  }

  /** `filters`: those of the tasks to read first, or null for none. By default, all are read at once. */
  async function start(filters) {
    const mine = (partial = filters === undefined ? undefined : {});
    isStopped = false;
    clearTimeout(again);
    close();
    try {
      const [info, ...lists] = await Promise.all([
        api.get("/info"),
        ...Object.values(LISTS).map((path) =>
          mine && path === LISTS.tasks ? listSomeTasks(filters) : api.list(path),
        ),
      ]);
      if (mine && mine !== partial) return; // a later start reads everything
      const index = Math.min(...lists.map((list) => list.index));
      become(
        modelOf(Object.fromEntries(Object.keys(LISTS).map((kind, at) => [kind, lists[at].value])), {
          name: info.Name,
          index,
          heard: Date.now(),
        }),
      );
      follow();
      histories.forEach(readHistory);
      if (mine) setTimeout(complete, REST_DELAY);
    } catch (refused) {
      // A filter is refused if its name is unknown or ambiguous.
      if (!mine) lose(refused, () => start());
      else if (mine === partial) await start();
    }
  }

  const listSomeTasks = (filters) =>
    filters
      ? api.list(`${LISTS.tasks}&filters=${encodeURIComponent(JSON.stringify(filters))}`)
      : { index: Infinity, value: [] };

  /** Read the tasks that `start` has left out. */
  async function complete() {
    if (partial) await (partial.reading ??= now.heard ? readRest(partial) : start());
  }

  async function readRest(mine) {
    const list = await api.list(LISTS.tasks).catch(() => undefined);
    if (mine !== partial || isStopped) return;
    if (!list) return start();
    partial = undefined;
    const tasks = new Map(now.tasks);
    for (const row of unpackTasks(list.value, now.services)) {
      const before = tasks.get(row.id);
      tasks.set(row.id, before?.desired === row.desired ? { ...row, told: before.told } : row);
    }
    const isBehind = list.index < now.index;
    become({ ...now, tasks, index: Math.min(now.index, list.index) });
    if (isBehind) follow(); // repeats the events that the list is older than
  }

  /**
   * Follow the events after the model's index, also after a lost connection. Status 410 means that some are
   * lost.
   */
  function follow() {
    clearTimeout(again);
    close();
    close = live.subscribe("events", { after: now.index }, hear, (ended) => {
      if (ended.status === 410) start();
      else lose(ended, reach);
    });
  }

  /**
   * Reconnect. A request comes first, as it has a reason if it fails: a restarted console no longer knows
   * this browser, for example.
   */
  async function reach() {
    try {
      const { Name: name } = await api.get("/info");
      // Another manager may answer now, and the heading names it.
      if (name !== now.name) become({ ...now, name });
      follow();
      live.tryNow(); // its next attempt may be seconds away
    } catch (refused) {
      lose(refused, reach);
    }
  }

  function hear(events) {
    const next = { ...apply(now, events, unseen), heard: Date.now() };
    if (next.touch === "live") {
      led = next.heard;
    }
    // Managers agree on a new leader within a moment, too.
    else if (goesOn && now.touch === "live" && next.heard - led < SILENCE) {
      Object.assign(next, { touch: "live", why: "", leaderless: false });
    }
    for (const event of events) {
      if (event.Action === "remove" && event.Type !== "task") removed.add(event.Actor.ID);
      else if (event.Action === "remove") histories.forEach(({ gone }) => gone?.add(event.Actor.ID));
    }
    if (now.swarm && next.swarm !== now.swarm) return start(); // another swarm, whose index starts again
    if (
      events.every((event) => event.Type === "swarm") &&
      ["touch", "why", "leader"].every((name) => next[name] === now[name]) &&
      !hasTimedChange(now, next.heard)
    ) {
      now = next;
    } else {
      become(next);
    }
    for (const one of now.stale) readOne(...one.split("/"));
  }

  async function readHistory(history) {
    const gone = (history.gone = new Set());
    const filters = encodeURIComponent(JSON.stringify({ service: history.services }));
    const found = await api.get(`/tasks?brief=1&filters=${filters}`).catch(() => []);
    if (history.gone === gone) history.gone = undefined;
    const earlier = found
      .filter(
        ({ ID: id, Status: status }) => status.State === "shutdown" && !now.tasks.has(id) && !gone.has(id),
      )
      .map((task) => [task.ID, taskOf(task, now.services)]);
    if (earlier.length) become({ ...now, tasks: new Map([...earlier, ...now.tasks]) });
  }

  async function readOne(kind, id) {
    now.stale.delete(`${kind}/${id}`); // a later event requests it again
    try {
      const read = await api.get(`/${kind}/${id}`);
      // Read `now` again, as events may have arrived meanwhile.
      if (!removed.has(id)) become(withObject(now, kind, id, read));
    } catch (refused) {
      if (refused.status === 404) become(withObject(now, kind, id, undefined));
      // The next sign of life tries again, as no further event reports this change.
      else now.stale.add(`${kind}/${id}`);
    }
  }

  function lose({ message }, retry) {
    if (isStopped) return;
    const why = message || "The daemon closed the connection.";
    const isBrief = goesOn && now.touch === "live" && Date.now() - now.heard < SILENCE;
    if (!isBrief && (now.touch !== "lost" || now.why !== why))
      become({ ...now, touch: "lost", why, leaderless: false });
    clearTimeout(again);
    again = setTimeout(retry, isBrief ? 250 : 1000);
  }

  setInterval(() => {
    // After a computer's sleep, or on a busy one, messages may wait that the page has not read yet.
    const stoodStill = Date.now() - checked > 1000;
    checked = Date.now();
    if (stoodStill) return;
    // A manager that hangs keeps its connections open.
    if (goesOn && now.touch === "live" && Date.now() - now.heard > SILENCE) live.leave();
    if (now.touch === "live" && Date.now() - now.heard > SILENCE) {
      become({ ...now, touch: "lost", why: "The daemon stopped responding.", leaderless: false });
    }
    if (now.touch === "reading" && Date.now() - begun > SILENCE) {
      become({ ...now, touch: "lost", why: "The daemon has not responded yet." });
    }
  }, 500);

  return {
    get now() {
      return now;
    },
    /** Call `listener` after changes. Returns the function that ends this. */
    listen(listener) {
      listeners.add(listener);
      return () => listeners.delete(listener);
    },
    /** Add all earlier tasks of these services. Returns the function to call once they are no longer needed. */
    withHistory(services) {
      const history = { services };
      histories.add(history);
      readHistory(history);
      return () => histories.delete(history);
    },
    start,
    complete,
    /** Ask for nothing more until the next `start`. */
    stop() {
      isStopped = true;
      clearTimeout(again);
      close();
    },
  };
}
