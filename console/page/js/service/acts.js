// The actions on a service, as deeds.js expects them. The forecast uses the model; the action itself applies
// to the service as it is at that moment.

import { path } from "../api.js";
import { BACK, offerBack } from "../back.js";
import { element } from "../dom.js";
import { count, lasting, plain, series, shortened } from "../words.js";
import { createSharing } from "./check.js";
import { LEAVES_DATA, leavesData } from "./data.js";
import { RESTARTED, differences, imageOf, summary, whole } from "./differences.js";
import { createLookup, pinned } from "./images.js";
import { createInFile } from "./in_file.js";
import { all } from "./standing.js";
import { createStaying } from "./staying.js";

/** Return an image's name for a button. */
export const short = (image) => shortened(image.split("/").at(-1), 28);

const FAILED = {
  pause: "the update is paused",
  rollback: "the service is rolled back",
  continue: "the update continues",
};

/** Return how an update will proceed, in a sentence. Pure. */
export function paceOf({ UpdateConfig: config }, tasks) {
  const {
    Parallelism: atOnce = 1,
    Delay: delay = 0,
    Order: order = "stop-first",
    FailureAction: action = "pause",
  } = config ?? {};
  const isStartFirst = order === "start-first";
  if (tasks <= 1) {
    const stops = isStartFirst
      ? "does not stop before its successor serves"
      : "stops before its successor starts";
    return `and ${stops}. If that fails, ${FAILED[action]}.`;
  }
  const pace =
    atOnce === 0 || atOnce >= tasks
      ? "all at once"
      : `${atOnce} at a time${delay ? `, ${lasting(delay / 1e6)} apart` : ""}`;
  const stops = isStartFirst
    ? "none stops before its successor serves"
    : "each stops before its successor starts";
  return `${pace}; ${stops}. If one fails, ${FAILED[action]}.`;
}

/** Change the spec of the service as it is now, and the file of its stack. `inFile`: see createInFile. */
async function change(api, id, edit, { query = "", inFile } = {}) {
  const service = await api.get(path`/services/${id}`);
  const spec = structuredClone(service.Spec);
  edit(spec);
  const answer = await api.post(
    `${path`/services/${id}/update?version=${service.Version.Index}&registryAuthFrom=spec`}${query}`,
    spec,
  );
  return [...(answer?.Warnings ?? []), await inFile?.write(service)].filter(Boolean).join(" ");
}

/** Return the spec after an edit. */
function edited(service, edit) {
  const spec = structuredClone(service.Spec);
  edit(spec);
  return spec;
}

export function actsOf({ api, id, now, tasks, go }) {
  const service = () => now().services.get(id);
  const name = () => service()?.Spec.Name ?? id;
  const mode = service()?.Spec.Mode ?? {};
  const staying = (renew) => createStaying({ api, now, ids: [id], renew });
  return [
    mode.Replicated && {
      name: "Scale",
      ask: (renew) => scale(api, id, service, name, createSharing(api, renew)),
    },
    !mode.ReplicatedJob &&
      !mode.GlobalJob && {
        name: "Change the image",
        ask: (renew) => image(api, id, service, name, tasks, staying(renew), renew),
      },
    {
      name: mode.ReplicatedJob || mode.GlobalJob ? "Run it again" : "Restart",
      ask: (renew) => restart(api, id, service, name, tasks, staying(renew)),
    },
    { name: "Remove", apart: true, ask: () => remove(api, id, service, name, tasks, go) },
  ];
}

function scale(api, id, service, name, sharingOf) {
  const now = () => service()?.Spec.Mode.Replicated?.Replicas ?? 1;
  const input = element("input", {
    type: "number",
    min: 0,
    max: 100000,
    required: true,
    value: now(),
    size: 6,
  });
  const wanted = () => (/^\d+$/.test(input.value) ? Number(input.value) : undefined);
  const inFile = createInFile({ api, id });
  const give = (to) => (spec) => {
    spec.Mode.Replicated.Replicas = to;
  };
  return {
    fields: [element("label", {}, "Tasks", input), inFile.field],
    plan() {
      const to = wanted();
      const from = now();
      const load = service()?.Shoal?.Autoscale;
      inFile.propose(
        to !== undefined && to !== from && service() ? { Spec: edited(service(), give(to)) } : undefined,
      );
      if (to === undefined) return { will: "A whole number, 0 or more." };
      if (to === from) return { will: `${plain(name())} already has ${count(from, "task")}.` };
      if (load && to && from) {
        return {
          will:
            `Its load decides how many tasks ${plain(name())} has, between ${load.Min} and ` +
            `${load.Max}. With 0 it stops.`,
        };
      }
      if (to === 0) {
        return {
          will:
            `${all(from)} ${from === 1 ? "stops" : "stop"}. ${plain(name())} stays, and can be ` +
            "scaled up again.",
          name: `Stop ${shortened(name(), 28)}`,
        };
      }
      const does =
        to > from
          ? `${to - from} more ${to - from === 1 ? "starts" : "start"}`
          : `${from - to} ${from - to === 1 ? "stops" : "stop"} once their connections end`;
      const many =
        // Probably a digit too many.
        from && to >= 10 * from && to >= 50 ? ` That is ${Math.floor(to / from)} times as many.` : "";
      const will = `${plain(name())} goes from ${from} to ${count(to, "task")}: ${does}.${many}`;
      const sharing =
        to > from && service() ? sharingOf(service(), { Spec: edited(service(), give(to)) }) : "";
      if (sharing === undefined) return { will };
      const button = `Run ${count(to, "task")}`;
      if (!sharing) return { will, name: button };
      const warning = element("div", { class: "failed" }, plain(sharing));
      return { will: [element("div", {}, will), warning], name: button, plain: true };
    },
    act: () => change(api, id, give(wanted()), { inFile }),
  };
}

