// Checks a dashboard by Grafana's own types: node schema.mjs DASHBOARD, in a folder with @grafana/schema and typescript.
//
// As a literal in TypeScript a dashboard with a member too many, one too few or a wrong word does not compile. Enums are
// made unions of their words first: JSON has the words.

import { spawnSync } from "node:child_process";
import { readFileSync, readdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";

const TYPES = "node_modules/@grafana/schema/dist/types";
const PANELS = { timeseries: "timeseries", "state-timeline": "statetimeline", stat: "stat" };

for (const file of readdirSync(TYPES, { recursive: true }).filter((name) => name.endsWith(".d.ts"))) {
  const path = join(TYPES, file);
  const text = readFileSync(path, "utf8");
  const union = (_, name, body) => `type ${name} = ${body.match(/(?<== *)("[^"]*"|-?\d+)/g).join(" | ")};`;
  writeFileSync(path, text.replace(/declare enum (\w+) \{(.*?)\}/gs, union));
}

const dashboard = JSON.parse(readFileSync(process.argv[2], "utf8"));
const panels = dashboard.panels.flatMap((panel) => [panel, ...(panel.panels ?? [])]);
const lines = [
  `import type { Dashboard } from "./${TYPES}/raw/dashboard/x/types.gen";`,
  `export const dashboard: Dashboard = ${JSON.stringify(dashboard, null, 1)};`,
];
for (const [kind, folder] of Object.entries(PANELS)) {
  const from = `./${TYPES}/raw/composable/${folder}/panelcfg/x/types.gen`;
  lines.push(`import type * as ${folder} from "${from}";`);
  for (const panel of panels.filter((panel) => panel.type === kind)) {
    lines.push(`export const options${panel.id}: ${folder}.Options = ${JSON.stringify(panel.options)};`);
    const fields = panel.fieldConfig.defaults.custom;
    if (fields) lines.push(`export const fields${panel.id}: ${folder}.FieldConfig = ${JSON.stringify(fields)};`);
  }
}
const unknown = panels.filter((panel) => panel.type !== "row" && !(panel.type in PANELS));
if (unknown.length > 0) throw new Error(`no types are known for panels of type ${unknown[0].type}`);
writeFileSync("dashboard.ts", lines.join("\n"));
const options = ["--noEmit", "--strict", "--skipLibCheck", "--module", "esnext", "--moduleResolution", "bundler"];
const checked = spawnSync("node_modules/.bin/tsc", [...options, "dashboard.ts"], { stdio: "inherit" });
process.exit(checked.status ?? 1);
