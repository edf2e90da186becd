package postrider;

import java.util.Locale;

/**
 * The message cannot be handled now, or at all. {@link Inbox} throws this in place of a verdict, and the message must
 * then not be acknowledged. A handler throws {@link #poison} to stop its message.
 */
public final class RejectedException extends RuntimeException {
    private static final long serialVersionUID = 1;

    /** Why a message was rejected. */
    public enum Reason {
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

    RejectedException(Reason reason, String text) {
        super(text);
        this.reason = reason;
    }

    /** A handler throws this to skip the remaining attempts. */
    public static RejectedException poison(String text) {
        return new RejectedException(Reason.POISON, text);
    }

    /** Why the message was rejected. */
    public Reason reason() {
        return reason;
    }
}
