/** What a consumer notes about an attempt outside the handler's transaction. */

import { isAboutTheMessage } from '../database/errors';
import type { Calls } from '../deadlines/calls';
import type { Inbox } from '../model/message';
import { type Claim, positionOf, usableId } from './claims';
import type { Job } from './job';
import type { Result } from './result';

const START = `select concat_ws('|', verdict, last_error)
  from postrider.inbox_start_in_order($1::text, $2::text, $3::text, $4::text::boolean, $5::text)`;

const CANCEL = 'select postrider.inbox_cancel_attempt($1::text, $2::text, $3::text)::text';

const SET_BASELINE =
  'select postrider.inbox_set_baseline($1::text, $2::text, $3::text, $4::text::bigint, $5::text)::text';

/** For the calls that need the locks of a handler's transaction, which may hang in another process. */
const IMPATIENT = { isImpatient: true };

export class Store<T> {
  constructor(
    protected readonly inbox: Inbox,
    protected readonly calls: Calls<T>,
  ) {}

  /** Makes the attempt count even if the process dies. Returns a result if the handler must not run. */
  async noteStart(job: Job, { consumer, id, aggregate, source }: Claim): Promise<Result | undefined> {
    await this.setBaseline(job);
    const values = [consumer, id, aggregate, `${job.alone}`, source];
    const [verdict, text] = (await this.calls.call([START, values], IMPATIENT)).split('|');
    if (verdict === 'defer') return { kind: 'behind' };
    if (verdict === 'alone') return { kind: 'suspect' };
    if (verdict === 'exhausted') return { kind: 'crashed', text };
    job.noted = verdict === 'start';
    return undefined;
  }

  async cancelNote(job: Job): Promise<void> {
    if (!job.noted) return;
    await this.calls.call([CANCEL, [this.inbox.consumer, job.message.id, this.inbox.source ?? '']]);
    job.noted = false;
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
