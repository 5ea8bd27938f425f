// A stack's volumes and their backups. Nodes and the repository are queried only once the user opens them.

import { element } from "../dom.js";
import { show as showVolumes } from "../pages/volumes.js";
import { nameText, note, timeColumn, timeOf } from "../ui/cells.js";
import { card } from "../ui/layout.js";
import { createTable } from "../ui/table.js";
import { bytes, plain } from "../words.js";

/**
 * @typedef {object} Backup
 * @property {string} ID
 * @property {string} Volume
 * @property {string} At
 * @property {number} Size
 * @property {boolean} IsDump
 * @property {boolean} IsOurs
 * @property {string} Doubt Why the backup may be unusable.
 * @property {boolean} [Damaged]
 */

/** @type {import("../ui/table.js").Column<Backup>[]} */
const COLUMNS = [
  { key: "volume", title: "Volume", sortBy: (row) => row.Volume, cell: (row) => nameText(row.Volume, 60) },
  timeColumn("created", "Created"),
  { key: "size", title: "Size", class: "number", sortBy: (row) => row.Size, cell: (row) => bytes(row.Size) },
  {
    key: "content",
    title: "Content",
    cell: (row) => [
      row.IsDump ? "Dump" : "Files",
      note(row.Damaged ? "Damaged" : row.Doubt && `May be unusable: ${row.Doubt}`),
    ],
  },
  { key: "id", title: "ID", cell: (row) => element("code", {}, plain(row.ID.slice(0, 8))) },
];

/**
 * @param {any} context
 * @param {string} stack
 */
export function createStackVolumes(context, stack) {
  const list = element("div");
  const message = element("p", { class: "soft backups-message", role: "status" });
  const table = createTable({ label: "Backups", columns: COLUMNS, keyOf: (row) => row.ID, sort: "created" });
  const backups = card("Backups", message, table.element);
  backups.hidden = true;
  /** @type {string[]} */
  let names = [];
  /** @type {(() => void) | undefined} */
  let close;
  let isOpen = false;
  let version = "";

  /** @param {{Name: string, Backup?: {ID: string}}[]} volumes */
  async function loadBackups(volumes) {
    const latest = volumes
      .filter(({ Name: name }) => names.includes(name))
      .flatMap((one) => one.Backup?.ID ?? []);
    backups.hidden = !latest.length;
    if (!latest.length || version === latest.join()) return;
    version = latest.join();
    message.textContent = "Loading backups…";
    try {
      /** @type {Backup[]} */
      const all = await context.api.get("/shoal/backups");
      const own = all.filter((backup) => backup.IsOurs && names.includes(backup.Volume));
      table.update(own.map((backup) => ({ ...backup, created: timeOf(backup.At, Date.now()) })));
      message.textContent = own.length ? "" : "The repository has no backups of these volumes.";
    } catch (error) {
      version = "";
      message.textContent = plain(`Cannot list backups: ${/** @type {Error} */ (error).message}`);
    }
  }

  /** @param {string} name A volume, a host path, or SERVICE:PATH for an anonymous volume. */
  function isMounted(name) {
    /** @param {{Source?: string}} mount */
    const isSource = (mount) => mount.Source === name;
    return (
      names.includes(name) ||
      [...context.model.now.services.values()].some(
        ({ Spec: spec }) =>
          spec.Labels?.["com.docker.stack.namespace"] === stack &&
          (name.startsWith(`${spec.Name}:`) || spec.TaskTemplate.ContainerSpec?.Mounts?.some(isSource)),
      )
    );
  }

  function render() {
    close?.();
    list.replaceChildren();
    close = showVolumes(
      list,
      { ...context, isEmbedded: true },
      { names, isMounted, onChange: loadBackups, below: backups },
    );
  }

  return {
    element: list,
    end: () => close?.(),
    open() {
      if (!isOpen) render();
      isOpen = true;
    },
    /** @param {string[]} latest */
    update(latest) {
      if (latest.join() === names.join()) return;
      names = latest;
      if (isOpen) render();
    },
  };
}
