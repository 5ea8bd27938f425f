// The named volumes of all nodes, with the node that has their data, their size, their users and the last
// backup.

import { path } from "../api.js";
import { element } from "../dom.js";
import { createAsking } from "../nodes/asking.js";
import { nameOf } from "../nodes/standing.js";
import { isAdmin, matcher } from "../rights.js";
import { USED_BY_COLUMN, showEntries } from "../stacks/entries.js";
import { drawJob, jobOf, volumeActs } from "../volumes/acts.js";
import { renderClusterBackup } from "../volumes/cluster_backup.js";
import { bytes, sentence, when } from "../words.js";
import { badge } from "../ui/badge.js";
import { nameText, note } from "../ui/cells.js";

/** Milliseconds between two requests, as each engine measures its volumes for them. */
const EVERY = 60_000;
/** The same while a volume is moved, backed up or restored. Only the managers are asked then. */
const SOON = 2000;

/** Milliseconds for which the end of a move or restore is told. */
const DAY = 86_400_000;

/** Volumes that nobody has named: those of images, and the folders that travel with a project. */
const NAMELESS = /^([0-9a-f]{64}|shoal-folder-[0-9a-f]+)$/;

const JOBS = { move: "Moving", restore: "Restoring", backup: "Backing up" };
const COLUMNS = [
  {
    key: "status",
    title: "Status",
    class: "status",
    sortBy: (row) => row.status[1],
    cell: (row) => badge(...row.status),
  },
  {
    key: "node",
    title: "Node",
    class: "nowrap",
    sortBy: (row) => row.place,
    cell: (row) => nameText(row.place ?? "", 24),
  },
  {
    key: "size",
    title: "Size",
    class: "number",
    sortBy: ({ size }) => (size >= 0 ? size : undefined),
    cell: ({ size }) => size >= 0 && bytes(size),
  },
  { ...USED_BY_COLUMN, cell: (row) => row.users.length > 0 && USED_BY_COLUMN.cell(row) },
  {
    key: "details",
    title: "Details",
    class: "wide",
    cell: (row) => [row.job && drawJob(row.job), row.says.map(note)],
  },
];

/**
 * True if a service mounts the volume, also one that has no tasks now. Each of its tasks may have an own one,
 * such as data-{{.Task.Slot}}.
 */
function isMounted(name, services) {
  const sources = [...services.values()].flatMap(({ Spec: { TaskTemplate: template } }) =>
    (template?.ContainerSpec?.Mounts ?? []).map(({ Source: source = "" }) => source),
  );
  return sources.some((source) => matcher(source.replace(/\{\{.*?\}\}/g, "*")).test(name));
}

const isStale = ({ OldCopies: copies = [] }, id) => copies.some((one) => one.NodeID === id);

/** Return the replicas that have written to a node's copy, unless that copy is stale. */
const writersOf = (volume, id) =>
  isStale(volume, id) ? undefined : volume.Copies?.find((one) => one.NodeID === id);

/** A volume without a primary node has a backup for each node's copy. */
function withBackupsOf(volume, id) {
  const copy = volume?.Home ? undefined : volume?.Copies?.find((one) => one.NodeID === id);
  if (!copy?.Backup && !copy?.BackupError) return volume;
  return { ...volume, Backup: copy.Backup, BackupError: copy.BackupError };
}

/**
 * True if nothing needs what a node has of a volume: a task, a service, a move, or the one whose second copy
 * it is.
 */
function isFree(name, id, volume = {}, tasks, services, isHome) {
  const { Move: move, Copy: copy, Claim: claim } = volume;
  if (!isHome) {
    const isKept = writersOf(volume, id)?.Replicas.length && isMounted(name, services);
    return move?.target !== id && copy?.NodeID !== id && !tasks.length && !isKept;
  }
  // A stateful service keeps the volumes of replicas that are stopped or scaled away.
  const isClaimed = [...services.values()].some(({ Spec: spec }) => claim && spec.Name === claim.ServiceName);
  return !tasks.length && !isClaimed && !isMounted(name, services);
}

/**
 * Return a row for each volume on each node. `known`: the swarm's volumes. `found`: a Map from node ID to the
 * volumes of its engine. A volume that only the swarm knows is on a node that does not answer. Pure.
 */
