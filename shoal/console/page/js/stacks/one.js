// The page of one stack: its current deployment, its services, logs, variables, revisions and volumes, live.

import { path } from "../api.js";
import { BACK, offerBack } from "../back.js";
import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { createStatus } from "../map/status.js";
import { tilesOf } from "../map/tiles.js";
import { isAdmin, mayDeployStack } from "../rights.js";
import { renew } from "../service/rows.js";
import { card, pageHeader } from "../ui/layout.js";
import { createTabs } from "../ui/tabs.js";
import { count, few, natural, plain, series } from "../words.js";
import { stackBadge } from "./list.js";
import { createStackLog } from "./logs.js";
import { showRepository } from "./repository.js";
import { createRevisionView } from "./revision_view.js";
import { createServicesTable } from "./services_table.js";
import { LABEL, isDegraded, othersOf, stacksOf } from "./stacks.js";
import { watchSummary } from "./summary.js";
import { createVariablesTab } from "./variables_tab.js";
import { createStackVolumes } from "./volumes.js";

export function showStack(root, context) {
  const { model, api, go } = context;
  const { name } = context.parameters;
  const stands = element("p", { class: "stands soft" });
  const status = element("span");
  const services = createServicesTable();
  const revisions = createRevisionView({ api, model, stack: name });
  const others = element("div");
  const buttons = element("div");
  const repository = element("div");
  const title = element(
    "div",
    { class: "title" },
    element("h1", {}, element("bdi", {}, plain(name))),
    status,
  );
  const notes = element("div");
  const log = createStackLog(context, name);
  const volumes = createStackVolumes(context, name);
  const variables = mayDeployStack(name) ? createVariablesTab(api, name) : undefined;
  function openTab(key) {
    variables?.setOpen(key === "variables");
    ({ logs: log, backups: volumes })[key]?.open();
  }
  const tabs = createTabs({
    label: "Stack",
    tabs: [
      { key: "overview", title: "Overview", content: [repository, services.element, notes, others] },
      { key: "logs", title: "Logs", content: log.element },
      variables && { key: "variables", title: "Variables", content: variables.element },
      { key: "revisions", title: "Revisions", content: revisions.history },
      { key: "backups", title: "Backups", content: volumes.element },
    ].filter(Boolean),
    onSelect: openTab,
  });
  root.append(
    element(
      "div",
      { class: "service stack" },
      pageHeader([title, stands], buttons),
      revisions.current,
      tabs.element,
    ),
  );

  let was = false;
  let ran = false;
  let follows = false; // the buttons stay after the removal, with its result

  function draw(now) {
    if (!now.heard) return;
    const stack = stacksOf(now, tilesOf(now), problems.now).find((one) => one.name === name);
    const parts = othersOf(now, name);
    const known = Boolean(stack || parts.length || follows);
    was ||= known;
    ran ||= Boolean(stack);
    renew(
      stands,
      [stack?.text, known, follows],
      () =>
        stack?.text ??
        (known
          ? `No services${follows ? " yet" : ""}.`
          : [was ? "Stack removed. " : "Stack not found. ", element("a", { href: "/stacks" }, "All stacks")]),
    );
    renew(buttons, [was, ran], () => [
      was &&
        mayDeployStack(name) &&
        deeds([
          ran && {
            name: "Edit stack",
            main: true,
            act: async () => go(`/stacks?deploy=${encodeURIComponent(name)}`),
          },
          { name: "Remove", danger: true, ask: () => remove(api, () => model.now, name, go, follows) },
        ]),
    ]);
    renew(status, stack?.state ?? "", () => stack && stackBadge(stack.state));
    revisions.setDegraded(Boolean(stack?.services.some(isDegraded)));
    tabs.element.hidden = !known;
    summary.follow(stack?.services.map(({ id, standing }) => [now.services.get(id)?.Version, standing.text]));
    revisions.setServing(summary.now.revisions[0]);
    services.update(now, stack?.services ?? [], summary.now.services);
    renew(notes, summary.now.notes, () =>
      summary.now.notes.map((text) => element("p", { class: "callout" }, plain(text))),
    );
    log.update(stack?.services ?? []);
    const mounted = summary.now.services.flatMap((service) => service.volumes.map((volume) => volume.name));
    volumes.update([...new Set(mounted)].sort(natural));
    renew(others, parts, () => parts.length > 0 && card("Resources", drawResources(parts)));
  }

  const problems = createStatus({ api, model }, () => draw(model.now));
  const summary = watchSummary(api, name, () => draw(model.now));
  const ends = [
    summary.end,
    log.end,
    volumes.end,
    () => variables?.setOpen(false),
    problems.end,
    model.listen(draw),
    revisions.end,
    showRepository(repository, api, name, model, (has) => {
      follows = has;
      draw(model.now);
    }),
  ];
  draw(model.now);
  openTab(tabs.getSelected());
  return () => ends.forEach((end) => end());
}

/** `parts`: from othersOf. */
const drawResources = (parts) =>
  element(
    "dl",
    { class: "stack-resources" },
    parts.map(([kind, names]) => [
      element("dt", {}, kind),
      element(
        "dd",
        {},
        names.map((one, at) => [
          at > 0 && ", ",
          element("a", { href: `/${kind}?find=${encodeURIComponent(one)}` }, element("bdi", {}, plain(one))),
        ]),
      ),
    ]),
  );

