// Submits each form only once. A second request would cancel the first, whose link or code is then used up.

for (const form of document.forms) {
  let isSubmitted = false;
  form.addEventListener("submit", (event) => {
    if (isSubmitted) event.preventDefault();
    isSubmitted = true;
  });
  // The user has returned with Back, or has stopped the request and changed something.
  const reset = () => (isSubmitted = false);
  addEventListener("pageshow", reset);
  form.addEventListener("input", reset);
}
