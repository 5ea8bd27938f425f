// Keeps a page's state in its address, so that the browser's Back restores it.

/** Store `value` under `name`, or remove it if it is empty. This adds no entry to the browser's history. */
export function keepInAddress(name, value) {
  const address = new URL(location.href);
  if (address.searchParams.get(name) === (value || null)) return;
  if (value) address.searchParams.set(name, value);
  else address.searchParams.delete(name);
  history.replaceState(null, "", address);
}