function image(api, id, service, name, tasks, stay, renew) {
  const attributes = { required: true, spellcheck: "false", autocomplete: "off", class: "long" };
  const input = element("input", {
    value: imageOf(service()?.Spec),
    oninput: () => lookup.look(input.value.trim()),
    ...attributes,
  });
  const lookup = createLookup(api, renew);
  const inFile = createInFile({ api, id });
  const give = (to) => (spec) => {
    spec.TaskTemplate.ContainerSpec.Image = to;
  };
  return {
    fields: [element("label", {}, "Image", input), stay.field, inFile.field],
    plan() {
      const to = input.value.trim();
      inFile.propose(
        to && to !== imageOf(service()?.Spec) && service()
          ? { Spec: edited(service(), give(to)) }
          : undefined,
      );
      if (!to) return { will: "An image, as in registry.example/shop/pay:2.4." };
      const will = (
        `${count(tasks(), "task is", "tasks are")} replaced, ` +
        `${paceOf(service()?.Spec ?? {}, tasks())} ${stay.says()}`
      ).trim();
      if (lookup.lack()) {
        return {
          will: element("span", { class: "failed" }, plain(lookup.lack())),
          name: `Go to ${short(to)}`,
          plain: true,
        };
      }
      if (to === imageOf(service()?.Spec)) {
        return {
          will: `If the registry has a newer one under this name, ${will}`,
          name: `Fetch ${short(to)} again`,
          plain: !stay.isSafe(),
        };
      }
      return { will, name: `Go to ${short(to)}`, plain: !stay.isSafe() };
    },
    act: () =>
      lookup
        .heed()
        .then(stay.keep)
        .then(() => renewImage(api, id, input.value.trim(), inFile)),
  };
}

async function renewImage(api, id, to, inFile) {
  const { TaskTemplate: runs } = (await api.get(path`/services/${id}`)).Spec;
  const { image, platforms, warning } = await pinned(api, to, runs);
  if (image === runs.ContainerSpec.Image) return warning || "The registry has nothing newer under this name.";
  const warnings = await change(
    api,
    id,
    ({ TaskTemplate: template }) => {
      template.ContainerSpec.Image = image;
      if (platforms) template.Placement = { ...template.Placement, Platforms: platforms };
    },
    { inFile },
  );
  return [warning, warnings].filter(Boolean).join(" ");
}

function restart(api, id, service, name, tasks, stay) {
  const { ReplicatedJob, GlobalJob } = service()?.Spec.Mode ?? {};
  const called = shortened(name(), 28);
  const again = {
    will: "All its tasks run once more, from the start. Those that still run are stopped.",
    name: `Run ${called} again`,
  };
  const anew = () => ({
    will: (
      `${count(tasks(), "task is", "tasks are")} replaced with the same settings, ` +
      `${paceOf(service()?.Spec ?? {}, tasks())} ${stay.says()}`
    ).trim(),
    name: `Restart ${called}`,
    plain: !stay.isSafe(),
  });
  return {
    fields: [stay.field],
    plan: () => (ReplicatedJob || GlobalJob ? again : anew()),
    act: () =>
      stay.keep().then(() =>
        change(api, id, (spec) => {
          spec.TaskTemplate.ForceUpdate = (spec.TaskTemplate.ForceUpdate ?? 0) + 1;
        }),
      ),
  };
}

/** Return what else ends with a service. Pure. */
export function endsWith({ Spec: spec, Endpoint: endpoint } = {}) {
  const ports = [...new Set((endpoint?.Ports ?? []).map((port) => port.PublishedPort).filter(Boolean))];
  const stack = spec?.Labels?.["com.docker.stack.namespace"];
  const sentences = [];
  if (ports.length === 1) sentences.push(` Port ${ports[0]} closes.`);
  if (ports.length > 1) sentences.push(` Ports ${series(ports)} close.`);
  if (stack) sentences.push(` It belongs to the stack ${plain(stack)}, whose next deploy makes it again.`);
  return sentences.join("");
}