export function rowsOf(known, found, { nodes, services }, now) {
  const by = new Map(known.map((one) => [one.Name, one]));
  const there = new Set();
  const rows = [];
  const add = (id, name, node, size, missing) => {
    const volume = withBackupsOf(by.get(name), id);
    const home = volume?.Home;
    const isHome = !home || home.NodeID === id;
    const tasks = (volume?.Tasks ?? []).filter((task) => (task.NodeID ? task.NodeID === id : isHome));
    there.add(`${name} ${id}`);
    const uses = tasks.length > 0 && volume?.Note === "not sticky";
    const job = isHome ? jobOf(volume) : undefined;
    const free = isFree(name, id, volume, tasks, services, isHome);
    rows.push({
      id: `${name} ${id} ${Boolean(home)} ${free} ${job?.what}`,
      name,
      free,
      volume: home || uses ? volume : undefined,
      isHome,
      node: id,
      place: node,
      size,
      job,
      users: [...new Set(tasks.map((task) => services.get(task.ServiceID)?.Spec.Name ?? task.Name))],
      keywords: node,
      status: statusOf({ volume, id, isHome, job, missing, isUsed: !free }),
      says: [
        !isHome
          ? otherCopy(volume, id, now)
          : home
            ? "Primary node: tasks are pinned here."
            : uses
              ? `If ${node} fails, tasks will be rescheduled with an empty volume.`
              : volume?.Note,
        isHome && !job && endOf("Moved here", "move", volume?.LastMove, now),
        isHome && !job && endOf("Restored", "restore", volume?.LastRestore, now),
        isHome && volume?.Copy && copyOf(volume.Copy, now),
        isHome && volume?.Backup
          ? `Last backup ${when(Date.parse(volume.Backup.At), now)}.`
          : isHome && home && "No backups.",
        isHome &&
          volume?.Backup?.InOtherRepository &&
          "It is in the previous repository. Back up again to have one that can be restored here.",
        isHome && volume?.Backup?.Doubt && `It may be unusable: ${volume.Backup.Doubt}`,
        isHome && volume?.BackupError && `Last backup failed: ${volume.BackupError}`,
      ]
        .filter(Boolean)
        .map(sentence),
    });
  };
  for (const [id, volumes] of found) {
    for (const { Name: name, UsageData: usage } of volumes) {
      if (by.has(name) || !NAMELESS.test(name)) {
        add(id, name, nameOf(nodes.get(id) ?? { ID: id }), usage?.Size ?? -1);
      }
    }
  }
  for (const { Name: name, Home: home, Copy: copy, OldCopies: copies = [] } of known) {
    for (const one of [home, copy, ...copies]) {
      if (one?.NodeID && !there.has(`${name} ${one.NodeID}`)) add(one.NodeID, name, one.Node, -1, one.State);
    }
  }
  return rows;
}

/** Return the tone and the text of a volume's badge. Pure. */
function statusOf({ volume, id, isHome, job, missing, isUsed }) {
  if (missing && missing !== "ready")
    return ["danger", `Node ${missing === "removed" ? "removed" : "unreachable"}`];
  if (job) return ["info", JOBS[job.what]];
  if (!isHome) {
    if (volume.Move?.target === id) return ["info", JOBS.move];
    if (volume.Copy?.NodeID === id) return ["info", "Replica"];
    if (isStale(volume, id)) return ["neutral", "Stale copy"];
    return isUsed ? ["success", "In use"] : ["neutral", "Separate copy"];
  }
  if (volume?.Backup?.Damaged) return ["warning", "Backup damaged"];
  if (volume?.Backup?.InOtherRepository) return ["warning", "Backup elsewhere"];
  if (volume?.Backup?.Doubt) return ["warning", "Backup suspect"];
  if (volume?.BackupError) return ["warning", "Backup failed"];
  return isUsed ? ["success", "In use"] : ["neutral", "Unused"];
}

