package postrider;

import java.util.Base64;

/** Calls the functions of inbox_deferred.sql that change the deferred messages of one queue. It is thread-safe. */
final class Deferrals {
    /** Why a message was not handled, in the terms of inbox_defer and inbox_settle. */
    record Failure(String reason, String error) {
        /** The message has not failed. */
        static final Failure NONE = new Failure(null, null);

        boolean isRetried() {
            return "failed".equals(reason) || "early".equals(reason);
        }
    }

    /** A deferred message for which inbox_take has started an attempt. */
    record Taken(long number, long attempt, String source, String id, String aggregate, String seq) {}

    /** The answer of inbox_take. It has a job if the verdict is {@code retry}. */
    record Take(String verdict, Job job) {}

    private interface Call {
        String[] with(String error) throws Exception;
    }

    private final Inbox inbox;
    private final Options options;
    private final Database database;
    private final String queue;
    private volatile String bookmark;

    Deferrals(Inbox inbox, Options options, Database database, String queue) {
        this.inbox = inbox;
        this.options = options;
        this.database = database;
        this.queue = queue;
    }

    /** Throws if one of the functions is missing. */
    void check() throws Exception {
        database.call(new Query("select 'postrider.inbox_start_in_order'::regproc, 'postrider.inbox_defer'::regproc,"
                + " 'postrider.inbox_take'::regproc, 'postrider.inbox_settle'::regproc"));
    }

    /** Stores a delivered message, and returns the result of inbox_defer. */
    String store(Message message, Failure failure) throws Exception {
        try {
            return withStorableError(failure, error -> defer(message, message.hasValidId() ? message.id() : null,
                    Claim.storableAggregate(message), failure.reason(), error));
        } catch (Exception error) {
            if (!Query.isUnrepresentable(error)) {
                throw error;
            }
            return defer(message, null, null, failure.reason(),
                    "the database's encoding cannot represent the message id or the aggregate")[0];
        }
    }

    private String[] defer(Message message, String id, String aggregate, String reason, String error) throws Exception {
        return database.call(new Query("select postrider.inbox_defer(?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
                inbox.consumer(), id, message.body(), StoredProperties.encode(message), options.retryFor, reason, error,
                queue, inbox.source(), aggregate, Claim.validSeq(inbox, message)));
    }

    /** Ends a retry, and returns the result of inbox_settle. */
    String settle(Taken head, Failure failure) throws Exception {
        return withStorableError(failure, error -> database.call(new Query(
                "select postrider.inbox_settle(?, ?, ?, ?, ?)",
                head.number(), head.attempt(), options.retryFor, failure.reason(), error)));
    }

    Take take(boolean alone) throws Exception {
        var row = database.call(new Query("select verdict, bookmark, number, attempt, source, message_id, aggregate,"
                + " seq, encode(properties, 'base64'), encode(body, 'base64') from postrider.inbox_take(?, ?, ?, ?)",
                inbox.consumer(), queue, alone, bookmark));
        bookmark = row[1];
        if (!row[0].equals("retry")) {
            return new Take(row[0], null);
        }
        var head = new Taken(Long.parseLong(row[2]), Long.parseLong(row[3]), row[4], row[5], row[6], row[7]);
        var body = Base64.getMimeDecoder().decode(row[9]);
        Job job;
        try {
            job = new Job(StoredProperties.decode(Base64.getMimeDecoder().decode(row[8]), body), null);
        } catch (RuntimeException malformed) {
            job = new Job(new Message(head.id(), body), null);
            job.unsaved = new Failure("poison", "cannot decode the stored properties: " + Query.describe(malformed));
        }
        job.taken = head;
        return new Take(row[0], job);
    }

    /** Repeats the call with an ASCII error text if the database's encoding lacks a character. */
    private static String withStorableError(Failure failure, Call call) throws Exception {
        try {
            return call.with(failure.error())[0];
        } catch (Exception error) {
            if (failure.error() == null || !Query.isUnrepresentable(error)) {
                throw error;
            }
            return call.with(failure.error().replaceAll("[^\\x01-\\x7f]", "?"))[0];
        }
    }
}
