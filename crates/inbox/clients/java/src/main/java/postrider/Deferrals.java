package postrider;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.util.Base64;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Function;

/** The deferred messages of one queue. It is thread-safe. The rules are in inbox_deferred.sql. */
final class Deferrals {
    private static final Logger LOG = System.getLogger("postrider");

    /**
     * A deferred message for which inbox_take has started an attempt.
     *
     * @param defect why the stored message cannot be read, or null
     */
    record Taken(long number, long attempt, String source, String id, String aggregate, String seq, String defect) {}

    /** The answer of inbox_take. It has a job if the verdict is {@code retry}. */
    record Take(String verdict, Job job) {}

    private final Inbox inbox;
    private final Options options;
    private final Calls calls;
    private final String queue;
    private final AtomicBoolean hasCheckedStranded = new AtomicBoolean();
    private volatile String bookmark;

    Deferrals(Inbox inbox, Options options, Calls calls, String queue) {
        this.inbox = inbox;
        this.options = options;
        this.calls = calls;
        this.queue = queue;
    }

    /** Performs the step of storing, which also removes the note of the attempt. */
    Result save(Job job, boolean isSerial) throws Exception {
        var row = job.taken == null ? defer(job) : settle(job, isSerial);
        job.noted = false;
        return new Result(Result.Kind.parse(row[0]));
    }

    /** Makes the messages that were deferred under the name of a partition belong to the queue. */
    void adoptPartitions() throws Exception {
        calls.call(new Query("select postrider.inbox_adopt_partitions(?, ?)", inbox.consumer(), queue));
    }

    /** Warns once about deferred messages that this consumer will not retry. It never fails. */
    void warnOfStranded() {
        if (hasCheckedStranded.getAndSet(true)) {
            return;
        }
        var query = new Query("select postrider.inbox_stranded(?, ?)", inbox.consumer(), queue);
        try {
            var row = calls.call(query);
            if (row[0] != null) {
                LOG.log(Level.WARNING, row[0]);
            }
        } catch (Exception error) {
            hasCheckedStranded.set(!Query.isDisconnection(error));
            LOG.log(Level.WARNING, "cannot look for stranded messages: " + Outage.describe(error));
        }
    }

    Take take(boolean alone) throws Exception {
        var row = calls.poll(new Query("select verdict, bookmark, number, attempt, source, message_id, aggregate,"
                + " seq, encode(properties, 'base64'), encode(body, 'base64') from postrider.inbox_take(?, ?, ?, ?)",
                inbox.consumer(), queue, alone, bookmark).onSupportedInbox());
        bookmark = row[1];
        if (!row[0].equals("retry")) {
            return new Take(row[0], null);
        }
        var body = Base64.getMimeDecoder().decode(row[9]);
        var message = new Message(row[5], body);
        String defect = null;
        try {
            message = StoredProperties.decode(Base64.getMimeDecoder().decode(row[8]), body);
        } catch (RuntimeException malformed) {
            defect = "cannot decode the stored properties: " + Query.describe(malformed);
        }
        var head = new Taken(Long.parseLong(row[2]), Long.parseLong(row[3]), row[4], row[5], row[6], row[7], defect);
        return new Take(row[0], new Job(message, null, head));
    }

    /** Stores a delivery. */
    private String[] defer(Job job) throws Exception {
        var id = job.message.hasValidId() ? job.message.id() : null;
        try {
            return callWithError(job, text -> deferQuery(job, id, Claim.storableAggregate(job.message), text));
        } catch (Exception error) {
            if (!Query.isUnrepresentable(error)) {
                throw error;
            }
            var text = "the database's encoding cannot represent the message id or the aggregate";
            return callToSave(job, deferQuery(job, null, null, text));
        }
    }

    private Query deferQuery(Job job, String id, String aggregate, String error) {
        return new Query("select postrider.inbox_defer(?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
                + " from set_config('postrider.may_hold', 'on', true)", inbox.consumer(), id,
                job.message.body(), StoredProperties.encode(job.message), options.retryFor, job.step.reason(), error,
                queue, inbox.source(), aggregate, Claim.validSeq(inbox, job.message));
    }

    /** Ends a retry. If it has kept the deliveries waiting and failed, the inbox gives them as much time. */
    private String[] settle(Job job, boolean isSerial) throws Exception {
        return callWithError(job, text -> new Query("select postrider.inbox_settle(?, ?, ?, ?, ?)"
                + " from set_config('postrider.serial', '" + (isSerial ? "on" : "off") + "', true)",
                job.taken.number(), job.taken.attempt(), options.retryFor, job.step.reason(), text));
    }

    /** Makes a call with the job's error text, and again in ASCII if the database's encoding lacks a character. */
    private String[] callWithError(Job job, Function<String, Query> query) throws Exception {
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
    private String[] callToSave(Job job, Query query) throws Exception {
        return job.taken == null ? calls.callWithProof(query) : calls.call(query);
    }
}