/** Return what a node has of a volume whose tasks run on another one. Pure. */
function otherCopy(volume, id, now) {
  const { Home: home, Copy: copy, Move: move } = volume;
  if (move?.target === id) return `Move from ${home.Node} in progress.`;
  if (copy?.NodeID !== id) {
    const { Replicas: replicas = [], FormerReplicas: former = [] } = writersOf(volume, id) ?? {};
    let what = isStale(volume, id) ? "Stale copy" : "Separate copy";
    if (former.length) what = `Earlier copy of ${former.join(", ")}`;
    if (replicas.length) what = `Copy of ${replicas.join(", ")}`;
    return `${what}. The primary node is ${home.Node}.`;
  }
  const age = copy.At ? `last synced ${when(Date.parse(copy.At), now)}` : "initial sync pending";
  return `Volume replica (primary node: ${home.Node}), ${age}.`;
}

/** Return how a job ended, for a day: whoever began it may have looked away. Pure. */
function endOf(done, what, { At: at, Error: error } = {}, now) {
  if (!at || now - Date.parse(at) > DAY) return "";
  return error ? `Last ${what} did not complete: ${error}` : `${done} ${when(Date.parse(at), now)}.`;
}

/** Return where the second copy of a volume is, and how old. Pure. */
function copyOf({ Node: node, At: at, Error: error }, now) {
  const failed = error ? ` Last sync failed: ${error}` : "";
  const state = at
    ? `Volume replica on ${node}, last synced ${when(Date.parse(at), now)}.`
    : "Volume replica pending.";
  return state + failed;
}

/** `only`: {names, isMounted(name), onChange(volumes), below}, to show these volumes above an element. */
export function show(root, context, only) {
  const { api, model } = context;
  let known = [];
  let found = new Map();
  let missing = { words: "Loading…" };
  const shown = showEntries(root, context, {
    what: "volume",
    missing: () => missing,
    description: "Named volumes on all nodes, with their replicas and backups.",
    columns: COLUMNS,
    nothing: "Volumes store persistent data and are created on the node where a task runs.",
    rowsOf: (now) =>
      rowsOf(known, found, now, now.heard).filter((row) => only?.names.includes(row.name) ?? true),
    actsOf: (_, now) => volumeActs(now, context, follow, () => asking.again()),
  });
  const place = only?.below ?? element("div");
  const clusterBackup = element("div");
  root.append(place, clusterBackup);
  let timer;
  let isOver = false;

  /** Ask the managers for all volumes, and again soon while something is done with one. */
  async function follow() {
    clearTimeout(timer);
    const before = known.filter(jobOf).length;
    known = await api.get("/shoal/volumes").catch(() => known);
    if (isOver) return;
    if (known.filter(jobOf).length < before) {
      asking.again();
      return;
    } // the sizes and places have changed
    only?.onChange(known);
    shown.draw();
    followJobs();
  }

  function followJobs() {
    clearTimeout(timer);
    if (known.some(jobOf)) timer = setTimeout(follow, SOON);
  }

  /** Ask the swarm, and the engines of all nodes that answer. */
  async function ask() {
    if (isAdmin) {
      api.get("/shoal/cluster/backup").then(
        (status) => clusterBackup.replaceChildren(renderClusterBackup(status, only?.isMounted)),
        () => clusterBackup.replaceChildren(),
      );
    }
    if (only && !only.names.length) return [[], []];
    const there = [...model.now.nodes.values()].filter((node) => node.Status.State === "ready");
    const volumesOf = ({ ID: id }) =>
      api.get(`${path`/shoal/nodes/${id}/system/df`}?type=volume`).then(
        (usage) => [id, usage.Volumes ?? []],
        () => undefined,
      );
    return Promise.all([api.get("/shoal/volumes"), Promise.all(there.map(volumesOf))]);
  }

  const asking = createAsking(
    () => ask().catch(({ message }) => ({ message })),
    EVERY,
    (answer) => {
      if (!answer) return;
      if (answer.message) {
        // A list from before stays.
        missing &&= { words: `Cannot list volumes: ${answer.message}`, again: () => asking.again() };
        shown.draw();
        return;
      }
      missing = undefined;
      [known, found] = [answer[0], new Map(answer[1].filter(Boolean))];
      only?.onChange(known);
      shown.draw();
      followJobs();
    },
  );
  let isBegun = model.now.heard > 0;
  const end = model.listen((now) => {
    if (!isBegun && now.heard) asking.again(); // the list of nodes has arrived
    isBegun ||= now.heard > 0;
  });
  return () => {
    isOver = true;
    clearTimeout(timer);
    end();
    asking.end();
    shown.end();
  };
}
