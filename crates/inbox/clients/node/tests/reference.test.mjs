// Compares the reference in the manual with the declarations that the compiler has written to dist/.

import assert from 'node:assert/strict';
import { readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { test } from 'node:test';
import { fileURLToPath } from 'node:url';

const dist = fileURLToPath(new URL('../dist', import.meta.url));
const docs = process.env.DOCS ?? join(dist, '../../../../../docs');
const read = (...path) => readFileSync(join(...path), 'utf8');

/** Maps each name to the tokens of its declarations, without comments, separators and private members. */
function declarations(code) {
  const found = new Map();
  const bare = code.replace(/\/\*[\s\S]*?\*\/|\/\/.*|^ +private .*/gm, '');
  for (const statement of bare.split(/\n(?=[a-z])/)) {
    const text = statement.trim().replace(/^(export )?(declare )?(abstract )?/, '');
    const name = /^(?:function|class|interface|type) (\w+)/.exec(text)?.[1];
    if (name) found.set(name, [...(found.get(name) ?? []), ...text.match(/\w+|[^\s;,]/g)]);
  }
  return found;
}

test('the reference has every public declaration, and no other', () => {
  const files = readdirSync(dist, { recursive: true }).filter((name) => name.endsWith('.d.ts'));
  const all = declarations(files.map((name) => read(dist, name)).join('\n'));
  all.delete('Pool'); // The signatures mean the class of pg, not the library's own.
  const exported = read(dist, 'index.d.ts').match(/(?<=\{[^}]*)\w+/g);
  const names = new Set([...exported, ...declarations(read(dist, 'testing.d.ts')).keys()]);
  const expected = {};
  for (const name of names) {
    if (!all.has(name)) continue;
    expected[name] = all.get(name).join(' ');
    // The types that a public declaration mentions are part of the interface too.
    for (const token of all.get(name)) if (/^[A-Z]/.test(token)) names.add(token);
  }

  const reference = read(docs, 'api-typescript.md');
  const printed = declarations(reference.match(/(?<=```ts\n)[\s\S]*?(?=```)/g).join('\n'));
  assert.deepEqual(Object.fromEntries([...printed].map(([name, it]) => [name, it.join(' ')])), expected);
});
