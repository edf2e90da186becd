// The package as an application builds it. It needs the npm registry, but no server.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { cpSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { test } from 'node:test';

const root = join(import.meta.dirname, '..');
const manifest = (/** @type {string} */ folder) =>
  JSON.parse(readFileSync(join(root, folder, 'package.json')));
const lowest = Object.entries(manifest('.').dependencies).map(([name, range]) => [name, range.slice(1)]);

const PROGRAM = `import { emit } from 'postrider';
  const client = { query: async () => ({ rows: [{ id: 'E-1' }] }) };
  emit(client, { aggregateType: 'o', aggregateId: 1, eventType: 'placed', payload: {} }).then(console.log);`;

const WEBPACK = `require('webpack')({ entry: './main.mjs', target: 'node', mode: 'none' }, (error, stats) => {
  if (error || stats.hasErrors()) throw error ?? new Error(stats.toString());
})`;

test('these tests and the worker run with the lowest declared version of each dependency', () => {
  for (const [name, version] of lowest) assert.equal(manifest(`node_modules/${name}`).version, version, name);
});

test('esbuild and webpack bundle the library without its optional packages', (t) => {
  const cwd = mkdtempSync(join(tmpdir(), 'postrider-bundle-'));
  t.after(() => rmSync(cwd, { recursive: true }));
  const run = (program, ...values) => execFileSync(program, values, { cwd, encoding: 'utf8', stdio: 'pipe' });
  writeFileSync(join(cwd, 'package.json'), '{}');
  writeFileSync(join(cwd, 'main.mjs'), PROGRAM);
  // As development dependencies, the bundlers would be installed by everyone who builds the package.
  const packages = ['esbuild@0', 'webpack@5', ...lowest.map((it) => it.join('@'))];
  run('npm', 'install', '--prefer-offline', '--no-audit', '--ignore-scripts', ...packages);
  for (const name of ['dist', 'package.json']) {
    cpSync(join(root, name), join(cwd, 'node_modules/postrider', name), { recursive: true });
  }
  run('node_modules/.bin/esbuild', 'main.mjs', '--bundle', '--platform=node', '--outfile=dist/esbuild.js');
  run(process.execPath, '-e', WEBPACK);
  rmSync(join(cwd, 'node_modules'), { recursive: true });
  for (const bundle of ['dist/esbuild.js', 'dist/main.js'])
    assert.equal(run(process.execPath, bundle), 'E-1\n');
});
