// Pins an image to the digest that its registry has for it now, as `shoal service update --image` does. So
// all nodes run the same image.

/** Milliseconds without a key press before an image is looked up. */
const PAUSE = 500;
const REFERENCE = /^[a-z0-9][\w.:@-]*(\/[a-z0-9][\w.:@-]*)*$/i;

/** Return the reference with its tag, `latest` if none is given. Pure. */
export const tagged = (image) => (/[:@]/.test(image.split("/").at(-1)) ? image : `${image}:latest`);

/**
 * Return {image, platforms, warning}. `runs`: the present task template. If the registry cannot be asked, the
 * digest of the same image stays, as another one would restart every task. An invalid reference is returned
 * unchanged, and the daemon refuses it.
 */
export async function pinned(api, asked, runs) {
  if (!REFERENCE.test(asked)) return { image: asked };
  const image = tagged(asked);
  const known = runs?.ContainerSpec?.Image ?? "";
  try {
    const {
      Descriptor: { digest },
      Platforms: platforms,
    } = await api.get(`/distribution/${image}/json`);
    return {
      image: image.includes("@") ? image : `${image}@${digest}`,
      platforms: platforms?.map((one) => ({
        Architecture: one.architecture === "arm" ? "" : one.architecture,
        OS: one.os,
      })),
    };
  } catch (refused) {
    if (known.split("@")[0] === image && known.includes("@")) {
      return {
        image: known,
        platforms: runs.Placement?.Platforms,
        warning: `Could not resolve the image digest, so the current image is kept: ${refused.message}`,
      };
    }
    return {
      image,
      warning: image.includes("@")
        ? ""
        : `Could not resolve the image digest, so each node will pull ${image} independently: ` +
          refused.message,
    };
  }
}

/**
 * Return why new tasks could not start with an image, in a sentence: neither its registry nor a node has it.
 * Empty if one has it, or for an invalid reference, which the daemon refuses.
 */
export async function lackOf(api, asked) {
  if (!REFERENCE.test(asked)) return "";
  const image = tagged(asked);
  const lacks = (path, isLack) => api.get(path).then(() => false, isLack);
  if (!(await lacks(`/distribution/${image}/json`, () => true))) return "";
  // 403: this person may not know. 409: nodes have different ones.
  if (!(await lacks(`/shoal/images/${image}/pinned`, ({ status }) => status === 404))) return "";
  return (
    `Image ${image} was not found in the registry or on any node. Running tasks would stop, ` +
    "and new tasks might fail to start."
  );
}

/**
 * Look up the image of a question. `renew()`: called once the answer is there. Returns {look(image), lack(),
 * heed()}.
 * `heed()`: waits for the answer, and throws if the user could not have read it before the press.
 */
export function createLookup(api, renew) {
  let asked;
  let lack = "";
  let looking;

  function look(image) {
    asked = image;
    lack = "";
    looking = new Promise((done) => setTimeout(done, PAUSE))
      .then(() => (asked === image ? lackOf(api, image) : ""))
      .then((why) => {
        if (asked !== image) return; // another name was typed meanwhile
        [lack, looking] = [why, undefined];
        renew();
      });
  }

  async function heed() {
    if (!looking) return;
    await looking;
    if (lack) throw new Error(`No changes were made. ${lack}`);
  }

  return { look, lack: () => lack, heed };
}