/** Return the stack's services and networks from the API, from which they can be created again. */
async function partsOf(api, name) {
  const [services, networks] = await Promise.all([api.get("/services"), api.get("/networks")]);
  return {
    services: services.filter((one) => one.Spec.Labels?.[LABEL] === name),
    networks: networks.filter((one) => one.Labels?.[LABEL] === name),
  };
}

/**
 * Return the file that the stack was deployed from, or null if the daemon wrote it from the running services.
 */
async function fileOf(api, name) {
  const file = await api.get(`${path`/shoal/stacks/${name}/file`}?services=true`).catch(() => null);
  return file?.Written ? null : file;
}

/** Return the volumes that belong to a stack, by the services that mount them. Pure. */
export function volumesOf(services, stack) {
  const mounts = [...services.values()]
    .filter(({ Spec: spec }) => spec.Labels?.[LABEL] === stack)
    .flatMap(({ Spec: spec }) => spec.TaskTemplate?.ContainerSpec?.Mounts ?? []);
  return [
    ...new Set(
      mounts
        .filter(
          ({ Type: type, VolumeOptions: options }) => type === "volume" && options?.Labels?.[LABEL] === stack,
        )
        .map(({ Source: source }) => source),
    ),
  ].sort(natural);
}

/**
 * Return the button that removes the whole stack. The user has to type its name. Its volumes, secrets and
 * configs stay, as the page could not restore them, unless the user wants them gone, or nothing else is left.
 */
function remove(api, now, name, go, follows) {
  const volumes = isAdmin ? volumesOf(now().services, name) : [];
  const files = othersOf(now(), name).filter(([kind]) => kind !== "networks");
  const kept = [
    ...volumes.map((one) => `volume ${one}`),
    ...files.flatMap(([kind, names]) => names.map((one) => `${kind.slice(0, -1)} ${one}`)),
  ];
  const whole = element("input", { type: "checkbox" });
  const typed = element("input", {
    required: true,
    spellcheck: "false",
    autocomplete: "off",
    autocapitalize: "off",
    "aria-label": "Type the stack name to confirm",
  });
  let onlyFiles = false;
  return {
    fields: [
      element("label", {}, "Type the stack name to confirm", typed),
      now().services.size > 0 &&
        kept.length > 0 &&
        element(
          "label",
          {},
          whole,
          ` Also remove ${volumes.length ? "volumes, secrets and configs" : "secrets and configs"}`,
        ),
    ].filter(Boolean),
    plan() {
      const services = stacksOf(now(), tilesOf(now())).find((one) => one.name === name)?.services ?? [];
      const tasks = services.reduce((sum, service) => sum + service.tiles.length, 0);
      const others = othersOf(now(), name);
      const said = ([kind, names]) => count(names.length, kind.slice(0, -1));
      if (!services.length && !others.length && !follows)
        return { will: "This stack has already been removed." };
      onlyFiles = !services.length && !follows && files.length === others.length;
      const parts = [
        services.length && count(services.length, "service"),
        tasks && count(tasks, "task"),
        ...others.filter(([kind]) => kind === "networks").map(said),
      ].filter(Boolean);
      const left = plain(few(kept));
      const goes = parts.length
        ? `This removes ${series(parts)}.`
        : "The stack will be disconnected from its repository.";
      const stays = kept.length ? ` Retained for reuse by a new stack with the same name: ${left}.` : "";
      const will = onlyFiles
        ? `This permanently removes the remaining resources: ${left}.`
        : whole.checked
          ? `${goes} Also removed permanently: ${left}.${volumes.length ? " Volume backups are retained." : ""}`
          : `${goes}${stays} ${parts.length ? BACK : ""}`;
      return {
        will,
        name:
          [name, plain(name)].includes(typed.value.trim()) &&
          `Remove ${name}${whole.checked ? " and its data" : ""}`,
        danger: true,
      };
    },
    async act() {
      if (whole.checked) {
        const { refusal, removed, warnings } = await api.post("/stacks/remove", {
          stack: name,
          whole: true,
          volumes,
        });
        if (refusal || !removed) throw new Error(refusal?.text ?? warnings.join(" "));
        go("/stacks");
        return;
      }
      const before = await partsOf(api, name);
      const file = before.services.length ? await fileOf(api, name) : null;
      const { refusal, removed, warnings } = await api.post("/stacks/remove", {
        stack: name,
        ...(onlyFiles && { files: true }),
      });
      const after = await partsOf(api, name).catch(() => ({ services: [], networks: [] }));
      const left = new Set([...after.services, ...after.networks].map((one) => one.ID ?? one.Id));
      const services = before.services.filter((one) => !left.has(one.ID));
      const networks = before.networks.filter((one) => !left.has(one.Id));
      if (services.length || networks.length) {
        await offerBack(api, { name, address: path`/stacks/${name}`, services, networks, file });
      }
      if (refusal || !removed) throw new Error(refusal?.text ?? warnings.join(" "));
      go("/stacks");
    },
  };
}
