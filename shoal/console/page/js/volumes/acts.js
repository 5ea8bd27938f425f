// The buttons of a volume: back up, restore, move, and keep it together with its tasks; and the end of all
// that.

import { path } from "../api.js";
import { element } from "../dom.js";
import { nameOf } from "../nodes/standing.js";
import { mayDeploy, seesAll } from "../rights.js";
import { bytes, clock, few, lasting, natural, plain, sentence } from "../words.js";

/** The choice of the second copy among the backups, once the volume's node is lost. */
const COPY = "copy";
/** What remains after the end of a job. */
const STOPPED = {
  move: "The volume and its tasks will stay on the current node.",
  restore: "The volume will revert to the data it had before the restore.",
  backup: "Existing backups are kept.",
};
/** Bytes in a millisecond, to estimate a restore: 100 MB/s, as a disk or a fast network has. */
const PACE = 100_000;

/**
 * Return the buttons for a row of the volumes page, as in deeds.js. `row()`: the present row. `begun()`:
 * called when a job has begun, or the volume has changed. `gone()`: called when it was removed.
 */
export function volumeActs(row, { api, model }, begun, gone) {
  if (!seesAll && !mayDeploy({ Name: row().name })) return [];
  const { name, volume, isHome, free, job } = row();
  const removal = free &&
    !name.startsWith("/") && { name: "Remove", danger: true, ask: () => removing(row, api, gone) };
  if (!volume || !isHome || !(volume.Home || volume.Note === "not sticky")) return [removal].filter(Boolean);
  const post = (what, body) => api.post(`${path`/shoal/volumes/${name}`}/${what}`, body).then(begun);
  const stop = job &&
    (seesAll || job.what !== "move") && {
      name: `Stop ${job.what}`,
      danger: true,
      ask: () => ({
        plan: () => ({ will: STOPPED[job.what], name: `Stop ${job.what}`, danger: true }),
        act: () => api.remove(`${path`/shoal/volumes/${name}`}/${job.what}`).then(begun),
      }),
    };
  if (job && job.what !== "backup") return [stop].filter(Boolean); // the managers refuse all others meanwhile
  return [
    seesAll &&
      !volume.Home && {
        name: "Pin to node",
        ask: () => keeping(row, (node) => post(path`home?node=${node}`)),
      },
    stop || {
      name: "Back up",
      title: "Briefly freezes tasks that use this volume",
      act: () => post("backup"),
    },
    { name: "Restore", ask: (renew) => restoring(row, { api, model }, post, renew) },
    seesAll && volume.Home?.State !== "down" && { name: "Move", ask: () => moving(row, model, post) },
    removal,
  ].filter(Boolean);
}

const usersOf = ({ users }) => (users.length ? plain(few(users)) : "");
const stops = (row) => `${usersOf(row)} will stop`;

/** Return the nodes that can take a volume. */
const placesOf = (nodes, except) =>
  [...nodes.values()]
    .filter(
      (node) => node.ID !== except && node.Status.State === "ready" && node.Spec.Availability === "active",
    )
    .sort((one, other) => natural(nameOf(one), nameOf(other)));
const choiceOf = (nodes) =>
  element(
    "select",
    {},
    nodes.map((node) => element("option", { value: node.ID }, plain(nameOf(node)))),
  );

const removing = (row, api, gone) => ({
  plan: () => ({
    will:
      (row().isHome
        ? "This volume is not in use. "
        : `This is the copy on ${plain(row().place)}, which no task uses. The data on ` +
          `${plain(row().volume.Home.Node)} is kept. `) +
      `${row().isHome ? "Its" : "This copy's"} data${row().size > 0 ? ` (${bytes(row().size)})` : ""} ` +
      `will be permanently deleted. ${row().volume?.Backup ? "Backups are kept." : "There are no backups."}`,
    name: row().isHome ? `Remove ${row().name}` : `Remove the copy on ${row().place}`,
    danger: true,
  }),
  act: () => api.remove(path`/shoal/nodes/${row().node}/volumes/${row().name}`).then(gone),
});

const keeping = (row, keep) => ({
  plan: () => ({
    will:
      `${usersOf(row())} will run only on ${plain(row().place)}, where the data is stored. If that node ` +
      `fails, ${row().users.length === 1 ? "the service waits" : "the services wait"} until it ` +
      "recovers or you restore a backup on another node.",
    name: `Pin ${row().name} to ${row().place}`,
  }),
  act: () => keep(row().node),
});

function moving(row, { now }, post) {
  const nodes = placesOf(now.nodes, row().node);
  const choice = choiceOf(nodes);
  return {
    fields: nodes.length ? [element("label", {}, "Target node ", choice)] : [],
    plan() {
      if (!nodes.length) return { will: "No other nodes are available." };
      const size = row().size >= 0 ? `The data (${bytes(row().size)})` : "The data";
      const goes = row().users.length
        ? `${stops(row())} only for the final sync, then start on the target node.`
        : "";
      return {
        will: `${size} will be copied first. ${goes}`,
        name: `Move ${row().name} to ${choice.selectedOptions[0].textContent}`,
      };
    },
    act: () => post("move", { Node: choice.value }),
  };
}

