// The mapping between the settings forms and cluster labels.

import { describeReceiver, parseReceivers, withReceiver } from "/js/settings/receivers.js";
import {
  ACME,
  BACKUPS,
  locateError,
  readSection,
  SNAPSHOTS,
  SSO,
  validateSection,
  writeSection,
} from "/js/settings/sections.js";
import { equal } from "./check.js";

export function test_only_changed_settings_are_written() {
  const labels = writeSection(ACME, { "acme-dns": "dns-key", "acme-eab": "" }, {});
  equal(labels, { "io.shoal.acme-dns": "rfc2136=dns-key", "io.shoal.acme-eab": "" });
  equal(readSection(ACME, labels)["acme-dns"], "dns-key");
  const hosted = { "io.shoal.acme-dns": "hetzner=old" };
  equal(readSection(ACME, hosted)["acme-dns"], "old");
  equal(writeSection(ACME, { "acme-dns": "new" }, hosted), { "io.shoal.acme-dns": "hetzner=new" });
}

export function test_sso_settings_share_one_label() {
  const label = "io.shoal.sign-in-provider";
  const labels = { [label]: "issuer=https://id.example, client=a=b,secret=key" };
  equal(writeSection(SSO, { secret: "", name: "Us" }, labels), {
    [label]: "issuer=https://id.example,client=a=b,name=Us",
  });
  equal(writeSection(SSO, { issuer: "" }, labels), { [label]: "" });
}

export function test_errors_use_the_labels_of_the_form() {
  equal(
    locateError("label io.shoal.backup-repository: set --backup-keys SECRET, not --other", BACKUPS.settings),
    {
      key: "backup-repository",
      message: 'Set "Credentials", not --other.',
    },
  );
  equal(locateError("console: in use", BACKUPS.settings).message, "Console: in use.");
}

export function test_changing_a_receiver_preserves_the_others() {
  const url = "gotify+https://push.example/?token=abc";
  const labels = { "io.shoal.notify": `${url} nodes=secret:chat` };
  equal(parseReceivers(labels), [
    { address: url, events: [] },
    { address: "secret:chat", events: ["nodes"] },
  ]);
  equal(withReceiver(labels, "secret:chat", ["problems", "soon"]), {
    "io.shoal.notify": `${url} secret:chat`,
  });
  equal(withReceiver(labels, url, undefined), { "io.shoal.notify": "nodes=secret:chat" });
}

export function test_a_receiver_is_shown_without_credentials() {
  equal(
    ["smtp://me:p@ss@mail.example:587/?to=me@example.org", "https://hooks.example/T0/token", "token"].map(
      describeReceiver,
    ),
    ["smtp://mail.example:587", "https://hooks.example", "Invalid URL"],
  );
}

export function test_private_keys_and_missing_host_keys_are_rejected() {
  /** @type {typeof validateSection} */
  const rejectedField = (section, values) => {
    try {
      return validateSection(section, { ...readSection(section, {}), ...values });
    } catch (error) {
      return /** @type {any} */ (error).field;
    }
  };
  equal(rejectedField(SNAPSHOTS, { "snapshot-key": "AGE-SECRET-KEY-1ABC" }), "snapshot-key");
  equal(rejectedField(BACKUPS, { "backup-repository": "sftp:me@host:/a" }), "backup-known-hosts");
  equal(rejectedField(BACKUPS, { "backup-repository": "/mnt/backups" }), undefined);
}
