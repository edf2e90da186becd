package postrider;

import java.time.Instant;
import java.util.Locale;

/**
 * What an attempt or a step tells the policy.
 *
 * @param text the description that is logged, and stored with the message
 * @param attempts the failures that the inbox has counted
 */
record Result(Kind kind, String text, Throwable error, int attempts, Instant firstFailedAt) {
    /** The cause of a step for a message that has not failed. */
    static final Result NONE = new Result(Kind.PROCESS);

    enum Kind {
        // An attempt has committed, with this verdict.
        PROCESS,
        DUPLICATE,
        STALE,

        // An attempt has ended before the handler.
        EARLY, // A lower sequence number is missing.
        MISMATCH, // The id was handled with another body.
        INVALID, // The id, the sequence number or the stored form is unusable.
        BEHIND, // The aggregate has deferred messages.
        SUSPECT, // A process died while this handler and others were running.
        CRASHED, // Crashes have used up the attempts.
        CONTENDED, // Another transaction holds the message or its aggregate, and the inbox works otherwise.

        // An attempt was rolled back.
        FAILED,
        POISON, // The handler has given up or ended the transaction.
        CONFLICT, // A serialization failure or a deadlock occurred.
        LOST, // The handler lost its connection.
        INTERRUPTED, // A shutdown has ended a retry.

        // Storing has ended. It can also find that the message is a duplicate, stale or invalid.
        COUNTED, // The inbox has counted the failure.
        HANDLED, // The message is completed, so there is nothing to store.
        RETRYING, // This and the next two are the states of a deferred message.
        BLOCKED,
        STOPPED,
        HOLD, // Nothing was stored, because the aggregate is catching up.
        FULL, // The deferred messages are at their limit.
        LOCKED, // Another transaction has locked the aggregate.

        // Parking has ended.
        PARKED,
        REJECTED, // A processor leaves the parking to its caller.
        UNPARKABLE,

        // An attempt or a step could not use the database.
        CROWDED, // No connection was free, while the database was answering other transactions.
        OUTAGE;

        static Kind parse(String name) {
            return valueOf(name.toUpperCase(Locale.ROOT));
        }

        @Override
        public String toString() {
            return name().toLowerCase(Locale.ROOT);
        }
    }

    Result(Kind kind) {
        this(kind, null, null);
    }

    Result(Kind kind, String text, Throwable error) {
        this(kind, text, error, 0, null);
    }

    Result withCountOf(Result counted) {
        return new Result(kind, text, error, counted.attempts, counted.firstFailedAt);
    }

    /** The exception for a message that is parked because of this result. */
    RejectedException asRejection(String reason) {
        return new RejectedException(RejectedException.Reason.valueOf(reason.toUpperCase(Locale.ROOT)), text, error,
                attempts, firstFailedAt != null ? firstFailedAt : Instant.now());
    }
}
