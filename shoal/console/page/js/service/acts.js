// The actions on a service, as deeds.js expects them. The forecast uses the model; the action itself applies
// to the service as it is at that moment.

import { path } from "../api.js";
import { BACK, offerBack } from "../back.js";
import { element } from "../dom.js";
import { count, isBuild, lasting, plain, series, shortened } from "../words.js";
import { createSharing } from "./check.js";
import { RESTARTED, commitChange, differences, imageOf, summary, whole } from "./differences.js";
import { createLookup, pinned } from "./images.js";
import { createInFile } from "./in_file.js";
import { fetchWarnings } from "./outcome.js";
import { all } from "./standing.js";

/** Return an image's name for a button. */
export const short = (image) => shortened(image.split("/").at(-1), 28);

const FAILED = {
  pause: "the update pauses",
  rollback: "the service rolls back",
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
      ? "keeping the old task until the new one is ready"
      : "stopping the old task first";
    return `${stops}. On failure, ${FAILED[action]}.`;
  }
  const pace =
    atOnce === 0 || atOnce >= tasks
      ? "all at once"
      : `${atOnce} at a time${delay ? `, ${lasting(delay / 1e6)} apart` : ""}`;
  const stops = isStartFirst
    ? "keeping each old task until the new one is ready"
    : "stopping each old task first";
  return `${pace}, ${stops}. On failure, ${FAILED[action]}.`;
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
  return [
    mode.Replicated && {
      name: "Scale",
      ask: (renew) => scale(api, id, service, name, createSharing(api, renew)),
    },
    !mode.ReplicatedJob &&
      !mode.GlobalJob && {
        name: "Update image",
        ask: (renew) => image(api, id, service, name, tasks, renew),
      },
    {
      name: mode.ReplicatedJob || mode.GlobalJob ? "Run again" : "Restart",
      ask: () => restart(api, id, service, name, tasks),
    },
    { name: "Remove", danger: true, ask: () => remove(api, id, service, name, tasks, go) },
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
    fields: [element("label", {}, "Replicas", input), inFile.field],
    plan() {
      const to = wanted();
      const from = now();
      const load = service()?.Shoal?.Autoscale;
      inFile.propose(
        to !== undefined && to !== from && service() ? { Spec: edited(service(), give(to)) } : undefined,
      );
      if (to === undefined) return { will: "Enter a whole number, 0 or greater." };
      if (to === from) return { will: `${plain(name())} already has ${count(from, "replica")}.` };
      if (load && to && from) {
        return {
          will:
            `${plain(name())} is autoscaled between ${load.Min} and ${load.Max} replicas. ` +
            "Scale to 0 to stop it.",
        };
      }
      if (to === 0) {
        return {
          will: `${all(from)} will stop. You can scale ${plain(name())} up again later.`,
          name: `Stop ${shortened(name(), 28)}`,
        };
      }
      const does =
        to > from
          ? `${count(to - from, "task")} will start`
          : `${count(from - to, "task")} will stop after connections drain`;
      const many =
        // Probably a digit too many.
        from && to >= 10 * from && to >= 50
          ? ` This is ${Math.floor(to / from)} times the current count.`
          : "";
      const will = `Scale ${plain(name())} from ${from} to ${count(to, "replica")}. ${does}.${many}`;
      const sharing =
        to > from && service() ? sharingOf(service(), { Spec: edited(service(), give(to)) }) : "";
      if (sharing === undefined) return { will };
      const button = `Scale to ${count(to, "replica")}`;
      if (!sharing) return { will, name: button };
      const warning = element("div", { class: "failed" }, plain(sharing));
      return { will: [element("div", {}, will), warning], name: button, danger: true };
    },
    act: () => change(api, id, give(wanted()), { inFile }),
  };
}

function image(api, id, service, name, tasks, renew) {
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
    fields: [element("label", {}, "Image", input), inFile.field],
    plan() {
      const to = input.value.trim();
      inFile.propose(
        to && to !== imageOf(service()?.Spec) && service()
          ? { Spec: edited(service(), give(to)) }
          : undefined,
      );
      if (!to) return { will: "Enter an image, such as registry.example/shop/pay:2.4." };
      const will = `${count(tasks(), "task")} will be replaced, ${paceOf(service()?.Spec ?? {}, tasks())}`;
      if (lookup.lack()) {
        return {
          will: element("span", { class: "failed" }, plain(lookup.lack())),
          name: `Update to ${short(to)}`,
          danger: true,
        };
      }
      if (to === imageOf(service()?.Spec)) {
        return {
          will: `If the registry has a newer image for this tag, ${will}`,
          name: `Pull ${short(to)}`,
        };
      }
      return { will, name: `Update to ${short(to)}` };
    },
    act: () => lookup.heed().then(() => renewImage(api, id, input.value.trim(), inFile)),
  };
}

