/** What a consumer writes about a message outside the handler's transaction. */

import { randomUUID } from 'node:crypto';
import { isAboutTheMessage } from '../database/errors';
import type { Statement } from '../database/sql';
import { describe } from '../model/errors';
import type { Inbox } from '../model/message';
import type { Calls } from '../watchdog/calls';
import { type Claim, positionOf, usableId } from './claims';
import type { Job } from './job';
import type { Result } from './result';

/** Selects the answer of a function that starts an attempt. */
export const START =
  "select concat_ws('|', verdict, attempts, extract(epoch from first_failed_at)::bigint, last_error)";

const RECORD_FAILURE = `select attempts || ' ' || extract(epoch from first_failed_at)::bigint
  from postrider.inbox_record_failure($1::text, $2::text, $3::text, $4::text)`;

const SET_BASELINE =
  'select postrider.inbox_set_baseline($1::text, $2::text, $3::text, $4::text::bigint, $5::text)::text';

/** For the calls that need the locks of a handler's transaction, which may hang in another process. */
export const IMPATIENT = { isImpatient: true };

export const STRANDED = 'select postrider.inbox_stranded($1::text, $2::text)';

export abstract class Store<T> {
  /** Whether a claim must stay behind the deferred messages of its aggregate. */
  abstract readonly inOrder: boolean;

  constructor(
    protected readonly inbox: Inbox,
    protected readonly calls: Calls<T>,
  ) {}

  /** Performs the step `store`, which also removes the note of the attempt. */
  abstract save(job: Job): Promise<Result>;

  /** Returns a warning about deferred messages that this consumer will not retry, or an empty text. */
  abstract stranded(): Promise<string>;

  /** Returns the verdict on a redelivery and its details, as `START` selects them. */
  protected abstract start(claim: Claim, alone: boolean): Promise<string>;

  /** Makes the attempt count even if the process dies. Returns a result if the handler must not run. */
  async noteStart(job: Job, claim: Claim, alone: boolean): Promise<Result | undefined> {
    await this.setBaseline(job);
    const [verdict, attempts, since, text] = (await this.start(claim, alone)).split('|');
    if (verdict === 'defer') return { kind: 'behind' };
    if (verdict === 'alone') return { kind: 'suspect' };
    if (verdict === 'exhausted') return { kind: 'crashed', text, ...parseCount(attempts, since) };
    job.noted = verdict === 'start';
    return undefined;
  }

  async cancelNote(job: Job): Promise<void> {
    if (!job.noted) return;
    await this.cancelAttempt(job.message.id);
    job.noted = false;
  }

  /** Rejects unless the inbox is usable. Unlike a trial claim, this writes nothing. */
  async probe(): Promise<void> {
    await this.cancelAttempt(randomUUID());
  }

  private cancelAttempt(id: string): Promise<string> {
    const key = [this.inbox.consumer, id, this.inbox.source ?? ''];
    return this.calls.call([
      'select postrider.inbox_cancel_attempt($1::text, $2::text, $3::text)::text',
      key,
    ]);
  }

  /** Keeps the next number from becoming the aggregate's baseline, which would make this message stale. */
  async setBaseline(job: Job): Promise<void> {
    const { consumer, source, startAtOne } = this.inbox;
    const position = job.hasBaseline || startAtOne ? undefined : positionOf(this.inbox, job.message);
    if (!position) return;
    const values = [consumer, usableId(job.message), position.aggregate, position.seq, source ?? ''];
    try {
      await this.calls.call([SET_BASELINE, values], IMPATIENT);
    } catch (error) {
      if (!isAboutTheMessage(error)) throw error;
    }
    job.hasBaseline = true;
  }
}

/** The store without `retryForMs`. It counts failures in the inbox, and the broker keeps the message. */
export class Failures<T> extends Store<T> {
  readonly inOrder = false;

  constructor(
    inbox: Inbox,
    calls: Calls<T>,
    private readonly attempts: number,
  ) {
    super(inbox, calls);
  }

  async save(job: Job): Promise<Result> {
    await this.setBaseline(job);
    const { consumer, source } = this.inbox;
    const record = (text: string): Statement => [
      RECORD_FAILURE,
      [consumer, job.message.id, text, source ?? ''],
    ];
    const text = job.step.cause?.text ?? '';
    try {
      const counted = await this.calls.callWithContent([record(text), record(asAscii(text))], {
        ...IMPATIENT,
        needsProof: true,
      });
      job.noted = false;
      return counted ? { kind: 'counted', ...parseCount(...counted.split(' ')) } : { kind: 'handled' };
    } catch (error) {
      if (!isAboutTheMessage(error)) throw error;
      return { kind: 'invalid', text: describe(error), error, attempts: 1 };
    }
  }

  stranded(): Promise<string> {
    return this.calls.call([STRANDED, [this.inbox.consumer, null]]);
  }

  protected start({ consumer, id, source }: Claim, alone: boolean): Promise<string> {
    return this.calls.call(
      [
        `${START} from postrider.inbox_start_attempt($1::text, $2::text, ${this.attempts}, ${alone}, $3::text)`,
        [consumer, id, source],
      ],
      IMPATIENT,
    );
  }
}

export function asAscii(text: string): string {
  return text.replace(/[^ -~\n]/g, '?');
}

function parseCount(attempts?: string, since?: string): Pick<Result, 'attempts' | 'firstFailedAt'> {
  return { attempts: Number(attempts), firstFailedAt: new Date(Number(since) * 1000) };
}
