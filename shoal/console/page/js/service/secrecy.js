// Recognizes passwords and similar texts in a service, which are hidden until the user asks for them. Pure.

const NAMES = /pass|secret|token|key|credential/i;
/** A password in a URL: postgres://shop:swordfish@db */
const LOGIN = /:\/\/[^/@\s]*:[^/@\s]+@/;
/** A password in a command or in a volume's options: --requirepass swordfish, password=swordfish */
const ARGUMENT = /(?:^|[\s,;"'-])[\w-]*(?:pass|passwd|password|secret|token)[=:\s]+[^\s,;"'-]/i;

/** The value of an HTTP header: Bearer swordfish */
const HEADER = /\bBearer\s+\S/;

/** `name`: of the variable or label; empty without one. */
export const looksSecret = (name, text) =>
  (NAMES.test(name) && !/_FILE$/.test(name)) || LOGIN.test(text) || ARGUMENT.test(text) || HEADER.test(text);