function remove(api, id, service, name, tasks, go) {
  return {
    plan: () => ({
      will:
        `${plain(name())} goes, with ${count(tasks(), "task")}.${endsWith(service())} Volumes stay ` +
        `on their nodes. ${BACK}`,
      name: `Remove ${shortened(name(), 28)}`,
      plain: true,
    }),
    async act() {
      const was = await api.get(path`/services/${id}`);
      await api.remove(path`/services/${id}`);
      await offerBack(api, {
        name: was.Spec.Name,
        address: path`/services/${was.Spec.Name}`,
        services: [was],
      });
      go("/services");
    },
  };
}

/**
 * Return what a rollback does to the tasks, in a sentence. Which of them it replaces depends on what differs.
 * Pure.
 */
export function goingBack({ RollbackConfig: config }, tasks) {
  if (!tasks) return "It has no tasks now.";
  return tasks === 1
    ? `If its task has to be replaced, it ${paceOf({ UpdateConfig: config }, 1).replace(/^and /, "")}`
    : `Tasks that have to be replaced go ${paceOf({ UpdateConfig: config }, tasks)}`;
}

/**
 * Return what a step back changes, in a few words for its button: "Go back to nginx:1.26, and 2 more". Pure.
 */
export function stepBack(found) {
  const wordsOf = ({ what, after }) =>
    what === "image"
      ? short(after)
      : what === "tasks"
        ? count(Number(after), "task")
        : `${what} ${shortened(after, 20)}`;
  const back = found.filter(({ after }) => after);
  const [first] = back.length ? back : found;
  const more = found.length - 1;
  const step = back.length ? `Go back to ${wordsOf(first)}` : `Take out ${first.what}`;
  return more ? `${step}, and ${more} more` : step;
}

/** Return options as the header for them has them: base64 of JSON in UTF-8. */
const encoded = (options) => btoa(String.fromCharCode(...new TextEncoder().encode(JSON.stringify(options))));

/**
 * Return the form that restores the previous spec, or `version` of the history with its options `shoal`.
 * Without them, only the specs are compared.
 */
export function backTo({ api, id, model, spec, shoal, version, main, tasks }) {
  const service = () => model.now.services.get(id);
  const of = (one) => (version ? whole(one, model.now.networks) : one.Spec);
  const changes = () =>
    service()
      ? differences(of(service()), of({ Spec: spec, Shoal: shoal })).filter(
          ({ what }) => what !== RESTARTED && what !== "image's digest",
        )
      : [];
  const found = changes();
  const image = imageOf(spec);
  const isOther = image !== imageOf(service()?.Spec);
  if (version && !found.length) return undefined; // it is like this now
  const name = version ? stepBack(found) : isOther ? `Go back to ${short(image)}` : "Undo the last change";
  return {
    name,
    main,
    ask: (renew) =>
      stepping(createStaying({ api, now: () => model.now, ids: [id], renew }), createSharing(api, renew)),
  };

  function stepping(stay, sharingOf) {
    const inFile = createInFile({ api, id });
    const headers = version && { "X-Shoal-Extensions": encoded(shoal ?? {}) };
    return {
      fields: [stay.field, inFile.field],
      plan() {
        const present = changes();
        inFile.propose(present.length ? { Spec: spec, headers } : undefined);
        if (!present.length) return { will: "It is like this already." };
        const isLeft = leavesData(service().Spec, spec);
        const sharing = sharingOf(service(), { Spec: spec, headers });
        const lines = [
          ...summary(present).map((line) => element("div", {}, plain(line))),
          element("div", {}, goingBack(service().Spec, tasks())),
          isLeft ? element("div", {}, LEAVES_DATA) : element("div", {}, stay.says()),
          ...(sharing ? [element("div", { class: "failed" }, plain(sharing))] : []),
        ];
        if (sharing === undefined) return { will: lines };
        return {
          will: lines,
          name: version || isOther ? name : "Go back to this",
          plain: isLeft || Boolean(sharing) || !stay.isSafe(),
        };
      },
      act: () =>
        stay.keep().then(() =>
          change(api, id, () => {}, {
            query: `&rollback=previous${version ? `&rollbackTo=${version}` : ""}`,
            inFile,
          }),
        ),
    };
  }
}

export const pause = (api, id) => ({
  name: "Pause",
  title: "No further task is begun",
  act: () => api.post(path`/shoal/services/${id}/pause`),
});
export const goOn = (api, id, main) => ({
  name: "Go on",
  main,
  title: "From where it stands",
  act: () => api.post(path`/shoal/services/${id}/continue`),
});
export const promote = (api, id) => ({
  name: "Promote",
  main: true,
  title: "The other tasks follow",
  act: () => api.post(path`/shoal/services/${id}/promote`),
});
