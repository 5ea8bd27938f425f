// Signs out a user who has a session, but no team.

document.querySelector("button")?.addEventListener("click", async () => {
  const response = await fetch("/api/sign-out", { method: "POST" }).catch(() => undefined);
  const problem = document.querySelector("#problem");
  if (response?.ok) location.assign("/");
  else if (problem) problem.textContent = "Sign-out failed, so you may still be signed in. Try again.";
});
