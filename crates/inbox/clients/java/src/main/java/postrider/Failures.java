package postrider;

import postrider.Result.Kind;

/** The store without {@code retryFor}. It counts failures in the inbox, and the broker keeps the message. */
final class Failures extends Store {
    Failures(Inbox inbox, Options options, Calls calls) {
        super(inbox, options, calls);
    }

    @Override
    boolean inOrder() {
        return false;
    }

    @Override
    Result save(Job job) throws Exception {
        setBaseline(job);
        var sql = COUNT + " from postrider.inbox_record_failure(?, ?, ?, source => ?)";
        try {
            var row = callWithError(job,
                    text -> new Query(sql, inbox.consumer(), job.message.id(), text, inbox.source()).withLockTimeout());
            job.noted = false;
            return row[0] == null ? new Result(Kind.HANDLED) : withCount(Kind.COUNTED, null, row);
        } catch (Exception error) {
            if (!Query.isAboutTheMessage(error)) {
                throw error;
            }
            return new Result(Kind.INVALID, Query.describe(error), null);
        }
    }

    @Override
    String[] start(Claim claim, boolean alone) throws Exception {
        var query = new Query(START + " from postrider.inbox_start_attempt(?, ?, ?, ?, ?)",
                inbox.consumer(), claim.id(), options.attempts, alone, inbox.source());
        return calls.call(query.withLockTimeout());
    }
}
