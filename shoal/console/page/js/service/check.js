// Asks the managers about a change of a service before it is made.

import { sentence } from "../words.js";

/**
 * Return {refusal, sharing}: why the change would be rejected or no node could run it, and the warnings about
 * data that gets more writers or is left unused. Each is empty if there is none, or if the managers cannot say.
 */
export async function checkChange(api, { ID: id, Version: { Index: version } }, { Spec: spec, headers }) {
  const request = {
    Kind: "service",
    ID: id,
    Version: version,
    Spec: spec,
    Header: headers?.["X-Shoal-Extensions"] ?? "",
  };
  const findings = (await api.post("/shoal/stacks/check?warnings=1", [request]).catch(() => [])) ?? [];
  const texts = (test) =>
    findings.filter(test).map((one) => sentence(one.Message.replace(/^service \S+: /, "")));
  return {
    refusal: texts((one) => !one.Warning || one.Stops)[0] ?? "",
    sharing: texts((one) => one.SharedVolume || "Confirmation" in one).join(" "),
  };
}

/**
 * Return a function for a form's `plan()`: it gives the warnings about data for a new spec, or
 * undefined until the managers have responded. `renew()` is called then.
 */
export function createSharing(api, renew) {
  const known = new Map();
  return (service, change) => {
    if (![service, change].some((one) => one.Spec.TaskTemplate?.ContainerSpec?.Mounts?.length)) return "";
    const key = JSON.stringify([service.Spec, change]);
    if (!known.has(key)) {
      known.set(key, undefined);
      checkChange(api, service, change).then(({ sharing }) => {
        known.set(key, sharing);
        renew();
      });
    }
    return known.get(key);
  };
}
