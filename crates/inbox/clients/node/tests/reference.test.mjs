// Biome has no rule for missing doc comments, so this reads the declarations that the compiler has written to dist/.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';

const read = (module) => readFileSync(new URL(`../dist/${module}.d.ts`, import.meta.url), 'utf8');
const DECLARATION = /(\*\/\n)?^export (?:declare )?(?:abstract )?(?:function|class|interface|type) (\w+)/gm;

test('every public declaration has a doc comment', () => {
  const declarations = [...read('testing').matchAll(DECLARATION)];
  for (const [, list, module] of read('index').matchAll(/\{(.+)\} from '(.+)'/g)) {
    const names = list.match(/\w+/g);
    declarations.push(
      ...read(module)
        .matchAll(DECLARATION)
        .filter(([, , name]) => names.includes(name)),
    );
  }
  assert.ok(declarations.some(([, , name]) => name === 'consume'));
  const undocumented = declarations.filter(([, comment]) => !comment).map(([, , name]) => name);
  assert.deepEqual(undocumented, []);
});
