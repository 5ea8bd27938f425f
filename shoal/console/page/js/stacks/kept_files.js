// The pages of secrets and configs. Their content is never shown.

import { path } from "../api.js";
import { element } from "../dom.js";
import { tilesOf } from "../map/tiles.js";
import { createAsking } from "../nodes/asking.js";
import { mayChange } from "../rights.js";
import { paceOf } from "../service/acts.js";
import { bytes, count, plain, series, when } from "../words.js";
import { createContent, sizeErrorOf } from "./content.js";
import { USED_BY_COLUMN, showEntries, usersOf } from "./entries.js";
import { note, timeColumn, timeOf } from "../ui/cells.js";

const WORDS = {
  secret: "Secrets are encrypted at rest and readable only by tasks that use them.",
  config: "Configs are readable by tasks that use them.",
};
/** Number of services that are listed one by one with the effect of new content. */
const TOLD = 5;
/** Milliseconds between two requests. */
const EVERY = 10_000;
const COLUMNS = [
  USED_BY_COLUMN,
  {
    key: "version",
    title: "Version",
    sortBy: (row) => row.version,
    cell: (row) => [
      row.version,
      ...Object.entries(row.oldVersions).map(([name, version]) => note(`${name} uses version ${version}`)),
      note(row.driver && `Driver: ${row.driver}`),
    ],
  },
  { ...timeColumn("created", "Created"), class: "nowrap optional" },
  timeColumn("updated", "Updated"),
];

/** `kind`: "secret" or "config". */
export function showKeptFiles(root, context, kind) {
  const { api, model } = context;
  const kinds = `${kind}s`;
  let settings = new Map();
  const page = showEntries(root, context, {
    what: kind,
    description: WORDS[kind],
    columns: COLUMNS,
    nothing:
      `A ${kind} is a file that is stored in the cluster and mounted into tasks. ` +
      `${mayChange ? "Create one here or define it" : "They can be defined"} in a stack file.`,
    make: { name: `Create ${kind}`, ask: () => makeKeptFile(api, kind) },
    rowsOf: (now) =>
      [...now[kinds].values()].map((one) => ({
        id: one.ID,
        name: one.Spec.Name,
        labels: one.Spec.Labels,
        keywords: one.Spec.Driver?.Name,
        version: one.Shoal?.DataVersion || 1,
        oldVersions: one.Shoal?.OldVersions ?? {},
        created: timeOf(one.CreatedAt, now.heard),
        updated: timeOf(one.UpdatedAt, now.heard),
        users: usersOf(
          now.services,
          (container, service) =>
            uses(container, kind, one.ID) || (kind === "secret" && isBehindNames(service, one.Spec.Name)),
        ),
        settings: settings.get(one.ID) ?? one.Shoal?.UsedBy ?? [],
        driver: one.Spec.Driver?.Name,
      })),
    keeps: ({ settings }) =>
      settings.length
        ? `Required by ${series(settings)}. You can update this ${kind}, but not remove it.`
        : "",
    actsOf: (row) =>
      row.driver ? [] : [{ name: "Update", ask: (renew) => renewal(api, model, kind, row, renew) }],
    remove: (row) => api.remove(path`/${kinds}/${row.id}`),
  });
  if (kind !== "secret") return page.end;
  // No event reports that a setting has begun or ceased to use a secret.
  const asking = createAsking(
    () => api.get("/secrets"),
    EVERY,
    (secrets) => {
      if (secrets) settings = new Map(secrets.map((one) => [one.ID, one.Shoal?.UsedBy ?? []]));
      page.draw();
    },
  );
  return () => {
    asking.end();
    page.end();
  };
}

/** True if a service's host names take their certificate or their passwords from this secret. */
const isBehindNames = ({ Shoal: { Web: web } = {} }, name) => web?.Cert === name || web?.Auth === name;

const uses = (container, kind, id) =>
  (container?.[kind === "secret" ? "Secrets" : "Configs"] ?? []).some(
    (used) => used[kind === "secret" ? "SecretID" : "ConfigID"] === id,
  );

/** Return the form for a new secret or config. `named`: its name, if that is fixed. */
export function makeKeptFile(api, kind, named) {
  const name = element("input", { required: true, spellcheck: "false", autocomplete: "off", value: named });
  const content = createContent(kind);
  return {
    fields: [!named && element("label", {}, "Name", name), ...content.fields].filter(Boolean),
    plan() {
      const wanted = name.value.trim();
      const chosen = content.chosen();
      if (sizeErrorOf(kind, chosen)) return { will: sizeErrorOf(kind, chosen) };
      if (!wanted || !chosen) return { will: `${WORDS[kind]} The console does not display stored content.` };
      return {
        will: `The content (${bytes(chosen.size)}) will be stored unmodified. ${WORDS[kind]}`,
        name: `Create ${wanted}`,
      };
    },
    act: async () => {
      await api.post(`/${kind}s/create`, {
        Name: name.value.trim(),
        Labels: {},
        Data: await content.encoded(),
      });
    },
  };
}

