// Signs out a user who has a session, but no team.

document.querySelector("button")?.addEventListener("click", async () => {
  await fetch("/api/sign-out", { method: "POST" });
  location.assign("/");
});
