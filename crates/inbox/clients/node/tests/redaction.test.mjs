// The texts that are logged, traced and stored have no values of rows. It needs no server, and orms.mjs uses real errors.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { inspect } from 'node:util';
import { describeFailure, stackOf } from '../dist/model/errors.js';

const ARGUMENTS = '{\n  data: {\n    id: "a\u2028s3cret",\n+   counter: BigInt\n  }\n}';
const MISSING = 'Argument `counter` is missing.';
const CALL = '\nInvalid `prisma.report.create()` invocation';
const SOURCE = ' in\n/app/main.js:2:23\n\n  1 async function save(data) {\n→ 2   await prisma.report.create(';

/** Each has a message, and a part of it that explains the error. */
const ERRORS = {
  Drizzle: ['Failed query: insert into report\nparams: 1,a\n\n    at s3cret', 'insert into report'],
  'Prisma 7': [`${CALL}:\n\n${ARGUMENTS}\n\n${MISSING}`, MISSING],
  'Prisma 7 with the source': [`${CALL}${SOURCE}${ARGUMENTS})\n\n${MISSING}`, MISSING],
  'Prisma 7 with colours': [`${CALL}:\x1b[39m\n\n\x1b[2m${ARGUMENTS}\x1b[22m\n\n${MISSING}`, MISSING],
  'Prisma 7 without arguments': [`${CALL}${SOURCE}\nUnique constraint failed`, 'Unique constraint failed'],
  'Prisma 8': ['pg/int8@1 value must be a bigint, got string s3cret', 'must be a bigint'],
  'Prisma 6 for a row': ['Code: `23502`. Message: `Failing row contains (s3cret, null).`', '23502'],
  'Prisma 6 for a key': ['Code: `23505`. Message: `Key (id)=(s3cret) already exists.`', 'Key (id)'],
  pg: ['null value in column "counter"', 'column "counter"'],
};

/** @type {Record<string, (error: Error) => unknown>} */
const WRAPPERS = {
  thrown: (error) => error,
  'as a cause': (cause) => new Error('cannot save', { cause }),
  'as the cause of an error without a message': (cause) => new Error('', { cause }),
  'in an AggregateError': (error) => new AggregateError([error]),
  quoted: (error) => new Error(`cannot save: ${error.message}`),
  'quoted as a string': (error) => `cannot save: ${error}`,
  'quoted with its stack': (error) => new Error(error.stack),
  'with a longer message': (error) => Object.assign(error, { message: `cannot save: ${error.message}` }),
};

/** These may lose the explanation. @type {typeof WRAPPERS} */
const LOSSY_WRAPPERS = {
  'quoted in part': ({ message }) => new Error(message.slice(0, message.indexOf('s3cret') + 6)),
  'quoted on one line': ({ message }) => new Error(message.replace(/\s+/g, ' ')),
  'quoted as JSON': ({ message }) => new Error(JSON.stringify({ message: message.replace(/\W\[\d+m/g, '') })),
  inspected: (error) => new Error(inspect(error)),
  'in an object': (error) => ({ error }),
  'with a shorter message': (error) => Object.assign(error, { message: error.message.split('\n')[0] }),
};

for (const [source, [message, explanation]] of Object.entries(ERRORS)) {
  const create = () => Object.assign(new Error(message), { detail: 'Failing row contains (s3cret).' });

  test(`an error of ${source} loses its values`, () => {
    for (const [name, wrap] of Object.entries({ ...WRAPPERS, ...LOSSY_WRAPPERS })) {
      for (const text of [describeFailure(wrap(create())), stackOf(wrap(create()))]) {
        assert.doesNotMatch(text, /s3cret/, `${name}: ${text}`);
        if (name in WRAPPERS) assert.ok(text.includes(explanation), `${name}: ${text}`);
      }
    }
  });

  test(`an error of ${source} keeps its frames`, () => assert.match(stackOf(create()), /\n {4}at create /));
}