/**
 * Return the effect of new content on the services that use it: [{name, text, tasks}]. `tasks`: the number of
 * tasks that are replaced. Pure.
 */
export function takersOf(services, tasksOf) {
  return services.map((service) => {
    const {
      Spec: { Name: name, Mode: mode = {} },
      Shoal: { FilesInPlace: inPlace } = {},
    } = service;
    const tasks = tasksOf(service);
    if (mode.ReplicatedJob || mode.GlobalJob) return { name, tasks: 0, text: "applies to the next task" };
    if (inPlace?.[0] === "NONE") return { name, tasks: 0, text: "updated in place, may need a restart" };
    if (inPlace?.length) return { name, tasks: 0, text: "hot reload, no restart" };
    return {
      name,
      tasks,
      text: tasks ? `${count(tasks, "task")} will be replaced, ${paceOf(service.Spec, tasks)}` : "no tasks",
    };
  });
}

/** Return a line for each service, or a summary for many. `settings`: what else uses the content. Pure. */
export function takingOf(takers, settings = []) {
  if (settings.length) {
    return [`Takes effect immediately for ${series(settings)}.`, ...(takers.length ? takingOf(takers) : [])];
  }
  if (!takers.length) return ["Not used by any service. No tasks will restart."];
  if (takers.length <= TOLD) return takers.map(({ name, text }) => `${name}: ${text}`);
  const first = series(takers.slice(0, 3).map(({ name }) => name));
  const restarting = takers.reduce((sum, { tasks = 0 }) => sum + tasks, 0);
  return [
    `${count(takers.length, "service")} will be updated, including ${first}. ` +
      `${count(restarting, "task")} will be replaced according to each service's update policy.`,
  ];
}

/** Return the form for new content: typed text, a file, or an earlier version. */
function renewal(api, model, kind, { id, name, settings }, renew) {
  const content = createContent(kind);
  const address = path`/${`${kind}s`}/${id}`;
  const earlier = element("select", {}, element("option", { value: "" }, ""));
  const choice = element("label", { hidden: true }, "Or roll back to version", earlier);
  api.get(`/shoal${address}/versions`).then(
    ([, ...versions]) => {
      earlier.append(
        ...versions.map((one) =>
          element(
            "option",
            { value: one.Version },
            `${one.Version} (created ${when(Date.parse(one.CreatedAt), Date.now())})`,
          ),
        ),
      );
      choice.hidden = !versions.length;
      renew();
    },
    () => {},
  ); // this daemon does not know versions
  function readers() {
    const sites = [...model.now.services.values()].filter(
      (one) => kind === "secret" && isBehindNames(one, name),
    );
    return [...settings, ...sites.map((one) => `the hostnames of ${one.Spec.Name}`)];
  }
  function takers() {
    const now = model.now;
    const tiles = Map.groupBy(
      tilesOf(now).filter((tile) => tile.state !== "stops"),
      (tile) => tile.service,
    );
    const services = [...now.services.values()].filter((service) =>
      uses(service.Spec.TaskTemplate?.ContainerSpec, kind, id),
    );
    return takersOf(services, (service) => tiles.get(service.ID)?.length ?? 0);
  }
  return {
    fields: [...content.fields, choice],
    plan() {
      const chosen = content.chosen();
      if (sizeErrorOf(kind, chosen)) return { will: sizeErrorOf(kind, chosen) };
      const lines = takingOf(takers(), readers()).map((line) => element("div", {}, plain(line)));
      if (chosen && earlier.value)
        return { will: "Provide new content or select a previous version, not both." };
      if (earlier.value) {
        return {
          will: [`${plain(name)} will be rolled back to version ${earlier.value}.`, ...lines],
          name: `Roll back to version ${earlier.value}`,
        };
      }
      if (chosen) {
        return {
          will: [`The new content (${bytes(chosen.size)}) will be stored unmodified.`, ...lines],
          name: `Update ${name}`,
        };
      }
      return {
        will: [
          takers().length
            ? "The current content will be retained as a previous version."
            : !settings.length && "The current content will not be retained.",
          ...lines,
        ].filter(Boolean),
      };
    },
    async act() {
      const {
        Spec: { Data: _, ...spec },
        Version: version,
        Shoal: before,
      } = await api.get(address);
      const data = content.chosen() ? { Data: await content.encoded() } : {};
      const rollback = earlier.value && `&rollbackTo=${earlier.value}`;
      await api.post(`${address}/update?version=${version.Index}&renew=true${rollback}`, {
        ...spec,
        ...data,
      });
      const { Shoal: after } = await api.get(address);
      if (before?.DataVersion !== after?.DataVersion) return `Updated to version ${after.DataVersion}.`;
      return before?.OldVersions
        ? `Updating ${series(Object.keys(before.OldVersions))} to version ${after.DataVersion}.`
        : "Content is unchanged.";
    },
  };
}
