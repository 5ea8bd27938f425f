// Application templates, and the stack file that they produce from the form's values. Pure.
//
// Passwords never appear in the file. A database reads its password from a secret. An environment variable
// that holds one, such as the connection URL, refers to a stack variable, which the cluster records without
// its value.

import { uniqueName } from "../forms/secrets.js";
import { looksSecret } from "../service/secrecy.js";

/**
 * @typedef {object} Software
 * @property {string} title
 * @property {string} image
 * @property {string} [port] The container port to expose.
 * @property {string} [directory] The data directory.
 * @property {Record<string, string>} [environment]
 * @property {string[]} [command]
 * @property {string[]} [healthcheck] Succeeds once the server accepts connections from other containers.
 *
 * @typedef {Software & {variable: string, url: (password: string, host: string) => string}} Database
 * @typedef {{name: string, value: string}} Variable
 * @typedef {{name: string, value?: string}} Secret A secret without a value already exists.
 *
 * @typedef {object} Values The form's values. Fields that a template does not have are absent.
 * @property {string} template A key of TEMPLATES.
 * @property {string} name
 * @property {string} [image]
 * @property {string} [port]
 * @property {string} [host]
 * @property {string} [directory]
 * @property {string} [html]
 * @property {string} [database] A key of DATABASES.
 * @property {string} [databaseImage]
 * @property {string} [urlVariable]
 * @property {string} [network] An existing network to attach the application to.
 * @property {string} [cpus]
 * @property {string} [memory]
 * @property {Variable[]} [environment]
 * @property {Secret[]} [secrets]
 *
 * @typedef {object} Context
 * @property {number} publishedPort Used if there is no domain.
 * @property {string} password
 * @property {boolean} [hasBackups] Whether the cluster has a backup repository.
 * @property {string} [constraint] A placement constraint for all services.
 *
 * @typedef {Software & {name: string, volume: string, usesPassword?: boolean}} Service
 */

export const PASSWORD_SECRET = "password";
export const PASSWORD_FILE = "password.txt";
const PASSWORD_PATH = `/run/secrets/${PASSWORD_SECRET}`;

/** @type {Record<string, Database>} */
export const DATABASES = {
  postgres: {
    title: "PostgreSQL",
    image: "postgres:17",
    directory: "/var/lib/postgresql/data",
    // The default of PGDATA depends on the image version.
    environment: { POSTGRES_PASSWORD_FILE: PASSWORD_PATH, PGDATA: "/var/lib/postgresql/data" },
    healthcheck: ["CMD", "pg_isready", "-h", "127.0.0.1", "-U", "postgres"],
    variable: "DATABASE_URL",
    url: (password, host) => `postgresql://postgres:${password}@${host}:5432/postgres`,
  },
  mariadb: {
    ...mariadb("app"),
    variable: "DATABASE_URL",
    url: (password, host) => `mysql://app:${password}@${host}:3306/app`,
  },
  redis: {
    title: "Redis",
    image: "redis:7",
    directory: "/data",
    // The image has no variable for the password. Its entrypoint drops root privileges.
    command: [
      "sh",
      "-c",
      `exec docker-entrypoint.sh redis-server --appendonly yes --requirepass "$(cat ${PASSWORD_PATH})"`,
    ],
    healthcheck: ["CMD-SHELL", `REDISCLI_AUTH=$(cat ${PASSWORD_PATH}) redis-cli ping | grep -q PONG`],
    variable: "REDIS_URL",
    url: (password, host) => `redis://default:${password}@${host}:6379`,
  },
};
const NGINX = { title: "nginx", image: "nginx:1.27", port: "80" };
const WORDPRESS = {
  title: "WordPress",
  image: "wordpress:6",
  port: "80",
  directory: "/var/www/html",
  environment: {
    WORDPRESS_DB_HOST: "db",
    WORDPRESS_DB_NAME: "wordpress",
    WORDPRESS_DB_USER: "wordpress",
    WORDPRESS_DB_PASSWORD_FILE: PASSWORD_PATH,
  },
};

/**
 * @param {string} name The name of the database and its user.
 * @returns {Software}
 */
function mariadb(name) {
  return {
    title: "MariaDB",
    image: "mariadb:11",
    directory: "/var/lib/mysql",
    environment: {
      MARIADB_DATABASE: name,
      MARIADB_USER: name,
      MARIADB_PASSWORD_FILE: PASSWORD_PATH,
      MARIADB_RANDOM_ROOT_PASSWORD: "1",
    },
    healthcheck: ["CMD", "healthcheck.sh", "--connect"],
  };
}

/**
 * `fields` lists the values that a template uses, apart from those that all templates have.
 * @type {Record<string, {title: string, fields: string[], services: (values: Values) => Service[]}>}
 */
