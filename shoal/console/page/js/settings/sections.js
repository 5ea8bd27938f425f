// The forms of the settings page, and the mapping between their fields and cluster labels. Pure.

import { FieldError } from "../forms/fields.js";
import { sentence } from "../words.js";

/**
 * @typedef {import("./labels.js").Labels} Labels
 *
 * @typedef {object} SecretSpec Describes the secret that the form creates on request.
 * @property {string} name
 * @property {(content: string) => string | undefined} [getName] Gives a more telling name, if it can.
 * @property {string} label
 * @property {string} placeholder
 * @property {string} [passwordVariable] A variable for which the form generates a password.
 *
 * @typedef {object} Setting
 * @property {string} key The label without its prefix, which is also the flag of `shoal swarm update`.
 * @property {string} label
 * @property {string} [placeholder]
 * @property {string} [hint]
 * @property {boolean} [isMultiline]
 * @property {SecretSpec} [secret] Set if the value is the name of a secret.
 * @property {string} [prefix] The default `PROVIDER=` that precedes the value in the label.
 * @property {(values: Record<string, string>) => boolean} [appliesTo] The field is hidden if this is false.
 * @property {boolean} [isRequired] Whether the setting needs a value whenever it applies.
 *
 * @typedef {object} Section
 * @property {string} title
 * @property {string} description
 * @property {Setting[]} settings The first one enables the feature.
 * @property {string} [combinedLabel] A label that stores all settings as KEY=VALUE pairs.
 */

const PREFIX = "io.shoal.";
const PROVIDER = /^\w+=/;
const isSftp = (/** @type {Record<string, string>} */ values) =>
  values["backup-repository"].startsWith("sftp:");

/** @type {Section} */
export const ACME = {
  title: "TLS certificates (ACME)",
  description:
    "Shoal obtains and renews certificates for your domains. Setting an email address enables this, and " +
    "accepts the terms of the certificate authority.",
  settings: [
    { key: "acme-email", label: "Email address", placeholder: "you@example.org" },
    { key: "acme-server", label: "Directory URL", hint: "Leave empty to use Let's Encrypt." },
    {
      key: "acme-dns",
      label: "DNS-01 credentials",
      hint: "Required for wildcard certificates. For RFC 2136, unless --acme-dns selects another provider.",
      prefix: "rfc2136=",
      secret: {
        name: "acme-dns",
        label: "DNS server and key",
        placeholder: "server=HOST\nkey=NAME\nsecret=BASE64",
      },
    },
    {
      key: "acme-eab",
      label: "External account binding",
      hint: "Required by ZeroSSL and Google.",
      secret: { name: "acme-eab", label: "Key ID and HMAC key", placeholder: "kid=ID\nhmac=KEY" },
    },
    {
      key: "acme-root",
      label: "Root certificate",
      hint: "In PEM format. Required only if the hosts do not trust the ACME server.",
      isMultiline: true,
    },
  ],
};

/** @type {Section} */
export const BACKUPS = {
  title: "Volume backups",
  description:
    "The encrypted restic repository for all backups. Enabling the cluster backup sets it. If you set it " +
    "here instead, only the volumes with their own schedule are backed up.",
  settings: [
    {
      key: "backup-repository",
      label: "Repository",
      placeholder: "s3:https://s3.example.org/volumes",
      hint: "A restic URL, or a directory mounted on all nodes.",
    },
    {
      key: "backup-keys",
      label: "Credentials",
      hint: "A secret with the encryption password and any storage credentials.",
      secret: {
        name: "backup-keys",
        label: "Storage credentials (optional)",
        placeholder: "AWS_ACCESS_KEY_ID=…\nAWS_SECRET_ACCESS_KEY=…",
        passwordVariable: "RESTIC_PASSWORD",
      },
    },
    {
      key: "backup-ssh-key",
      label: "SSH key",
      appliesTo: isSftp,
      secret: {
        name: "backup-ssh-key",
        label: "Private key",
        placeholder: "-----BEGIN OPENSSH PRIVATE KEY-----",
      },
    },
    {
      key: "backup-known-hosts",
      label: "SSH host keys",
      hint: "The server's lines from a known_hosts file. Nodes trust only these keys.",
      isMultiline: true,
      appliesTo: isSftp,
      isRequired: true,
    },
  ],
};

