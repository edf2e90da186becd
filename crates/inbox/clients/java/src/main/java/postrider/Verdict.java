package postrider;

import java.util.Locale;

/** The inbox's decision about a message. */
public enum Verdict {
    /** The message is new. */
    PROCESS,
    /** The message was already handled. */
    DUPLICATE,
    /** The aggregate is already past this sequence number. */
    STALE,
    /**
     * Another worker holds a lease on the message. From {@link Processor#process}, it means that the message is stored,
     * and may now be acknowledged.
     */
    IN_PROGRESS,
    /** A lease expired, so the side effect may or may not have happened. */
    RECONCILE;

    /** Throws for the verdicts after which a message must not be acknowledged. */
    static Verdict parse(String verdict) {
        return switch (verdict) {
            case "mismatch" -> throw new RejectedException(RejectedException.Reason.MISMATCH,
                    "a message with this id and a different body was already handled");
            case "early" -> throw new RejectedException(RejectedException.Reason.EARLY,
                    "earlier messages of this aggregate are missing");
            case "defer" -> throw new Claim.MustDefer();
            default -> valueOf(verdict.toUpperCase(Locale.ROOT));
        };
    }

    @Override
    public String toString() {
        return name().toLowerCase(Locale.ROOT);
    }
}