export const TEMPLATES = {
  image: {
    title: "Image",
    fields: ["image", "port", "host", "directory", "database", "network", "environment", "secrets"],
    services: ({ image = "", port, directory, ...values }) => [
      { name: "app", title: "your image", image, port, directory, volume: "data" },
      ...databaseServices(values, "db-data"),
    ],
  },
  page: {
    title: "Static page",
    fields: ["html", "host"],
    services: () => [{ ...NGINX, name: "web", volume: "" }],
  },
  database: {
    title: "Database",
    fields: ["database"],
    services: (values) => databaseServices(values, "data"),
  },
  wordpress: {
    title: "WordPress",
    fields: ["host", "environment", "secrets"],
    services: () => [
      { ...WORDPRESS, name: "web", volume: "pages", usesPassword: true },
      { ...mariadb("wordpress"), name: "db", volume: "data", usesPassword: true },
    ],
  },
};

/**
 * @param {Values} values
 * @param {string} volume
 * @returns {Service[]}
 */
function databaseServices({ database, databaseImage }, volume) {
  if (!database) return [];
  const software = DATABASES[database];
  return [{ ...software, image: databaseImage || software.image, name: "db", volume, usesPassword: true }];
}

/**
 * Return the stack's services, starting with the one that users connect to.
 * @param {Values} values
 */
export const listServices = (values) => TEMPLATES[values.template].services(values);

/**
 * Return the URL of the chosen database, and the variable in which the application receives it. A database
 * without an application is used from other stacks, so its URL has the full service name.
 * @param {Values} values
 * @param {string} password
 * @returns {{url: string, variable?: string} | undefined}
 */
export function getConnection({ template, name, database, urlVariable }, password) {
  if (!database) return undefined;
  const { url, variable } = DATABASES[database];
  const encoded = encodeURIComponent(password);
  if (template === "database") return { url: url(encoded, `${name}_db`) };
  return { url: url(encoded, "db"), variable: urlVariable || variable };
}

/**
 * Return the stack file, with the files and stack variables that it refers to.
 * @param {Values} values
 * @param {Context} context
 */
export function renderStack(values, context) {
  const services = listServices(values);
  const [main, database] = services;
  const { environment, variables } = renderEnvironment(values, main.name, context.password);
  const usesPassword = services.some((service) => service.usesPassword);
  const secrets = renderSecrets(values.secrets ?? [], usesPassword ? context.password : undefined);
  const { host, html, network } = values;
  const isStatelessServer = Boolean(main.port) && !main.directory;
  const mainExtras = {
    environment,
    secrets: secrets.mounts,
    keys: [
      html !== undefined && "configs: [{source: page, target: /usr/share/nginx/html/index.html}]",
      network && "networks: [default, shared]",
      !host && main.port && `ports: ${list([`${context.publishedPort}:${main.port}`])}`,
    ],
    deploy: [
      isStatelessServer && "update_config: {order: start-first, failure_action: rollback, monitor: 5s}",
      isStatelessServer && "rollback_config: {order: start-first}",
    ],
    options: [
      host && `web: ${list([`${host}=${main.port}`])}`,
      isStatelessServer && `readiness: {tcp: ${quote(main.port ?? "")}}`,
      database && "depends_on: {db: {condition: service_healthy}}",
    ],
  };
  const volumes = services.filter(({ directory }) => directory);
  const lines = [
    ...block(
      "services",
      services.flatMap((service) =>
        block(service.name, renderService(service, values, context, service === main ? mainExtras : {})),
      ),
    ),
    ...block("networks", [network && `shared: {external: true, name: ${quote(network)}}`]),
    ...block(
      "volumes",
      volumes.map(({ volume }) => `${volume}: {labels: {io.shoal.sticky: "true"}}`),
    ),
    ...block("secrets", secrets.declarations),
    ...block("configs", [html !== undefined && "page: {file: ./index.html, x-shoal: {rotate: true}}"]),
  ];
  const files = { ...secrets.files, ...(html !== undefined && { "index.html": html }) };
  return { text: `${lines.join("\n")}\n`, files, variables };
}

/** @typedef {(string | false | undefined)[]} Lines Entries that are not text are omitted. */

/**
 * @param {Service} service
 * @param {Values} values
 * @param {Context} context
 * @param {{environment?: Lines, secrets?: string[], keys?: Lines, deploy?: Lines, options?: Lines}} extras
 * @returns {Lines}
 */
