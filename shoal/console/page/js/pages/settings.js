// The cluster settings page: certificates, backups, notifications and single sign-on. Administrators only.

import { element } from "../dom.js";
import { isAdmin, whyNot } from "../rights.js";
import { createSettingsForm } from "../settings/form.js";
import { CONSOLE_HOSTNAME, fetchLabels } from "../settings/labels.js";
import { createReceivers, parseReceivers } from "../settings/receivers.js";
import { ACME, BACKUPS, readSection, SNAPSHOTS, SSO } from "../settings/sections.js";
import { badge } from "../ui/badge.js";
import { card, pageHeader } from "../ui/layout.js";
import { createTabs } from "../ui/tabs.js";
import { renderClusterBackup } from "../volumes/cluster_backup.js";
import { plain } from "../words.js";

/**
 * @typedef {import("../settings/labels.js").Labels} Labels
 * @typedef {{api: any, model: any}} Context
 */

/**
 * @param {HTMLElement} root
 * @param {Context} context
 */
export function show(root, { api, model }) {
  const content = element("div", { class: "settings" }, element("p", { class: "soft" }, "Loading…"));
  root.append(
    pageHeader([
      element("h1", {}, "Settings"),
      !isAdmin && element("p", { class: "soft" }, `${whyNot}, settings cannot be changed.`),
    ]),
    content,
  );
  /** @type {(() => void)[]} */
  const cleanups = [];

  /**
   * @param {import("../settings/sections.js").Section} section
   * @param {Labels} labels
   * @param {unknown[]} [note]
   */
  function sectionCard(section, labels, note = []) {
    const { element: heading, setEnabled } = createHeading(section.title);
    const showStatus = (/** @type {Labels} */ latest) =>
      setEnabled(!/^(|0|off)$/i.test(readSection(section, latest)[section.settings[0].key]));
    const form = createSettingsForm({ api, model, section, onSaved: showStatus });
    cleanups.push(form.end);
    form.load(labels);
    showStatus(labels);
    return card(heading, element("p", { class: "soft" }, section.description, note), form.element);
  }

  function clusterBackupCard() {
    const place = element("div");
    api.get("/shoal/cluster/backup").then(
      (/** @type {import("../volumes/cluster_backup.js").ClusterBackup} */ status) =>
        place.replaceWith(renderClusterBackup(status)),
      () => place.remove(),
    );
    return place;
  }

  /** @param {Labels} labels */
  function notificationsCard(labels) {
    const { element: heading, setEnabled } = createHeading("Notifications");
    const showStatus = (/** @type {Labels} */ latest) => setEnabled(parseReceivers(latest).length > 0);
    const receivers = createReceivers({ api, model, onSaved: showStatus });
    receivers.load(labels);
    showStatus(labels);
    const description =
      "Shoal sends alerts to Slack, Discord, ntfy, Gotify, Alertmanager, email or a webhook.";
    return card(heading, element("p", { class: "soft" }, description), receivers.element);
  }

  /** @param {Labels} labels */
  function render(labels) {
    if (!content.isConnected) return;
    const tabs = [
      { key: "certificates", title: "ACME", content: sectionCard(ACME, labels) },
      {
        key: "backups",
        title: "Backups",
        content: [clusterBackupCard(), sectionCard(BACKUPS, labels), sectionCard(SNAPSHOTS, labels)],
      },
      { key: "notifications", title: "Notifications", content: notificationsCard(labels) },
      { key: "sso", title: "SSO", content: sectionCard(SSO, labels, describeRedirect(labels)) },
    ];
    content.replaceChildren(createTabs({ label: "Settings", tabs }).element);
  }

  fetchLabels(api).then(render, (error) =>
    content.replaceChildren(
      element("p", { class: "failed", role: "alert" }, plain(`Cannot load the settings: ${error.message}`)),
    ),
  );
  return () => cleanups.forEach((cleanup) => cleanup());
}

/**
 * Create a card heading with a badge that shows whether the feature is enabled.
 * @param {string} title
 */
function createHeading(title) {
  const status = element("span");
  return {
    element: element("h2", {}, title, " ", status),
    setEnabled: (/** @type {boolean} */ isEnabled) =>
      status.replaceChildren(isEnabled ? badge("success", "enabled") : badge("neutral", "disabled")),
  };
}

/** @param {Labels} labels */
function describeRedirect(labels) {
  const code = (/** @type {string} */ text) => element("code", {}, plain(text));
  const hostname = labels[CONSOLE_HOSTNAME];
  return hostname
    ? [" Register a client with the redirect URI ", code(`https://${hostname}/enter/company/back`), "."]
    : [" To host the console, run ", code("shoal swarm update --console HOSTNAME"), "."];
}
