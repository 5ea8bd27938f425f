// Passkeys: what the managers ask a person's device, and its answer in the form that they read. Newer
// browsers have functions for this; these few lines do for all.

/** False in browsers without passkeys. */
export const hasPasskeys = "PublicKeyCredential" in globalThis;

/** Let the device sign the person in. Throws NotAllowedError if they do not want to. */
export async function signIn(options) {
  const publicKey = { ...options, challenge: bytes(options.challenge) };
  const { rawId, response, type } = await navigator.credentials.get({ publicKey });
  const { clientDataJSON, authenticatorData, signature, userHandle } = response;
  return answer(rawId, type, { clientDataJSON, authenticatorData, signature, userHandle });
}

/** Let the device make a new passkey. */
export async function create(options) {
  const publicKey = {
    ...options,
    challenge: bytes(options.challenge),
    user: { ...options.user, id: bytes(options.user.id) },
    excludeCredentials: (options.excludeCredentials ?? []).map((known) => ({
      ...known,
      id: bytes(known.id),
    })),
  };
  const { rawId, response, type } = await navigator.credentials.create({ publicKey });
  const { clientDataJSON, attestationObject } = response;
  return answer(rawId, type, { clientDataJSON, attestationObject });
}

const answer = (id, type, response) => ({
  id: text(id),
  rawId: text(id),
  type,
  response: Object.fromEntries(
    Object.entries(response)
      .filter(([, value]) => value)
      .map(([name, value]) => [name, text(value)]),
  ),
});

const bytes = (written) =>
  Uint8Array.from(atob(written.replaceAll("-", "+").replaceAll("_", "/")), (letter) => letter.charCodeAt(0));
const text = (buffer) =>
  btoa(String.fromCharCode(...new Uint8Array(buffer)))
    .replaceAll("+", "-")
    .replaceAll("/", "_")
    .replaceAll("=", "");