function renderService(service, { cpus, memory }, { constraint, hasBackups }, extras) {
  const { image, command, healthcheck, directory, volume, environment = {} } = service;
  const secrets = [...(service.usesPassword ? [PASSWORD_SECRET] : []), ...(extras.secrets ?? [])];
  const limits = [cpus && `cpus: ${quote(cpus)}`, memory && `memory: ${quote(memory)}`].filter(Boolean);
  return [
    `image: ${quote(image)}`,
    command && `command: ${list(command)}`,
    ...block("environment", [
      ...Object.entries(environment).map(([name, value]) => `${name}: ${quote(value)}`),
      ...(extras.environment ?? []),
    ]),
    ...block(
      "healthcheck",
      healthcheck
        ? [`test: ${list(healthcheck)}`, "interval: 5s", "start_interval: 1s", "start_period: 10m"]
        : [],
    ),
    secrets.length > 0 && `secrets: [${secrets.join(", ")}]`,
    directory && `volumes: ${list([`${volume}:${directory}`])}`,
    ...(extras.keys ?? []),
    ...block("deploy", [
      constraint && `placement: {constraints: ${list([constraint])}}`,
      limits.length > 0 && `resources: {limits: {${limits.join(", ")}}}`,
      ...(extras.deploy ?? []),
    ]),
    ...block("x-shoal", [
      ...(extras.options ?? []),
      directory && hasBackups && 'backup_schedule: "0 3 * * *"',
    ]),
  ];
}

/**
 * Return the entries of the application's `environment`, and the stack variables for its passwords.
 * @param {Values} values
 * @param {string} service
 * @param {string} password
 */
function renderEnvironment(values, service, password) {
  const connection = getConnection(values, password);
  const entries = [
    ...(connection?.variable ? [{ name: connection.variable, value: connection.url }] : []),
    ...(values.environment ?? []),
  ];
  /** @type {Map<string, string>} */
  const variables = new Map();
  const environment = entries.map(({ name, value }) => {
    // Nodes expand Go templates in the environment.
    const literal = value.replace(/\{{2,}/g, '{{"$&"}}');
    if (!value || !looksSecret(name, value)) return `${key(name)}: ${quote(literal)}`;
    // The stack editor recovers a variable from the running service by its name, or as SERVICE_NAME.
    const identifier = /\W/.test(name) ? `${service}_${name}`.replace(/\W/g, "_").toUpperCase() : name;
    const variable = uniqueName(identifier, [...variables.keys()], "_");
    variables.set(variable, literal);
    // With ":?", redeploying the file without the variable fails instead of clearing the value.
    return `${key(name)}: "\${${variable}:?}"`;
  });
  return { environment, variables: Object.fromEntries(variables) };
}

/**
 * Return the top-level declarations of secrets, the application's references to them, and their files.
 * @param {Secret[]} secrets
 * @param {string | undefined} password
 */
function renderSecrets(secrets, password) {
  const declarations = password === undefined ? [] : [`${PASSWORD_SECRET}: {file: ./${PASSWORD_FILE}}`];
  /** @type {Record<string, string>} */
  const files = password === undefined ? {} : { [PASSWORD_FILE]: password };
  const mounts = secrets.map(({ name, value }) => {
    if (value !== undefined) {
      declarations.push(`${key(name)}: {file: ${quote(`./${name}.secret`)}}`);
      files[`${name}.secret`] = value;
    } else if (name === PASSWORD_SECRET && password !== undefined) {
      const source = uniqueName(
        name,
        secrets.map((secret) => secret.name),
      );
      declarations.push(`${source}: {external: true, name: ${name}}`);
      return `{source: ${source}, target: ${name}}`;
    } else {
      declarations.push(`${key(name)}: {external: true}`);
    }
    return key(name);
  });
  return { declarations, mounts, files };
}

/**
 * Return a YAML mapping entry with indented lines, or nothing if there are none.
 * @param {string} name
 * @param {Lines} lines
 */
function block(name, lines) {
  const indented = lines.filter(Boolean).map((line) => `  ${line}`);
  return indented.length ? [`${name}:`, ...indented] : [];
}

/**
 * Return a YAML string. JSON syntax is valid YAML, except for characters that YAML forbids or treats as line
 * breaks.
 * @param {string} text
 */
const yamlString = (text) =>
  JSON.stringify(text).replace(
    /[\u007f-\u009f\u2028\u2029\ufeff\ufffe\uffff]/g,
    (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );

/**
 * Return a YAML value that is exempt from variable interpolation.
 * @param {string} text
 */
const quote = (text) => yamlString(text).replaceAll("$", "$$$$");

/** @param {string[]} items */
const list = (items) => `[${items.map(quote).join(", ")}]`;

/**
 * Return a YAML key, with quotes only if it would not be read as a string otherwise.
 * @param {string} name
 */
const key = (name) =>
  /^(?!(y|n|yes|no|on|off|true|false|null)$)[a-z_][\w.-]*$/i.test(name) ? name : yamlString(name);
