// A company's identity provider for tests: the real one of npm, which takes any password. It expects the
// folders of its package and its certificate, its address, and the one to which visitors return.
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import { createRequire } from "node:module";
import { pathToFileURL } from "node:url";

const [packages, folder, host, back, inToken] = process.argv.slice(2);
const { default: Provider } = await import(
  pathToFileURL(createRequire(`${packages}/`).resolve("oidc-provider"))
);
const find = (_, login) => {
  const name = login.split(":").at(-1);
  const claims = { sub: login, preferred_username: name, email: `${name.split("@")[0]}@example.org` };
  // Like Okta, it only reports at the userinfo endpoint whether the address is verified.
  const verified = (use) => (use === "userinfo" ? { email_verified: !login.startsWith("unverified:") } : {});
  return {
    accountId: login,
    claims: (use) => ({
      ...claims,
      ...verified(use),
      groups: JSON.parse(readFileSync(`${folder}/groups.json`))[name],
    }),
  };
};
const files = { cert: readFileSync(`${folder}/site.pem`), key: readFileSync(`${folder}/site-key.pem`) };
const server = createServer(files).listen(0, host, () => {
  const issuer = `https://${host}:${server.address().port}`;
  const provider = new Provider(issuer, {
    clients: [{ client_id: "shoal", client_secret: "the client's + password", redirect_uris: [back] }],
    claims: {
      openid: ["sub"],
      profile: ["preferred_username"],
      email: ["email", "email_verified"],
      groups: ["groups"],
    },
    conformIdTokenClaims: !inToken, // then names are only told at its userinfo_endpoint
    findAccount: find,
    pkce: { required: () => true },
  });
  server.on("request", provider.callback());
  console.log(issuer);
});
