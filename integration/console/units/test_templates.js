// The stack files that the application templates produce, and the form's defaults and validation.

import { newPassword } from "/js/forms/secrets.js";
import { defaultNode, freePort, nodeConstraint, requiredLimits, validateValues } from "/js/run/choices.js";
import { getConnection, renderStack } from "/js/run/templates.js";
import { equal, model as createModel, node, ok, task } from "./check.js";

/** @type {(...args: Parameters<typeof createModel>) => any} */
const model = createModel;
const CONTEXT = { publishedPort: 8080, password: "swordfish" };
const APP = { template: "image", name: "shop", image: "shop:1", port: "80", host: "" };

export function test_text_is_exempt_from_yaml_and_interpolation() {
  const environment = [{ name: "NO", value: "{{{ $A\u2028" }];
  const { text } = renderStack({ ...APP, image: 'a"b: $HOME #', environment }, CONTEXT);
  ok(text.includes('image: "a\\"b: $$HOME #"'), text);
  ok(text.includes('"NO": "{{\\"{{{\\"}} $$A\\u2028"'), text);
  ok(text.includes('ports: ["8080:80"]'), text);
  ok(!text.includes("volumes:"), text);
}

export function test_a_domain_replaces_the_published_port() {
  const { text, files } = renderStack(
    { template: "page", name: "a", html: "<b>", host: "a.example" },
    CONTEXT,
  );
  ok(text.includes('web: ["a.example=80"]') && !text.includes("ports:"), text);
  equal(files, { "index.html": "<b>" });
}

export function test_only_a_server_without_data_is_updated_start_first() {
  for (const setting of ["update_config: {order: start-first", "rollback_config: {order", '{tcp: "80"}']) {
    const counts = [{ database: "postgres" }, { directory: "/data" }, { port: "" }].map(
      (values) => renderStack({ ...APP, ...values }, CONTEXT).text.split(setting).length - 1,
    );
    equal(counts, [1, 0, 0]);
  }
}

export function test_backups_are_scheduled_only_with_a_repository() {
  const values = { template: "database", name: "a", database: "postgres" };
  const texts = [true, false].map((hasBackups) => renderStack(values, { ...CONTEXT, hasBackups }).text);
  equal(
    texts.map((text) => text.includes("backup_schedule")),
    [true, false],
  );
}

export function test_passwords_are_passed_outside_the_file() {
  const environment = ["api.key", "api-key"].map((name) => ({ name, value: `hunter2 ${name}` }));
  const { text, variables, files } = renderStack({ ...APP, database: "redis", environment }, CONTEXT);
  ok(!/swordfish|hunter2/.test(text), text);
  equal(files, { "password.txt": "swordfish" });
  equal(variables, {
    REDIS_URL: "redis://default:swordfish@db:6379",
    APP_API_KEY: "hunter2 api.key",
    APP_API_KEY_2: "hunter2 api-key",
  });
}

export function test_a_standalone_database_has_a_url_for_other_stacks() {
  equal(getConnection({ template: "database", name: "shop", database: "mariadb" }, "a/b"), {
    url: "mysql://app:a%2Fb@shop_db:3306/app",
  });
}

export function test_wordpress_waits_for_a_healthy_database() {
  const { text } = renderStack({ template: "wordpress", name: "a", host: "a.example" }, CONTEXT);
  ok(text.includes('test: ["CMD", "healthcheck.sh", "--connect"]'), text);
  ok(text.includes("depends_on: {db: {condition: service_healthy}}"), text);
}

export function test_the_default_node_has_the_data_or_the_fewest_tasks() {
  const nodes = [node("m1", { manager: true }), node("w1", { availability: "drain" }), node("w2")];
  const cluster = model([task("web", "m1", 1)], { nodes });
  const values = { ...APP, database: "postgres" };
  equal(defaultNode(values, cluster, []), "w2");
  equal(defaultNode(values, cluster, [{ Name: "shop_db-data", Home: { NodeID: "w1" } }]), "w1");
  equal(defaultNode(APP, cluster, []), "");
}

export function test_a_duplicate_hostname_is_not_used_in_a_constraint() {
  const cluster = model([], { nodes: [node("m1"), node("w1"), { ...node("w1"), ID: "other" }] });
  equal(
    ["m1", "other"].map((id) => nodeConstraint(id, cluster)),
    ["node.hostname == m1", "node.id == other"],
  );
}

export function test_limits_are_required_by_a_quota_without_a_default() {
  const teams = [
    { Stacks: ["shop-*"], LimitCPU: 8, LimitMemory: 8, DefaultLimitCPU: 1 },
    { Stacks: ["blog"], LimitCPU: 0, LimitMemory: 0 },
  ];
  equal([requiredLimits("shop-1", teams), requiredLimits("blog", teams)], [["memory"], []]);
}

export function test_invalid_values_name_their_field() {
  const variable = { name: "A", value: "" };
  /** @type {[object, string | undefined][]} */
  const cases = [
    [{ environment: [variable], secrets: [{ name: "password" }], database: "redis" }, undefined],
    [{ image: "" }, "image"],
    [{ port: "65536" }, "port"],
    [{ port: "", host: "a.example" }, "port"],
    [{ directory: "data" }, "directory"],
    [{ database: "redis", urlVariable: "A B" }, "urlVariable"],
    [{ environment: [{ name: "A=B", value: "" }] }, "environment"],
    [{ environment: [variable, variable] }, "environment"],
    [{ environment: [{ name: "REDIS_URL", value: "" }], database: "redis" }, "environment"],
    [{ secrets: [{ name: "../a", value: "x" }] }, "secrets"],
    [{ secrets: [{ name: "a", value: "" }] }, "secrets"],
    [{ secrets: [{ name: "a" }, { name: "a", value: "x" }] }, "secrets"],
    [{ secrets: [{ name: "password", value: "x" }], database: "redis" }, "secrets"],
  ];
  for (const [values, expected] of cases) {
    let field;
    try {
      validateValues({ ...APP, ...values }, model([]));
    } catch (error) {
      field = /** @type {any} */ (error).field ?? String(error);
    }
    ok(field === expected, `${JSON.stringify(values)}: ${field}`);
  }
}

export function test_a_published_port_is_skipped() {
  const services = new Map([
    ["a", { Endpoint: { Ports: [{ PublishedPort: 8080 }] } }],
    ["b", {}],
  ]);
  equal(freePort(services), 8081);
}

export function test_passwords_are_unbiased() {
  let byte = 255;
  const password = newPassword(() => [byte--]); // 248 to 255 are skipped
  equal(password, "9876543210zyxwvutsrqponm");
}
