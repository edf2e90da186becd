package postrider;

import java.util.Optional;
import postrider.Result.Kind;

/** Notes the start of attempts in the inbox, so that a crash is counted. It is thread-safe. */
final class Notes {
    private final Inbox inbox;
    private final Calls calls;

    Notes(Inbox inbox, Calls calls) {
        this.inbox = inbox;
        this.calls = calls;
    }

    /** Makes the attempt count even if the process dies. Returns a result if the handler must not run. */
    Optional<Result> noteStart(Job job, Claim claim, boolean alone) throws Exception {
        setBaseline(job);
        var row = calls.call(new Query("select verdict, last_error from postrider.inbox_start_in_order(?, ?, ?, ?, ?)",
                inbox.consumer(), claim.id(), claim.aggregate(), alone, inbox.source()).withLockTimeout());
        var verdict = row[0];
        job.noted = verdict.equals("start");
        return switch (verdict) {
            case "defer" -> Optional.of(new Result(Kind.BEHIND));
            case "alone" -> Optional.of(new Result(Kind.SUSPECT));
            case "exhausted" -> Optional.of(new Result(Kind.CRASHED, row[1], null));
            default -> Optional.empty();
        };
    }

    void cancelNote(Job job) throws Exception {
        if (job.noted) {
            calls.call(new Query("select postrider.inbox_cancel_attempt(?, ?, ?)", inbox.consumer(), job.message.id(),
                    inbox.source()));
            job.noted = false;
        }
    }

    /** Makes the message the next one of its aggregate, unless the aggregate has a baseline. */
    private void setBaseline(Job job) throws Exception {
        var seq = job.hasBaseline || inbox.startAtOne() ? null : Claim.validSeq(inbox, job.message);
        if (seq == null) {
            return;
        }
        var query = new Query("select postrider.inbox_set_baseline(?, ?, ?, ?, ?)", inbox.consumer(),
                job.message.hasValidId() ? job.message.id() : null, job.message.aggregate(), seq, inbox.source());
        try {
            calls.call(query.withLockTimeout());
        } catch (Exception error) {
            if (!Query.isUnrepresentable(error)) {
                throw error;
            }
        }
        job.hasBaseline = true;
    }
}