/** @type {Section} */
export const SNAPSHOTS = {
  title: "Cluster state snapshots",
  description:
    "Each manager saves the cluster state on its own disk, for repairing the existing managers. A cluster " +
    "backup does not need these snapshots.",
  settings: [
    { key: "snapshot-every", label: "Interval", hint: "For example, 6h. Leave empty to disable snapshots." },
    { key: "snapshot-keep", label: "Snapshots to retain", placeholder: "20" },
    { key: "snapshot-to", label: "Directory", placeholder: "/var/backups/shoal" },
    {
      key: "snapshot-key",
      label: "Public keys",
      hint: "One age or SSH public key per line. Without a key, snapshots are not encrypted.",
      isMultiline: true,
    },
  ],
};

/** @type {Section} */
export const SSO = {
  title: "Single sign-on (OIDC)",
  description: "Users sign in to the hosted console through an OpenID Connect provider.",
  combinedLabel: `${PREFIX}sign-in-provider`,
  settings: [
    {
      key: "issuer",
      label: "Issuer URL",
      placeholder: "https://id.example.org",
      hint: "Leave empty to disable single sign-on.",
    },
    { key: "client", label: "Client ID", placeholder: "shoal" },
    {
      key: "secret",
      label: "Client secret",
      hint: "A public client has none.",
      secret: { name: "oidc-client-secret", label: "Client secret value", placeholder: "" },
    },
    { key: "name", label: "Display name", placeholder: "Company", hint: "Shown on the sign-in button." },
  ],
};

/**
 * Split text at the first separator.
 * @param {string} text
 * @param {string} separator
 */
function partition(text, separator) {
  const [head, ...tail] = text.split(separator);
  return [head.trim(), tail.join(separator).trim()];
}

/**
 * Return the value of each of the section's settings.
 * @param {Section} section
 * @param {Labels} labels
 * @returns {Record<string, string>}
 */
export function readSection({ settings, combinedLabel }, labels) {
  const pairs = combinedLabel
    ? (labels[combinedLabel] ?? "").split(",").map((pair) => partition(pair, "="))
    : [];
  return Object.fromEntries(
    settings.map(({ key, prefix = "" }) => {
      const stored = (combinedLabel ? Object.fromEntries(pairs)[key] : labels[PREFIX + key]) ?? "";
      return [key, (prefix ? stored.replace(PROVIDER, "") : stored).trim()];
    }),
  );
}

/**
 * Throw a FieldError for the mistakes that the managers would accept.
 * @param {Section} section
 * @param {Record<string, string>} values
 */
export function validateSection({ settings }, values) {
  for (const { key, isRequired, appliesTo } of settings) {
    if (isRequired && appliesTo?.(values) && !values[key]) throw new FieldError(key, "A value is required.");
    if (/PRIVATE KEY|AGE-SECRET-KEY-/.test(values[key])) {
      throw new FieldError(
        key,
        "This is a private key, and settings are not secret. Enter only the public part.",
      );
    }
  }
}

/**
 * Return the labels to update. As in the CLI, an empty label turns a setting off.
 * @param {Section} section
 * @param {Record<string, string>} changes The settings that the user changed.
 * @param {Labels} labels The current labels.
 * @returns {Labels}
 */
export function writeSection(section, changes, labels) {
  const { settings, combinedLabel } = section;
  if (!combinedLabel) {
    return Object.fromEntries(
      settings
        .filter(({ key }) => key in changes)
        .map(({ key, prefix = "" }) => {
          const provider = prefix && (labels[PREFIX + key]?.match(PROVIDER)?.[0] ?? prefix);
          return [PREFIX + key, changes[key] && provider + changes[key]];
        }),
    );
  }
  if (changes[settings[0].key] === "") return { [combinedLabel]: "" };
  const pairs = Object.entries({ ...readSection(section, labels), ...changes }).filter(([, value]) => value);
  for (const [key, value] of pairs) {
    if (value.includes(",")) throw new FieldError(key, "The value cannot contain a comma.");
  }
  return { [combinedLabel]: pairs.map((pair) => pair.join("=")).join(",") };
}

/**
 * Translate a server error, which refers to labels and CLI flags, into the terms of a form.
 * @param {string} text
 * @param {Setting[]} [settings]
 * @returns {{key: string | undefined, message: string}} `key` is the setting that the error starts with.
 */
export function locateError(text, settings = []) {
  const find = (/** @type {string | undefined} */ name) => settings.find(({ key }) => key === name);
  const [, name, rest = text] = text.match(/^(?:label io\.shoal\.)?([a-z-]+): (.+)/s) ?? [];
  const detail = find(name) || text.startsWith("label ") ? rest : text;
  const message = detail.replace(/--([a-z-]+)(?: [A-Z@.]{3,})?/g, (flag, key) => {
    const setting = find(key);
    return setting ? `"${setting.label}"` : flag;
  });
  return { key: find(name)?.key, message: sentence(message) };
}
