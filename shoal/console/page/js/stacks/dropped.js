// Reads files that the user drops or chooses: a stack file, and the files that it refers to.

/** True if a file may be a stack file, by its name. Pure. */
export const isStackFile = (name) => /\.ya?ml$/i.test(name);

/**
 * Return {stack: {name, text} | undefined, others: Map of name to base64}. Of several YAML files, one named
 * like a stack file counts, else the first.
 */
export async function readFiles(files, hasStack) {
  const list = [...files];
  const compose = list.filter((file) => isStackFile(file.name));
  const stack =
    compose.find((file) => /compose|stack/i.test(file.name)) ??
    (hasStack ? undefined : (compose[0] ?? (list.length === 1 ? list[0] : undefined)));
  const others = await Promise.all(
    list.filter((file) => file !== stack).map(async (file) => [file.name, await base64(file)]),
  );
  return { stack: stack && { name: stack.name, text: await stack.text() }, others: new Map(others) };
}

/** Return the content of a file or Blob as base64. */
export async function base64(blob) {
  const bytes = new Uint8Array(await blob.arrayBuffer());
  let text = "";
  for (let at = 0; at < bytes.length; at += 32768) {
    text += String.fromCharCode(...bytes.subarray(at, at + 32768));
  }
  return btoa(text);
}
