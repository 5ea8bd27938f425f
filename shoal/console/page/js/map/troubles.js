// Prepares the problems from `GET /shoal/status` for the page. Pure.
//
// An entry is {key, mark, title, why, actions}. `why`: a list of texts, in which {telling} is the most
// important part. An action is {label, go} with an address, {label, command} for a shell, or {label, main,
// fix} for a button (see fixes.js).

import { path } from "../api.js";
import { isAdmin, mayDeploy, maySend } from "../rights.js";
import { nameOf } from "../nodes/standing.js";
import { lacksImage, moment, plain, reasonText, sentence, series, shortened } from "../words.js";

/** Entries that are shown at first, and the others that are named. */
export const SHOWN = 3;
export const NAMED = 3;
/** Length to which names on buttons are cut. */
const LABEL = 28;
/** The command for which a held release has a button. */
const RESUME = /`shoal service update --continue [^`]+`/;
const MARKS = ["failed", "unheard", "waits", "unready", "starts"];

/** `status`: the daemon's answer, or undefined before the first one. */
export function troublesOf(status, model, tiles, nodePrefix = "View tasks on") {
  const times = new Map();
  return (status?.Troubles ?? []).map((trouble) => {
    const about = `${trouble.Kind} ${trouble.IDs}`;
    const before = times.get(about) ?? 0;
    times.set(about, before + 1);
    const image = model.services.get(trouble.IDs[0])?.Spec.TaskTemplate?.ContainerSpec?.Image;
    const why = [
      trouble.Reason && { telling: sentence(reasonText(trouble.Reason, image)) },
      trouble.Meanwhile && sentence(trouble.Meanwhile.replace(RESUME, "“Resume”")),
    ].filter(Boolean);
    return {
      key: `${about} ${before}`,
      mark: markOf(trouble, tiles, model.nodes),
      title: trouble.Title,
      why,
      actions: [
        ...cureOf(trouble.Cure, trouble, model),
        ...pauseActionsOf(trouble, model),
        ...trouble.IDs.filter(
          (id) => trouble.Code === "rollback_withheld" && model.services.get(id)?.UpdateStatus?.Details?.Held,
        ).map((id) => ({ label: "Resume", fix: "endHold", id })),
        ...placeOf(trouble, model, nodePrefix),
      ].filter((action) => isOffered(action, model)),
    };
  });
}

/** Return what will be a problem, in the same form. The title names the time in the reader's zone. */
export function soonOf(status, model) {
  const soon = (status?.Soon ?? []).map((trouble) =>
    trouble.At
      ? {
          ...trouble,
          Title: trouble.Title.replace(trouble.When, moment(Date.parse(trouble.At), model.heard)),
        }
      : trouble,
  );
  return troublesOf({ Troubles: soon }, model, [], "View").map((entry) => ({
    ...entry,
    key: `soon ${entry.key}`,
  }));
}

/** True if this person may do it. Nodes are changed by administrators only. */
export const isOffered = ({ request, fix, id }, { services }) =>
  request
    ? maySend(request.path, services)
    : !fix || isAdmin || (services.has(id) && mayDeploy(services.get(id).Spec));

/** Return the worst state of the object's tasks. */
function markOf({ IDs: ids }, tiles, nodes) {
  // Its tasks may already run elsewhere.
  if (ids.some((id) => nodes.get(id)?.Status.State === "down")) return "unheard";
  const about = new Set(ids);
  const found = new Set(
    tiles.filter((tile) => about.has(tile.service) || about.has(tile.node)).map((tile) => tile.state),
  );
  return MARKS.find((state) => found.has(state)) ?? "unready";
}

/** Return the ways out of a paused update that its remedy does not have. */
function pauseActionsOf(
  { Code: code, IDs: [id], Cure: cure, Reason: reason = "", Meanwhile: text = "" },
  model,
) {
  const service = model.services.get(id);
  if (code !== "update_paused" || !service) return [];
  const offersImage = lacksImage(reason);
  const hasWayBack = cure?.Code === "roll_back_service" ? offersImage : text.includes("service rollback");
  const request = { method: "POST", path: path`/shoal/services/${id}/continue` };
  return [
    hasWayBack && service.PreviousSpec && { label: "Roll back", fix: "rollBack", id },
    (RESUME.test(text) || (offersImage && cure?.Code === "continue_update")) && {
      label: "Resume",
      fix: "request",
      request,
    },
  ].filter(Boolean);
}

/** Return the actions for a task that waits for its volumes: on their node, or on their page. */
function recoveryOf({ Volumes: volumes = [] }, node) {
  return [
    node &&
      node.Spec.Availability !== "active" && {
        label: `Activate ${shortened(nameOf(node), LABEL)}`,
        main: true,
        fix: "activate",
        id: node.ID,
      },
    ...volumes.slice(0, NAMED).map((name) => ({
      label: `${node ? "Move" : "Restore"} ${shortened(name, LABEL)}`,
      go: `/volumes?find=${encodeURIComponent(name)}`,
    })),
  ].filter(Boolean);
}

function cureOf(cure, { IDs: ids, Reason: reason = "" }, model) {
  const { services, nodes } = model;
  if (!cure) return [];
  const { Code: code, Details: details = {} } = cure;
  if (code === "remove_node" || code === "demote_node") {
    const gone = ids.filter((id) => nodes.has(id));
    const which = gone.length === 1 ? shortened(nameOf(nodes.get(gone[0])), LABEL) : "a node";
    return [
      { label: sentence(cure.Text), command: "" },
      gone.length > 0 && { label: `Remove ${which}`, fix: "remove", nodes: gone },
    ].filter(Boolean);
  }
  const named = [...nodes.values()].find(
    (node) => node.Status.State !== "down" && nameOf(node) === details.Node,
  );
  if (code === "activate_node" && named) {
    return [
      { label: `Activate ${shortened(details.Node, LABEL)}`, main: true, fix: "activate", id: named.ID },
    ];
  }
  if (code === "roll_back_stack") return [{ label: cure.Text, go: path`/stacks/${details.Stack}` }];
  if (code === "view_history") {
    const go = details.Stack
      ? path`/stacks/${details.Stack}?tab=revisions`
      : path`/services/${details.Service}?tab=history`;
    return [{ label: cure.Text, go }];
  }
  if (lacksImage(reason) && services.has(ids[0])) {
    return [
      {
        label: "Update image",
        main: true,
        go: `/services/${encodeURIComponent(services.get(ids[0]).Spec.Name)}?press=Update%20image`,
      },
    ];
  }
  if (code === "back_up_volume") return [volumeJob("backup", details.Volume)];
  if (code === "restore_volume") return [volumeJob("restore", details.Volume)];
  if (code === "free_disk_space" && nodes.has(ids[0])) {
    return [
      {
        label: cure.Text,
        go: `/nodes/${encodeURIComponent(nameOf(nodes.get(ids[0])))}?press=Prune%20images`,
      },
    ];
  }
  if (code === "update_secret") {
    return [
      {
        label: `Update ${shortened(details.Secret, LABEL)}`,
        main: true,
        go: `/secrets?find=${encodeURIComponent(details.Secret)}`,
      },
    ];
  }
  const service = services.get(ids[0]);
  if (code === "pin_to_node" && service) return eitherVolume(service, details.Node, nodes);
  if (code === "roll_back_service" && service?.PreviousSpec) {
    return [{ label: cure.Text, main: true, fix: "rollBack", id: service.ID }];
  }
  const labeling = details.Labels && {
    label: `Add node label ${series(details.Labels)}`,
    main: true,
    fix: "label",
    labels: details.Labels,
    nodes: [...nodes.values()].filter((node) => node.Status.State !== "down").map((node) => node.ID),
    id: named?.ID,
  };
  if (code === "label_node" && labeling) return [{ label: sentence(cure.Text), command: "" }, labeling];
  if ((code === "view_logs" || code === "view_requests") && service) {
    const query = code === "view_logs" ? "show=log" : "show=log&task=requests";
    return [{ label: cure.Text, go: `/services/${encodeURIComponent(service.Spec.Name)}?${query}` }];
  }
  if (code === "explain_service" && service) {
    const target = encodeURIComponent(details.Services?.[0] ?? details.Service ?? service.Spec.Name);
    const recovery = details.Goal === "recover_volume" ? recoveryOf(details, named) : [];
    const go = `/services/${target}?show=why`;
    return /^(View|List) /.test(cure.Text)
      ? [...recovery, { label: cure.Text, go }]
      : [
          { label: cure.Text, command: "" },
          { label: "View diagnostics", go },
        ];
  }
  if (!cure.Request) return [{ label: cure.Text, command: cure.Command }];
  const { Method: method, Path: target, Body: body } = cure.Request;
  const request = { method, path: target, body };
  if (code === "restart_service") {
    return [
      {
        label: cure.Text,
        will: `All tasks of ${plain(details.Service)} will be replaced in a rolling update.`,
        fix: "request",
        request,
      },
    ];
  }
  if (code !== "remove_constraints" || !service)
    return [{ label: cure.Text, main: true, fix: "request", request }];
  const will =
    `${plain(service.Spec.Name)} will no longer require ${plain(series(constraintsOf(service.Spec)))} and ` +
    "can run on any node.";
  return [labeling, { label: cure.Text, will, fix: "update", id: service.ID, request }].filter(Boolean);
}

/** A backup harms nothing. A restore replaces data, and stops tasks. */
function volumeJob(job, name) {
  const request = { method: "POST", path: path`/shoal/volumes/${name}/${job}`, body: {} };
  if (job === "backup") return { label: "Back up now", main: true, fix: "request", request };
  return {
    label: "Retry restore",
    fix: "request",
    will: `Tasks that use ${plain(name)} will be stopped while its latest backup is restored.`,
    request,
  };
}

const constraintsOf = (spec) => spec?.TaskTemplate?.Placement?.Constraints ?? [];

/**
 * Return the choices for a task that started with an empty volume while its data is on `host`. Only a user
 * can know which of the two is right.
 */
function eitherVolume({ ID: id, Version: { Index: version }, Spec: spec }, host, nodes) {
  const { TaskTemplate: template } = spec;
  const name = plain(spec.Name);
  const away = [...nodes.values()].some((node) => nameOf(node) === host && node.Status.State === "down");
  const asked = (label, will, changed) => ({
    label,
    will,
    fix: "update",
    id,
    request: {
      method: "POST",
      path: `${path`/services/${id}/update`}?version=${version}&registryAuthFrom=spec`,
      body: { ...spec, TaskTemplate: { ...template, ...changed } },
    },
  });
  return [
    asked(
      `Pin to ${shortened(host, LABEL)}`,
      `${name} will run only on ${plain(host)}` +
        `${away ? " and will stay pending while that node is down" : ""}. ` +
        "Data written to the new volume stays on the current node.",
      {
        Placement: { ...template.Placement, Constraints: [...constraintsOf(spec), `node.hostname==${host}`] },
      },
    ),
    asked(
      "Keep new volume",
      `${name} will restart once. The old data on ${plain(host)} is kept but no longer used.`,
      { ForceUpdate: (template.ForceUpdate ?? 0) + 1 },
    ),
  ];
}

const LISTS = { volume: "volumes", secret: "secrets", config: "configs", network: "networks" };

/** Return the address of a page with more details. */
function placeOf({ Kind: kind, IDs: [id] }, model, nodePrefix) {
  const service =
    model.services.get(id) ??
    [...model.services.values()].find(({ Shoal: shoal }) => shoal?.HostNames && id in shoal.HostNames);
  const node = model.nodes.get(id);
  const see = (name, go) => [{ label: `View ${shortened(name, LABEL)}`, go }];
  if (service) return see(service.Spec.Name, `/services/${encodeURIComponent(service.Spec.Name)}`);
  if (node) {
    return [
      {
        label: `${nodePrefix} ${shortened(nameOf(node), LABEL)}`,
        go: `/nodes/${encodeURIComponent(nameOf(node))}`,
      },
    ];
  }
  const found = model[`${kind}s`]?.get?.(id);
  const name = found?.Spec?.Name ?? found?.Name ?? id;
  if (kind === "stack") return see(name, `/stacks/${encodeURIComponent(name)}`);
  return name && kind in LISTS ? see(name, `/${LISTS[kind]}?find=${encodeURIComponent(name)}`) : [];
}

/**
 * Return the problems behind the `shown` ones: {number, named: [{title, go}]}, with the first three by name.
 */
export function moreOf(entries, shown = SHOWN) {
  const more = entries.slice(shown);
  return {
    number: more.length,
    named: more
      .slice(0, NAMED)
      .map(({ title, actions }) => ({ title, go: actions.find((action) => action.go)?.go })),
  };
}
