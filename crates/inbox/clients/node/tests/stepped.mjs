// A Processor whose calls a test performs one by one, each with a handler of its own. The projects of the ORMs copy
// this file, so that it uses their installed library.

import { createRequire } from 'node:module';
import { mock } from 'node:test';
import pg from 'pg';
import { Processor } from 'postrider';

const { Retries } = createRequire(import.meta.resolve('postrider'))('./handling/retries.js');
const observer = new pg.Pool({ connectionString: process.env.DATABASE_URL, max: 1, allowExitOnIdle: true });

/** @typedef {import('postrider').Handler<any>} Handler */
/** @typedef {import('postrider').Message} Message */

export class SteppedProcessor extends Processor {
  /** @type {Map<string, Handler>} */
  #handlers;
  #retries;
  #stop;

  constructor(/** @type {import('postrider').Inbox | string} */ inbox, /** @type {object} */ options) {
    const handlers = new Map();
    const run = mock.method(Retries.prototype, 'run', async () => {});
    try {
      super(inbox, (message, ...rest) => handlers.get(message.id)(message, ...rest), options);
      const [call] = run.mock.calls;
      [this.#handlers, this.#retries, this.#stop] = [handlers, call?.this, call?.arguments[2]];
    } finally {
      run.mock.restore();
    }
  }

  /** @type {(message: Message, handler: Handler) => Promise<string>} */
  process(message, handler) {
    this.#handlers.set(message.id, handler);
    return super.process(message);
  }

  /** Like `process`, but rejects with the stored error of a message that is deferred. @type {typeof this.process} */
  async processOrFail(message, handler) {
    const outcome = await this.process(message, handler);
    if (outcome !== 'deferred') return outcome;
    const query =
      'select last_error, reason from postrider.inbox_deferred where consumer = $1 and message_id = $2';
    const [stored] = (await observer.query(query, [this.inbox.consumer, message.id])).rows;
    throw Object.assign(new Error(stored.last_error), { reason: stored.reason });
  }

  /** Runs the retries that are due, and returns their number. @type {(handler: Handler) => Promise<number>} */
  runDue(handler) {
    return this.#retries.runDue(handler, this.#stop);
  }
}
