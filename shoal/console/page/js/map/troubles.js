// Prepares the problems from `GET /shoal/status` for the page. Pure.
//
// An entry is {key, mark, title, why, actions}. `why`: a list of texts, in which {telling} is the most
// important part. An action is {label, go} with an address, {label, main, request} with a request for the
// API, {label, out} with a node to remove, or {label, command} for a shell. If it asks first, it has `will`,
// a sentence, or `choices()`: [{name, does, will, danger, safe, request or out}], of which the user chooses
// one. The `safe` one is chosen beforehand, or none. `danger`: it is destructive or risky.
// `volumes`: names of volumes; `choices(there)` gets the IDs of the nodes that have one of them.

import { path } from "../api.js";
import { lossOf } from "../nodes/lost.js";
import { isAdmin, maySend } from "../rights.js";
import { homesOf, keepsData, movable, startsThere, whereIs } from "../service/data.js";
import { nameOf } from "../nodes/standing.js";
import { lacksImage, moment, natural, plain, reasonText, sentence, series, shortened } from "../words.js";

/** Entries that are shown at first, and the others that are named. */
export const SHOWN = 3;
export const NAMED = 3;
/** Length to which names on buttons are cut. */
const LABEL = 28;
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
      trouble.Meanwhile && sentence(trouble.Meanwhile),
    ].filter(Boolean);
    return {
      key: `${about} ${before}`,
      mark: markOf(trouble, tiles, model.nodes),
      title: trouble.Title,
      why,
      actions: [...cureOf(trouble.Cure, trouble, model), ...placeOf(trouble, model, nodePrefix)].filter(
        (action) => isOffered(action, model),
      ),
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
export const isOffered = ({ request, out, choices }, { services }) =>
  request ? maySend(request.path, services) : isAdmin || !(out || choices);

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

function cureOf(cure, { IDs: ids, Reason: reason = "" }, model) {
  const { services, nodes } = model;
  if (!cure) return [];
  const { Code: code, Details: details = {} } = cure;
  if (code === "remove_node" || code === "demote_node") {
    return [
      { label: sentence(cure.Text), command: "" },
      takingOut(
        ids.filter((id) => nodes.has(id)),
        model,
      ),
    ].filter(Boolean);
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
  const shows = code === "view_logs" || code === "explain_service";
  const service = services.get(ids[0]);
  const constraints = constraintsOf(service?.Spec);
  if (code === "pin_to_node" && service) return eitherVolume(service, details.Node, nodes);
  const dropped = cure.Request?.Body?.TaskTemplate
    ? constraints.filter((one) => !constraintsOf(cure.Request.Body).includes(one))
    : [];
  const labels = dropped.length || code === "label_node" ? labelsFor(constraints, nodes) : undefined;
  const named = details.Node;
  const given = labels
    ? [labelling(labels, ids.map((one) => services.get(one)).filter(Boolean), model, named)]
    : [];
  if (given.length && !cure.Request) return given;
  if ((code === "view_logs" || code === "view_requests") && service) {
    const query = code === "view_logs" ? "show=log" : "show=log&task=requests";
    return [{ label: cure.Text, go: `/services/${encodeURIComponent(service.Spec.Name)}?${query}` }];
  }
  // The service's page shows the reasons.
  if (!cure.Request) return [{ label: cure.Text, command: shows && service ? "" : cure.Command }];
  const { Method: method, Path: target, Body: body } = cure.Request;
  const request = { method, path: target, body };
  if (code === "restart_service") {
    return [
      {
        label: cure.Text,
        will: `All tasks of ${plain(details.Service)} will be replaced in a rolling update.`,
        request,
      },
    ];
  }
  if (!dropped.length) return [{ label: cure.Text, main: true, request }];
  const lost = keepsData(service.Spec)
    ? " Data is not moved, so the service will start with an empty volume."
    : "";
  return [
    ...given,
    {
      label: cure.Text,
      will:
        `${plain(service.Spec.Name)} will no longer require ${plain(series(dropped))} and ` +
        `can run on any node.${lost}`,
      request,
    },
  ];
}

/** A backup harms nothing. A restore replaces data, and stops tasks. */
function volumeJob(job, name) {
  const request = { method: "POST", path: path`/shoal/volumes/${name}/${job}`, body: {} };
  if (job === "backup") return { label: "Back up now", main: true, request };
  return {
    label: "Retry restore",
    will: `Tasks that use ${plain(name)} will be stopped while its latest backup is restored.`,
    request,
  };
}

const constraintsOf = (spec) => spec?.TaskTemplate?.Placement?.Constraints ?? [];

/** Return {disk: "ssd"} if a constraint only lacks labels that no node has; else undefined. */
export function labelsFor(constraints, nodes) {
  const there = [...nodes.values()].filter((node) => node.Status.State !== "down");
  const labels = {};
  for (const one of constraints) {
    const [, key, value] = one.match(/^\s*node\.labels\.([^\s=!]+)\s*==\s*(.*?)\s*$/i) ?? [];
    if (!key && !/!=|^\s*node\.role/.test(one)) return undefined; // a label does not replace a missing node
    if (key && !there.some((node) => node.Spec.Labels?.[key]?.toLowerCase() === value.toLowerCase())) {
      labels[key] = value;
    }
  }
  return Object.keys(labels).length ? labels : undefined;
}

/**
 * Return the action for nodes that do not answer. They are removed one at a time, after the user has seen the
 * cost. That is only calculated on request, as it depends on all tasks.
 */
function takingOut(ids, model) {
  const does = (id) => `Remove ${shortened(nameOf(model.nodes.get(id)), LABEL)}`;
  if (ids.length > 1) {
    return {
      label: "Remove a node",
      choices: () =>
        ids.map((id) => ({
          name: nameOf(model.nodes.get(id)),
          out: id,
          does: does(id),
          will: lossOf(model, id),
        })),
    };
  }
  const [id] = ids;
  return (
    id && {
      label: does(id),
      out: id,
      get will() {
        return lossOf(model, id);
      },
    }
  );
}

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

/**
 * Return the choices for the node that gets the missing labels. The one with the services' data is chosen
 * beforehand.
 * `named`: the host that the managers name for its data.
 */
function labelling(labels, services, model, named) {
  const text = plain(series(Object.entries(labels).map(([key, value]) => `${key}=${value}`)));
  const nodes = [...model.nodes.values()];
  const known = nodes.filter((node) => nameOf(node) === named).map((node) => node.ID);
  const keeping = services.filter(({ Spec: spec }) => keepsData(spec));
  const unknown = keeping.filter(({ ID: id }) => !known.length && !homesOf(model, id).size);
  const volumes = unknown.flatMap(({ Spec: spec }) => movable(spec));
  const homesWith = (there) =>
    new Map(
      keeping.map(({ ID: id }) => [
        id,
        unknown.some((one) => one.ID === id)
          ? new Set(there)
          : homesOf(model, id).size
            ? homesOf(model, id)
            : new Set(known),
      ]),
    );
  return {
    label: `Add node label ${text}`,
    main: true,
    ...(volumes.length && { volumes }),
    hint: (there = []) =>
      keeping.map((service) => whereIs(service, homesWith(there).get(service.ID), model.nodes)).join(" "),
    choices: (there = []) =>
      nodes
        .filter((node) => node.Status.State !== "down")
        .map((node) => {
          const name = nameOf(node);
          const body = { ...node.Spec, Labels: { ...node.Spec.Labels, ...labels } };
          const { says, isSafe } = startsThere(node, services, homesWith(there), model.nodes);
          const request = {
            method: "POST",
            path: `${path`/nodes/${node.ID}/update`}?version=${node.Version.Index}`,
            body,
          };
          return {
            name,
            does: `Add label to ${name}`,
            will: `${plain(name)} will be labeled ${text}. ${says}`,
            danger: !isSafe,
            safe: isSafe,
            request,
          };
        })
        .sort((one, other) => natural(one.name, other.name)),
  };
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
