// Shows how a new stack starts: why its services do not serve yet, and then a button that opens the
// application.

import { element } from "../dom.js";
import { picture } from "../map/panel.js";
import { tilesOf } from "../map/tiles.js";
import { createAsking } from "../nodes/asking.js";
import { stepsOf } from "../service/path_view.js";
import { renewAloud } from "../service/rows.js";
import { portsOf } from "../service/sites.js";
import { LABEL, stacksOf } from "../stacks/stacks.js";
import { plain } from "../words.js";

/** Milliseconds between two looks at a new certificate, and at the repository. */
const EVERY = 2000;

/**
 * `isSecure()`: true if host names get a certificate. Browsers refuse them before they have it. Returns
 * {element, follow(stack, {extras, look}), end()}. `extras(stack, address)`: elements to show once all
 * services run.
 * `look()`: asks for {text, failed} about what happens before there are services.
 */
export function createStarted({ api, model, isSecure }) {
  const whole = element("section");
  let end = () => {};

  function follow(stack, { extras = () => [], look } = {}) {
    let steps;
    let before;
    const showState = (now) => {
      const found = stacksOf(now, tilesOf(now)).find(({ name }) => name === stack);
      const isThere = found?.state === "serves" && !before;
      const reasons = reasonsOf(found?.services ?? []);
      const address = addressOf(now, stack, isSecure());
      const canOpen = !address?.startsWith("https:") || steps?.length === 0;
      const text = before?.text ?? found?.text ?? "starting";
      const state = before?.failed ? "failed" : before ? "starts" : found?.state;
      renewAloud(whole, [state, text, address, reasons, steps], () => [
        element(
          "p",
          { class: before?.failed && "failed" },
          picture({ serves: "serves", failed: "failed" }[state] ?? "starts"),
          " ",
          element("a", { href: `/stacks/${encodeURIComponent(stack)}` }, element("bdi", {}, plain(stack))),
          `: ${plain(text)}`,
        ),
        reasons.map(({ name, reason, hasRun }) =>
          element(
            "p",
            { class: "soft" },
            plain(`${name}: ${reason}`),
            hasRun
              ? [". ", element("a", { href: `/services/${encodeURIComponent(name)}?show=log` }, "View logs")]
              : "",
          ),
        ),
        isThere &&
          steps?.map(([named, step]) =>
            element(
              "p",
              { class: "soft" },
              "Certificate for ",
              element("bdi", {}, plain(named)),
              `: ${plain(step)}`,
            ),
          ),
        isThere &&
          address &&
          canOpen &&
          element(
            "p",
            {},
            element(
              "a",
              { class: "button open", href: address, target: "_blank", rel: "noreferrer" },
              `Open ${plain(address)}`,
            ),
          ),
        isThere && extras(stack, address),
      ]);
    };
    end();
    const asking = createAsking(
      async () => [await certificateSteps(model.now, stack), await look?.()],
      EVERY,
      (answer) => {
        [steps, before] = answer ?? [steps, before];
        showState(model.now);
      },
    );
    const endState = model.listen(showState);
    end = () => {
      asking.end();
      endState();
    };
    showState(model.now);
  }

  /**
   * Return what the certificates of a stack's host names wait for, as stepsOf(); undefined before its
   * services are there.
   */
  async function certificateSteps(now, stack) {
    const own = servicesOf(now, stack);
    const named = own.filter(({ Shoal: shoal }) => shoal?.HostNames);
    return own.length ? (await Promise.all(named.map(({ ID: id }) => stepsOf(api, id)))).flat() : undefined;
  }

  return { element: whole, follow, end: () => end() };
}

const servicesOf = (now, stack) =>
  [...now.services.values()].filter(({ Spec: spec }) => spec.Labels?.[LABEL] === stack);

/**
 * Return the address at which a browser finds a stack: its first host name, or else its first port; undefined
 * without any.
 */
function addressOf(now, stack, isSecure) {
  const services = servicesOf(now, stack);
  const host = services
    .flatMap(({ Shoal: shoal }) => Object.keys(shoal?.HostNames ?? {}))
    .find((name) => !name.includes("*"));
  if (host) return `${isSecure ? "https" : "http"}://${host}`;
  return services.flatMap((service) => Object.values(portsOf(service, now.nodes)))[0];
}

/**
 * Return why services do not serve yet: [{name, reason, hasRun}], each reason once. `hasRun`: the service has
 * a log.
 */
function reasonsOf(services) {
  const found = new Map();
  for (const { name, tiles } of services) {
    for (const { reason, says } of tiles) {
      if (reason) found.set(`${name}: ${reason}`, { name, reason, hasRun: /^exit /.test(says) });
    }
  }
  return [...found.values()];
}
