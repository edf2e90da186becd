package postrider;

import java.time.Instant;
import java.util.Optional;
import java.util.UUID;
import java.util.function.Function;
import postrider.Result.Kind;

/** What a consumer writes about a message outside the handler's transaction. It is thread-safe. */
abstract class Store {
    /** Selects the number of attempts and the time of the first failure. */
    static final String COUNT = "select attempts, extract(epoch from first_failed_at)::bigint";
    /** Selects the answer of a function that starts an attempt. */
    static final String START = COUNT + ", last_error, verdict";

    final Inbox inbox;
    final Options options;
    final Calls calls;

    Store(Inbox inbox, Options options, Calls calls) {
        this.inbox = inbox;
        this.options = options;
        this.calls = calls;
    }

    /** Whether a claim must stay behind the deferred messages of its aggregate. */
    abstract boolean inOrder();

    /** Performs the step of storing, which also removes the note of the attempt. */
    abstract Result save(Job job) throws Exception;

    /** Returns the columns of {@link #START} for a redelivery. */
    abstract String[] start(Claim claim, boolean alone) throws Exception;

    /** Throws if the inbox lacks a function that this store needs. */
    void check() throws Exception {}

    /** Makes the attempt count even if the process dies. Returns a result if the handler must not run. */
    final Optional<Result> noteStart(Job job, Claim claim, boolean alone) throws Exception {
        setBaseline(job);
        var row = start(claim, alone);
        var verdict = row[3];
        job.noted = verdict.equals("start");
        return switch (verdict) {
            case "defer" -> Optional.of(new Result(Kind.BEHIND));
            case "alone" -> Optional.of(new Result(Kind.SUSPECT));
            case "exhausted" -> Optional.of(withCount(Kind.CRASHED, row[2], row));
            default -> Optional.empty();
        };
    }

    final void cancelNote(Job job) throws Exception {
        if (job.noted) {
            calls.call(cancelAttempt(job.message.id()));
            job.noted = false;
        }
    }

    /** Throws unless the inbox is usable. Unlike a trial claim, this writes nothing. */
    final void probe() throws Exception {
        calls.poll(cancelAttempt(UUID.randomUUID().toString()));
    }

    /** Makes the message the next one of its aggregate, unless the aggregate has a baseline. */
    final void setBaseline(Job job) throws Exception {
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

    /** Makes a call with the job's error text, and again in ASCII if the database's encoding lacks a character. */
    final String[] callWithError(Job job, Function<String, Query> query) throws Exception {
        var text = job.step.cause().text();
        try {
            return callToSave(job, query.apply(text));
        } catch (Exception error) {
            if (text == null || !Query.isUnrepresentable(error)) {
                throw error;
            }
            return callToSave(job, query.apply(text.replaceAll("[^\\x01-\\x7f]", "?")));
        }
    }

    /** A retry needs no proof, because its message stays in the database if this transaction is lost. */
    final String[] callToSave(Job job, Query query) throws Exception {
        return job.taken == null ? calls.callWithProof(query) : calls.call(query);
    }

    private Query cancelAttempt(String id) {
        return new Query("select postrider.inbox_cancel_attempt(?, ?, ?)", inbox.consumer(), id, inbox.source());
    }

    /** The row starts with the columns of {@link #COUNT}. */
    static Result withCount(Kind kind, String text, String[] row) {
        return new Result(kind, text, null, Integer.parseInt(row[0]), Instant.ofEpochSecond(Long.parseLong(row[1])));
    }
}
