// Makes room on a node's disk: removes images that no container uses.

import { path } from "../api.js";
import { element } from "../dom.js";
import { bytes, count, plain } from "../words.js";

const NAMELESS = "<none>:<none>";
const hasName = ({ RepoTags: names }) => (names ?? []).some((name) => name !== NAMELESS);

/**
 * Return {number, size} of the images that would go. `images`: as `GET /system/df` has them. `named`: also
 * those with a name. What images share stays with the others. Pure.
 */
export function unusedOf(images, named) {
  const unused = images.filter((image) => !image.Containers && (named || !hasName(image)));
  return {
    number: unused.length,
    size: unused.reduce(
      (sum, { Size: size, SharedSize: shared }) => sum + size - Math.max(0, shared ?? 0),
      0,
    ),
  };
}

/** Return the form, as deeds.js expects it. `name`: the node's. */
export function cleaning(api, id, name, renew) {
  const named = element("input", { type: "checkbox" });
  let images;
  let refusal;
  api
    .get(`${path`/shoal/nodes/${id}/system/df`}?type=image`)
    .then(
      ({ Images: found }) => {
        images = found ?? [];
      },
      ({ message }) => {
        refusal = message;
      },
    )
    .then(renew);
  return {
    fields: [element("label", {}, named, "Include tagged images")],
    plan() {
      if (!images) return { will: plain(refusal ?? "Loading images…") };
      const { number, size } = unusedOf(images, named.checked);
      if (!number) {
        return { will: named.checked ? "No unused images." : "No dangling images." };
      }
      const lost = named.checked
        ? " Images built on this node and never pushed will be lost. Others are pulled again when needed."
        : "";
      return {
        will: `${count(number, "unused image")} will be removed, freeing about ${bytes(size)}.${lost}`,
        name: `Prune images on ${name}`,
        danger: named.checked,
      };
    },
    async act() {
      const filters = JSON.stringify({ dangling: [String(!named.checked)] });
      const { SpaceReclaimed: freed } = await api.post(
        `${path`/shoal/nodes/${id}/images/prune`}?filters=${encodeURIComponent(filters)}`,
      );
      return `Reclaimed ${bytes(freed ?? 0)}.`;
    },
  };
}
