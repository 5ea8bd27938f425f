// The actions on a node, as deeds.js expects them.

import { path } from "../api.js";
import { element } from "../dom.js";
import { comesAlong, leftBehind, movable } from "../service/data.js";
import { few, plain } from "../words.js";
import { cleaning } from "./cleaning.js";
import { drawDrain } from "./drain.js";
import { changeSpec, lossOf, setAvailability, takeOut } from "./lost.js";
import { numberOf, spare } from "./managers.js";
import { nameOf } from "./standing.js";

/** `state`: from standing.js. */
export function actsOf({ api, id, now, state, go }) {
  const node = now().nodes.get(id);
  const { Availability: availability, Role: role } = node.Spec;
  const use = {
    name: state === "drains" ? "Cancel drain" : "Activate",
    main: true,
    title: "Resume scheduling tasks on this node",
    act: () => setAvailability(api, id, "active"),
  };
  return [
    availability !== "active" && use,
    availability !== "drain" && { name: "Drain", ask: (renew) => drain(api, id, now, renew) },
    availability === "active" && {
      name: "Pause",
      ask: () => ({
        plan: () => ({
          will: "Existing tasks keep running. No new tasks will be scheduled on this node.",
          name: `Pause ${nameOf(node)}`,
        }),
        act: () => setAvailability(api, id, "pause"),
      }),
    },
    role === "manager"
      ? { name: "Demote", ask: () => demote(api, id, now) }
      : { name: "Promote", ask: () => promote(api, id, now) },
    state !== "down" && {
      name: "Prune images",
      danger: true,
      title: "Remove unused images to free disk space",
      ask: (renew) => cleaning(api, id, nameOf(node), renew),
    },
    { name: "Remove", danger: true, ask: () => remove(api, id, now, state, go) },
  ];
}

/**
 * Return the form for a drain. It asks the managers what would move where when it opens, and when the order
 * changes. Data goes along unless the user chooses otherwise, or the managers are older and cannot move
 * volumes.
 */
function drain(api, id, now, renew) {
  const name = nameOf(now().nodes.get(id));
  const there = servicesOn(now(), id);
  const withData = there.filter(({ Spec: spec }) => movable(spec).length);
  const first = element("input", { type: "checkbox", onchange: ask });
  const along = element("input", { type: "checkbox", checked: withData.length > 0, disabled: true });
  const order = () => (first.checked ? "start-first" : "");
  const box = element("label", { hidden: !withData.length }, along, "Move volumes with their tasks");
  const force = element("input", { type: "checkbox", onchange: ask });
  const forceBox = element("label", { hidden: true }, force, "Ignore disruption budgets");
  let answer;
  let refusal;
  let asked = 0;

  async function ask() {
    const mine = ++asked;
    answer = refusal = undefined;
    const canMove = withData.length
      ? api.get(path`/shoal/nodes/${id}/volume-moves`).then(
          () => true,
          ({ status }) => status !== 404,
        )
      : false;
    const query = `order=${order()}${force.checked ? "&force=true" : ""}`;
    const found = await api.get(`${path`/shoal/nodes/${id}/drain`}?${query}`).then(
      (value) => ({ value }),
      ({ message }) => ({ message }),
    );
    if (along.disabled && !(await canMove)) along.checked = false;
    else along.disabled = false;
    if (mine !== asked) return;
    ({ value: answer, message: refusal } = found);
    if (answer?.Tasks.some((task) => task.Outcome === "held")) forceBox.hidden = false;
    renew();
  }

  function plan() {
    if (!answer) return { will: plain(refusal ?? "Loading drain preview…") };
    const left = there.filter(({ Spec: spec }) => !along.checked || !comesAlong(spec));
    return {
      will: drawDrain(answer, now(), along.checked ? withData : []),
      name: `Drain ${name}`,
      danger: force.checked || leftBehind(left) !== "",
    };
  }

  ask();
  return {
    fields: [element("label", {}, first, "Start replacement tasks first"), box, forceBox],
    plan,
    act: () =>
      setAvailability(api, id, "drain", {
        order: first.checked && "start-first",
        volumes: along.checked && "move",
        force: force.checked && "true",
      }),
  };
}

/** Return the services with a task on the node that moves elsewhere when the node is drained. */
function servicesOn({ services, tasks }, id) {
  const there = new Set(
    [...tasks.values()]
      .filter((task) => task.node === id && task.desired === "running")
      .map((task) => task.service),
  );
  return [...there]
    .flatMap((one) => services.get(one) ?? [])
    .filter(({ Spec: { Mode: mode } }) => !mode?.Global && !mode?.GlobalJob);
}

/** Return the services on the node that may only run on nodes with the other role. Pure. */
const leavingAs = (now, id, role) =>
  servicesOn(now, id).filter((service) =>
    (service.Spec.TaskTemplate?.Placement?.Constraints ?? []).some((constraint) => {
      const [, operator, wanted] = constraint.match(/^\s*node\.role\s*(==|!=)\s*(\w+)\s*$/i) ?? [];
      return operator && (operator === "==") !== (wanted.toLowerCase() === role);
    }),
  );

/**
 * Return the effect of this role on the node's tasks: tasks of services that require the other role leave.
 * Pure.
 */
export function tasksAfter(now, id, role) {
  const leaving = leavingAs(now, id, role);
  if (!leaving.length) return "Running tasks are not affected.";
  const left = leftBehind(leaving);
  return (
    `${plain(few(leaving.map(({ Spec: { Name: name } }) => name)))} cannot run on a ${role} and ` +
    `will be rescheduled on other nodes.${left && ` ${left}`}`
  );
}

const promote = (api, id, now) => ({
  plan() {
    const managers = numberOf(now()) + 1;
    const advice = managers % 2 ? "" : " An even number of managers is slower and adds no fault tolerance.";
    return {
      will: `${tasksAfter(now(), id, "manager")} The cluster will have ${spare(managers)}.${advice}`,
      name: `Promote ${nameOf(now().nodes.get(id))}`,
      danger: leftBehind(leavingAs(now(), id, "manager")) !== "",
    };
  },
  act: () =>
    changeSpec(api, id, (spec) => {
      spec.Role = "manager";
    }),
});

function demote(api, id, now) {
  return {
    plan() {
      const left = numberOf(now()) - 1;
      if (!left) return { will: "Cannot demote the only manager. Promote another node first." };
      return {
        will: `${tasksAfter(now(), id, "worker")} The cluster will have ${spare(left)}.`,
        name: `Demote ${nameOf(now().nodes.get(id))}`,
        danger: leftBehind(leavingAs(now(), id, "worker")) !== "",
      };
    },
    act: () =>
      changeSpec(api, id, (spec) => {
        spec.Role = "worker";
      }),
  };
}

function remove(api, id, now, state, go) {
  const away = state === "down";
  const name = nameOf(now().nodes.get(id));
  return {
    plan() {
      if (away) return { will: lossOf(now(), id), name: `Remove ${name}`, danger: true };
      if (now().nodes.get(id)?.Spec.Role === "manager") {
        return { will: "Cannot remove a manager. Demote it first." };
      }
      const left = leftBehind(servicesOn(now(), id), "there");
      return {
        will:
          `${plain(name)} is still connected and will be forcibly removed. Its tasks will be stopped ` +
          `and rescheduled. ${left && `${left} `}To stop them gracefully, drain the node first.`,
        name: `Remove ${name}`,
        danger: true,
      };
    },
    act: async () => {
      await (away ? takeOut(api, id) : api.remove(`${path`/nodes/${id}`}?force=true`));
      go("/nodes");
    },
  };
}
