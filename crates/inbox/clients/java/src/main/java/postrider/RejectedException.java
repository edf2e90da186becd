package postrider;

import java.time.Instant;
import java.util.Locale;

/** The message was not handled. Dead-letter it instead of acknowledging it. */
public final class RejectedException extends RuntimeException {
    private static final long serialVersionUID = 1;

    /** Why a message was rejected. */
    public enum Reason {
        /** The handler failed in every attempt. */
        EXHAUSTED,
        /** The message can never be handled. */
        POISON,
        /** A message with the same id and a different body was handled before. */
        MISMATCH,
        /** An earlier message of the same aggregate has not been handled yet. */
        EARLY;

        @Override
        public String toString() {
            return name().toLowerCase(Locale.ROOT);
        }
    }

    private final Reason reason;
    private final int attempts;
    private final Instant firstFailedAt;

    RejectedException(Reason reason, String text) {
        this(reason, text, null, 0, Instant.now());
    }

    RejectedException(Reason reason, String text, Throwable cause, int attempts, Instant firstFailedAt) {
        super(text, cause);
        this.reason = reason;
        this.attempts = attempts;
        this.firstFailedAt = firstFailedAt;
    }

    /** A handler throws this to skip the remaining attempts. */
    public static RejectedException poison(String text) {
        return new RejectedException(Reason.POISON, text);
    }

    public Reason reason() {
        return reason;
    }

    public int attempts() {
        return attempts;
    }

    public Instant firstFailedAt() {
        return firstFailedAt;
    }
}
