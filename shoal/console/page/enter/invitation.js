// Takes the secret of an invitation from the address. The part behind the # is sent to no server, and so it
// is in no log.

const form = document.querySelector("form");
const problem = document.querySelector("#problem");
const lead = document.querySelector("#lead");
const refusal = document.createElement("div");
form.after(refusal);

// Another link that is opened in this tab changes only the part behind the #.
addEventListener("hashchange", () => {
  problem.textContent = "";
  invite();
});
await invite();

async function invite() {
  // After a refusal, the form has the secret, as the new address has no part behind the #.
  const secret = location.hash.slice(1) || form.secret.value;
  // Some programs cut the address there when they make a link of it.
  if (!secret) return refuse("This link is incomplete. Copy the full link from your invitation");
  const answer = await fetch("/enter/invited", {
    method: "POST",
    body: new URLSearchParams({ secret }),
  }).catch(() => undefined);
  const told = await answer?.json().catch(() => undefined);
  if (!answer?.ok) return refuse(told?.message ?? "Cannot reach the cluster. Reload the page to try again");
  form.secret.value = secret;
  form.name.value = told.Person;
  refusal.replaceChildren();
  form.querySelector("button").before(problem);
  if (!form.isConnected) refusal.before(lead, form);
}

/** Say why nobody can choose a password here. People also open their link again when they want to sign in. */
function refuse(message) {
  const link = document.createElement("a");
  link.className = "way";
  link.href = "/";
  link.textContent = "Already have a password? Sign in";
  lead.remove();
  form.remove();
  refusal.replaceChildren(problem, link);
  problem.textContent = `${message.slice(0, 1).toUpperCase()}${message.slice(1)}.`;
}
