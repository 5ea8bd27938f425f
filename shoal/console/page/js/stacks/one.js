// The page of one stack: its current deployment, its services, logs, variables, revisions and volumes, live.

import { deeds } from "../deeds.js";
import { element } from "../dom.js";
import { createStatus } from "../map/status.js";
import { tilesOf } from "../map/tiles.js";
import { mayDeployStack } from "../rights.js";
import { renew } from "../service/rows.js";
import { card, pageHeader } from "../ui/layout.js";
import { createTabs } from "../ui/tabs.js";
import { natural, plain } from "../words.js";
import { stackBadge } from "./list.js";
import { createStackLog } from "./logs.js";
import { createRemovalForm } from "./removal.js";
import { showRepository } from "./repository.js";
import { createRevisionView } from "./revision_view.js";
import { createServicesTable } from "./services_table.js";
import { isDegraded, othersOf, stacksOf } from "./stacks.js";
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
          : [
              was ? "Stack removed. " : "Stack not found. ",
              element("a", { href: "/stacks" }, "All stacks"),
              ", or ",
              element(
                "a",
                { href: `/volumes?find=${encodeURIComponent(`${name}_`)}` },
                "volumes that it has left",
              ),
            ]),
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
          {
            name: "Remove",
            danger: true,
            ask: (onChange) => createRemovalForm({ api, model, go, name, isSynced: follows }, onChange),
          },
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