function restoring(row, { api, model }, post, renew) {
  const choice = element("select");
  const label = element("label", { hidden: true }, "Backup ", choice);
  const { State: state } = row().volume.Home ?? {};
  const isLost = state !== undefined && state !== "ready";
  const nodes = placesOf(model.now.nodes);
  const target = choiceOf(nodes); // only a lost node's data goes to another one
  let backups = [];
  let words = "Loading backups…";
  const staleCopy = () => isLost && row().volume.OldCopies?.find((one) => one.NodeID === target.value);

  async function look() {
    backups = (await api.get(`/shoal/backups?volume=${encodeURIComponent(row().name)}`)).filter(
      (one) => one.IsOurs,
    );
    const { Former: former, Copy: copy } = row().volume;
    if (copy?.At && isLost && seesAll) {
      choice.append(
        element(
          "option",
          { value: COPY },
          `Volume replica on ${copy.Node}, synced at ${clock(Date.parse(copy.At))}`,
        ),
      );
    }
    choice.append(...backups.map((one) => element("option", { value: one.ID }, textOf(one))));
    if (choice.value !== COPY) choice.value = backups.find((one) => one.IsDefault)?.ID ?? choice.value;
    if (former && !isLost) {
      choice.append(
        element(
          "option",
          { value: "former" },
          `Data before the last restore, ${clock(Date.parse(former.At))}`,
        ),
      );
    }
    label.hidden = !choice.options.length;
    words = "No backups.";
  }

  look()
    .catch(({ message }) => {
      words = message;
    })
    .finally(renew);
  return {
    fields: [label, isLost && nodes.length > 0 && element("label", {}, "Target node ", target)].filter(
      Boolean,
    ),
    plan() {
      if (choice.value === COPY) {
        return {
          will: goingOn(row()),
          name: `Fail over ${row().name} to ${row().volume.Copy.Node}`,
          danger: true,
        };
      }
      if (!choice.value || (isLost && !nodes.length)) {
        return { will: plain(choice.value ? "No nodes are available." : words) };
      }
      return {
        will:
          costOf(
            backups.find((one) => one.ID === choice.value),
            row(),
            isLost,
          ) + (staleCopy() ? ` The stale copy on ${plain(staleCopy().Node)} will be lost.` : ""),
        name: `Restore ${row().name}`,
        danger: true,
      };
    },
    act: () =>
      choice.value === COPY
        ? post(path`home?node=${row().volume.Copy.NodeID}`)
        : post(staleCopy() ? "restore?force=1" : "restore", {
            Backup: choice.value,
            Node: isLost ? target.value : "",
          }),
  };
}

/** Return what it means to go on with the second copy of a volume, in sentences. Pure. */
const goingOn = (row) =>
  `${usersOf(row)} will use the volume replica, last synced at ` +
  `${clock(Date.parse(row.volume.Copy.At))}. Later changes will be lost. The data on ` +
  `${plain(row.place)} will not be used, even if that node recovers.`;

/**
 * Return what a restore costs, in sentences. `backup`: undefined for the files from before the last restore.
 * Pure.
 */
export function costOf(backup, row, isLost = false) {
  const time = lasting(Math.max(1000, (backup?.Size ?? 0) / PACE));
  const takes = backup?.Size
    ? `while ${bytes(backup.Size)} is restored (about ${time} at 100 MB/s)`
    : "briefly";
  const away = row.users.length ? `${stops(row)} ${takes}.` : "";
  const before = isLost
    ? `The data on ${plain(row.place)} will not be used, even if that node recovers.`
    : "The current data is kept for one day, so you can undo the restore.";
  const doubt = backup?.Doubt && plain(`This backup may be unusable: ${backup.Doubt}.`);
  return [doubt, away, before].filter(Boolean).join(" ");
}

const textOf = ({ At: at, Size: size, IsDump: isDump, Doubt: doubt, Damaged: isDamaged }) =>
  [
    `${new Date(at).toLocaleDateString("en", { weekday: "long", day: "numeric", month: "short" })}, ` +
      clock(Date.parse(at)),
    size > 0 && bytes(size),
    isDump && "dump",
    isDamaged ? "damaged" : doubt && "may be unusable",
  ]
    .filter(Boolean)
    .join(", ");

/**
 * Return {what, text, waits, done, size} of what is being done with a volume, or undefined. `size` is 0 if it
 * is not known. Pure.
 */
export function jobOf({ Move: move, Restore: restore, Saving: saving } = {}) {
  if (restore) {
    return {
      what: "restore",
      text: `Restoring on ${restore.Node}`,
      waits: restore.WaitsFor,
      done: restore.Done ?? 0,
      size: restore.Size ?? 0,
    };
  }
  if (move) {
    return {
      what: "move",
      text: `Moving to ${move.TargetHostname}`,
      waits: move.waits_for,
      done: move.done ?? 0,
      size: move.size ?? 0,
    };
  }
  return (
    saving && {
      what: "backup",
      text: "Backing up",
      waits: saving.WaitsFor,
      done: saving.Done,
      size: saving.Size,
    }
  );
}

/** Draw a job with its bar. */
export function drawJob({ text, waits, done, size }) {
  const share = size ? `: ${Math.min(100, Math.floor((100 * done) / size))}% of ${bytes(size)}` : "…";
  return element(
    "div",
    {},
    plain(`${text}${share}`),
    size > 0 && element("progress", { max: size, value: Math.min(done, size), "aria-label": text }),
    waits && element("div", { class: "soft" }, plain(sentence(waits))),
  );
}
