// Builds from a clone without symbolic links.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { test } from 'node:test';

const script = join(import.meta.dirname, '../copy-sql.mjs');

test('the build follows a link that Git has written as a file, or names the cause', (t) => {
  const root = mkdtempSync(join(tmpdir(), 'postrider-'));
  t.after(() => rmSync(root, { recursive: true }));
  for (const folder of ['sql', 'node/sql', 'node/dist']) mkdirSync(join(root, folder), { recursive: true });
  writeFileSync(join(root, 'node/sql/inbox.sql'), '../../sql/inbox.sql');
  const build = () => execFileSync(process.execPath, [script], { cwd: join(root, 'node'), stdio: 'pipe' });

  assert.throws(build, /Error: sql\/inbox.sql contains only the target of a symbolic link/);
  writeFileSync(join(root, 'sql/inbox.sql'), 'select 1;');
  build();
  assert.equal(readFileSync(join(root, 'node/dist/inbox.sql'), 'utf8'), 'select 1;');
});
