// A step of the build: copies the SQL files that `postrider/testing` installs from sql/ to dist/.

import { existsSync, readdirSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

/**
 * The files are symbolic links into the repository's sql/. Where Git makes no links, as on Windows by default, each
 * contains the path of its target instead.
 *
 * @type {(name: string) => string}
 */
function read(name) {
  const text = readFileSync(join('sql', name), 'utf8');
  if (!text.startsWith('../')) return text;
  const target = join('sql', text.trim());
  if (existsSync(target)) return readFileSync(target, 'utf8');
  throw new Error(
    `sql/${name} contains only the target of a symbolic link: build the library inside its repository, or clone ` +
      'that with core.symlinks=true',
  );
}

for (const name of readdirSync('sql')) writeFileSync(join('dist', name), read(name));
