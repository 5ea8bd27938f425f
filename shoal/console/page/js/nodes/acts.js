// The actions on a node, as deeds.js expects them.

import { path } from "../api.js";
import { element } from "../dom.js";
import { cleaning } from "./cleaning.js";
import { drawCopies, drawEffects, isRisky } from "./drain.js";
import { changeSpec, setAvailability, takeOut } from "./lost.js";
import { numberOf, spare } from "./managers.js";
import { createNodePlan, followPreview, planObstacle } from "./preview.js";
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
    {
      name: role === "manager" ? "Demote" : "Promote",
      ask: (renew) => changeRole({ api, now }, id, role === "manager" ? "worker" : "manager", renew),
    },
    state !== "down" && {
      name: "Prune images",
      danger: true,
      title: "Remove unused images to free disk space",
      ask: (renew) => cleaning(api, id, nameOf(node), renew),
    },
    {
      name: "Remove",
      danger: true,
      ask: (renew) =>
        removal(
          { api, now },
          () => id,
          renew,
          () => go("/nodes"),
        ),
    },
  ];
}

/** Return the form for a drain. Data goes along unless the user chooses otherwise. */
function drain(api, id, now, renew) {
  const name = nameOf(now().nodes.get(id));
  const first = element("input", { type: "checkbox" });
  const along = element("input", { type: "checkbox", checked: true });
  const box = element("label", { hidden: true }, along, "Move volumes with their tasks");
  const force = element("input", { type: "checkbox" });
  const forceBox = element("label", { hidden: true }, force, "Ignore disruption budgets");
  const read = followPreview(now, api.get, renew);

  function plan() {
    const query = { order: first.checked ? "start-first" : "", force: force.checked, volumes: along.checked };
    const answer = read(`${path`/shoal/nodes/${id}/drain`}?${new URLSearchParams(query)}`);
    if (planObstacle(answer)) return planObstacle(answer);
    if (answer.Tasks.some((task) => task.Outcome === "held")) forceBox.hidden = false;
    if (answer.Copies?.some((copy) => copy.Node || copy.Reason)) box.hidden = false;
    return {
      will: [
        answer.Tasks.length
          ? drawEffects(answer, now())
          : "No tasks to move. Nothing will be scheduled on this node until you activate it. ",
        drawCopies(answer),
      ].flat(),
      name: `Drain ${name}`,
      danger: force.checked || isRisky(answer),
    };
  }

  return {
    fields: [element("label", {}, first, "Start replacement tasks first"), box, forceBox],
    plan,
    act: () =>
      setAvailability(api, id, "drain", {
        order: first.checked && "start-first",
        volumes: !box.hidden && (along.checked ? "move" : "keep"),
        force: force.checked && "true",
      }),
  };
}

function changeRole(context, id, role, renew) {
  const planChange = createNodePlan(context, renew);
  const name = nameOf(context.now().nodes.get(id));
  return {
    plan() {
      const managers = numberOf(context.now()) + (role === "manager" ? 1 : -1);
      const isEven = role === "manager" && managers % 2 === 0;
      const advice = isEven ? " An even number of managers is slower and adds no fault tolerance." : "";
      return planChange(id, [["role", role]], {
        name: `${role === "manager" ? "Promote" : "Demote"} ${name}`,
        after: `The cluster will have ${spare(managers)}.${advice}`,
      });
    },
    act: () =>
      changeSpec(context.api, id, (spec) => {
        spec.Role = role;
      }),
  };
}

/** Return the form that removes the node `chosen()`. `done()` is called afterward. */
export function removal(context, chosen, renew, done = () => {}) {
  const planChange = createNodePlan(context, renew);
  let isDown;
  return {
    plan() {
      const node = context.now().nodes.get(chosen());
      if (!node) return { will: "" };
      isDown = node.Status.State === "down";
      return planChange(node.ID, [["remove", "true"]], {
        name: `Remove ${nameOf(node)}`,
        before: isDown
          ? `${nameOf(node)} will be permanently removed from the cluster and must rejoin to be used again. ` +
            "If the node is only powered off, start it instead."
          : `${nameOf(node)} is still connected and will be forcibly removed. To stop its tasks gracefully, ` +
            "drain the node first.",
        after:
          node.Spec.Role === "manager" ? `The cluster will have ${spare(numberOf(context.now()) - 1)}.` : "",
        danger: true,
      });
    },
    async act() {
      const { api } = context;
      await (isDown ? takeOut(api, chosen()) : api.remove(`${path`/nodes/${chosen()}`}?force=true`));
      done();
    },
  };
}
