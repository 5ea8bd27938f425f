// Derives codes from the text of older daemons, which send none. Pure.

/** @type {[string, RegExp][]} */
const COMMANDS = [
  ["remove_node", /^shoal node rm /],
  ["demote_node", /^shoal node demote /],
  ["label_node", /^shoal node update --label-add .* (?<Node>\S+)$/],
  ["back_up_volume", /^shoal volume backup (?<Volume>[^\s']+)$/],
  ["restore_volume", /^shoal volume restore (?<Volume>[^\s']+)$/],
  ["free_disk_space", /^shoal system df/],
  ["update_secret", /^shoal secret update (?<Secret>\S+) /],
  ["view_logs", /^shoal service logs /],
  ["explain_service", /^shoal service why /],
  ["pin_to_node", /^shoal service update --constraint-add node\.hostname==(?<Node>\S+) /],
  ["restart_service", /^shoal service update --force (?<Service>\S+)$/],
];

/** Return {Code, Details} for a remediation's command. */
export function legacyRemediation(command = "") {
  const [Code, pattern] = COMMANDS.find(([, pattern]) => pattern.test(command)) ?? [];
  return { Code, Details: { ...pattern?.exec(command)?.groups } };
}

/**
 * Return the `Causes` that the console uses for the `Reasons` of a service.
 * @param {string[]} reasons
 */
export const legacyCauses = (reasons = []) =>
  reasons.map((text) => {
    const [, Hostname, Message = text] = text.match(/^certificate: ([^\s:]+): (.*)$/s) ?? [];
    if (!Hostname) return { Details: text.startsWith("update: ") ? { UpdateState: "unknown" } : {}, Message };
    const expires = /^the certificate in secret \S+ end(s|ed) on /.test(Message);
    return { Code: expires ? "certificate_expiring" : "certificate_pending", Details: { Hostname }, Message };
  });

/** Return the code for the message of an update status. Docker defines the text for a failed task. */
export const legacyUpdateCode = (message = "") =>
  /due to failure|failed in step/.test(message) ? "task_failed" : undefined;
