package postrider;

import java.util.Locale;

/**
 * What an attempt or a step tells the policy.
 *
 * @param text the description that is logged, and stored with the message
 */
record Result(Kind kind, String text, Throwable error) {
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
        WORN, // A few more crashes would make RabbitMQ drop the message.
        SUSPECT, // A process died while this handler and others were running.
        CRASHED, // Crashes have used up the attempts.
        CONTENDED, // Another transaction holds the message or its aggregate, and the inbox works otherwise.

        // An attempt was rolled back.
        FAILED,
        POISON, // The handler has given up or ended the transaction.
        CONFLICT, // A serialization failure or a deadlock occurred.
        LOST, // The handler lost its connection.
        TIMED_OUT, // The handler has exceeded its time limit.
        INTERRUPTED, // A shutdown has ended a retry.

        // Storing has ended. It can also find that the message is a duplicate or stale.
        HANDLED, // The message is completed, so there is nothing to store.
        RETRYING, // This and the next two are the states of a deferred message.
        BLOCKED,
        STOPPED,
        HOLD, // Nothing was stored, because the aggregate is catching up.
        FULL, // The deferred messages are at their limit.
        LOCKED, // Another transaction has locked the aggregate.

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
}
