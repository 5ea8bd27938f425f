// The ways to sign in without a password, below the form: a passkey, and the company's accounts.

import { hasPasskeys, signIn } from "./passkeys.js";

const [form] = document.forms;
const problem = document.getElementById("problem");
const wanted = new URL(form.action).searchParams.get("to") ?? "/";

const ways = await answered(await fetch("/enter/ways"));
if (ways.Provider) {
  const link = document.createElement("a");
  link.className = "way";
  link.textContent = `Sign in with ${ways.Provider.Name}`;
  link.href = `/enter/company?${new URLSearchParams({ to: wanted })}`;
  form.after(link);
}
if (ways.Passkeys && hasPasskeys) {
  const button = document.createElement("button");
  button.className = "way";
  button.textContent = "Sign in with a passkey";
  button.addEventListener("click", () => byPasskey(button));
  form.after(button);
}

async function byPasskey(button) {
  problem.textContent = "";
  button.disabled = true;
  try {
    const question = await answered(await fetch("/enter/passkey/begin", { method: "POST" }));
    const said = JSON.stringify(await signIn(question));
    // A followed redirect would load the wanted page here, and then once more.
    const sent = {
      method: "POST",
      body: said,
      headers: { "Content-Type": "application/json" },
      redirect: "manual",
    };
    const signedIn = await fetch("/enter/passkey", sent);
    if (signedIn.type !== "opaqueredirect") await answered(signedIn);
    location.assign(wanted);
  } catch (error) {
    // The person has closed the browser's window, or the device has no passkey for this console.
    const gaveUp = error.name === "NotAllowedError";
    problem.textContent = gaveUp
      ? "Passkey sign-in was not completed. To add a passkey, sign in and open your account page."
      : error.message;
    button.disabled = false;
  }
}

async function answered(answer) {
  const said = await answer.json().catch(() => ({}));
  if (answer.ok) return said;
  const message = said.message ?? "The console is not responding.";
  throw new Error(message.slice(0, 1).toUpperCase() + message.slice(1));
}