async function renewImage(api, id, to, inFile) {
  const { TaskTemplate: runs } = (await api.get(path`/services/${id}`)).Spec;
  const { image, platforms, warning } = await pinned(api, to, runs);
  if (image === runs.ContainerSpec.Image) return warning || "The image is up to date.";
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

function restart(api, id, service, name, tasks) {
  const { ReplicatedJob, GlobalJob } = service()?.Spec.Mode ?? {};
  const called = shortened(name(), 28);
  const again = {
    will: "The job will run again from the beginning. Running tasks will be stopped.",
    name: `Run ${called} again`,
  };
  const anew = () => ({
    will: `${count(tasks(), "task")} will be recreated, ${paceOf(service()?.Spec ?? {}, tasks())}`,
    name: `Restart ${called}`,
  });
  return {
    plan: () => (ReplicatedJob || GlobalJob ? again : anew()),
    act: () =>
      change(api, id, (spec) => {
        spec.TaskTemplate.ForceUpdate = (spec.TaskTemplate.ForceUpdate ?? 0) + 1;
      }),
  };
}

/** Return what else ends with a service. Pure. */
export function endsWith({ Spec: spec, Endpoint: endpoint } = {}) {
  const ports = [...new Set((endpoint?.Ports ?? []).map((port) => port.PublishedPort).filter(Boolean))];
  const stack = spec?.Labels?.["com.docker.stack.namespace"];
  const sentences = [];
  if (ports.length === 1) sentences.push(` Port ${ports[0]} will be closed.`);
  if (ports.length > 1) sentences.push(` Ports ${series(ports)} will be closed.`);
  if (stack) sentences.push(` Redeploying stack ${plain(stack)} will recreate the service.`);
  return sentences.join("");
}

function remove(api, id, service, name, tasks, go) {
  return {
    plan: () => ({
      will:
        `${plain(name())} and its ${count(tasks(), "task")} will be removed.${endsWith(service())} ` +
        `Volumes are not deleted. ${BACK}`,
      name: `Remove ${shortened(name(), 28)}`,
      danger: true,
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
  if (!tasks) return "The service has no tasks.";
  return tasks === 1
    ? `If necessary, the task will be replaced, ${paceOf({ UpdateConfig: config }, 1)}`
    : `Outdated tasks will be replaced, ${paceOf({ UpdateConfig: config }, tasks)}`;
}

/**
 * Return what a step back changes, in a few words for its button: "Roll back to nginx:1.26 (+2 more)". Pure.
 */
export function stepBack(found, version, release = "") {
  const image = found.find(({ what }) => what === "image");
  if (!image) return `Roll back to version ${version}`;
  if (release && isBuild(image.after)) return `Roll back to ${release}`;
  return `Roll back to ${short(image.after)}${found.length > 1 ? ` (+${found.length - 1} more)` : ""}`;
}

/** Return options as the header for them has them: base64 of JSON in UTF-8. */
const encoded = (options) => btoa(String.fromCharCode(...new TextEncoder().encode(JSON.stringify(options))));

/**
 * Return the form that restores the previous spec, or `version` of the history with its options `shoal`.
 * Without them, only the specs are compared.
 */
export function backTo({ api, id, model, spec, shoal, version, release, main, tasks }) {
  const service = () => model.now.services.get(id);
  const of = (one) => (version ? whole(one, model.now.networks) : one.Spec);
  const changes = () =>
    service()
      ? differences(of(service()), of({ Spec: spec, Shoal: shoal })).filter(
          ({ what }) => what !== RESTARTED && what !== "image digest",
        )
      : [];
  const found = changes();
  const image = imageOf(spec);
  const isOther = image !== imageOf(service()?.Spec);
  if (version && !found.length) return undefined; // it is like this now
  const target = isBuild(image) ? "the previous build" : short(image);
  const name = version ? stepBack(found, version, release) : isOther ? `Roll back to ${target}` : "Roll back";
  return {
    name,
    main,
    ask: (renew) => stepping(createSharing(api, renew), renew),
  };

  function stepping(sharingOf, renew) {
    let warnings;
    fetchWarnings(api, service(), version)
      .catch(() => [])
      .then((sentences) => {
        warnings = sentences;
        renew();
      });
    const inFile = createInFile({ api, id });
    const headers = version && { "X-Shoal-Extensions": encoded(shoal ?? {}) };
    return {
      fields: [inFile.field],
      plan() {
        const present = changes();
        inFile.propose(present.length ? { Spec: spec, headers } : undefined);
        if (!service()) return { will: "The service was removed." };
        const sharing = sharingOf(service(), { Spec: spec, headers });
        const commits = version ? [] : commitChange(service().ImageCommit, service().PreviousImageCommit);
        const lines = [
          ...(warnings ?? []).map((text) => element("div", { class: "failed" }, plain(text))),
          ...summary([...commits, ...present]).map((line) => element("div", {}, plain(line))),
          element("div", {}, goingBack(service().Spec, tasks())),
          ...(sharing ? [element("div", { class: "failed" }, plain(sharing))] : []),
        ];
        if (sharing === undefined || warnings === undefined) return { will: lines };
        return {
          will: lines,
          name: version || isOther ? name : "Confirm rollback",
          danger: Boolean(sharing || warnings.length),
        };
      },
      act: () =>
        change(api, id, () => {}, {
          query: `&rollback=previous${version ? `&rollbackTo=${version}` : ""}`,
          inFile,
        }),
    };
  }
}

export const pause = (api, id) => ({
  name: "Pause",
  title: "Pause before updating more tasks",
  act: () => api.post(path`/shoal/services/${id}/pause`),
});
export const goOn = (api, id, main) => ({
  name: "Resume",
  main,
  title: "Resume the update",
  act: () => api.post(path`/shoal/services/${id}/continue`),
});
export const endHold = (api, id) => ({
  name: "Resume",
  ask: () => ({
    plan: () => ({
      will: "Stops any task of the previous version. Requests will fail while no new task is ready.",
      name: "End the hold",
      danger: true,
    }),
    act: goOn(api, id).act,
  }),
});
export const promote = (api, id) => ({
  name: "Promote",
  main: true,
  title: "Update the remaining tasks",
  act: () => api.post(path`/shoal/services/${id}/promote`),
});
