package postrider;

import com.rabbitmq.client.Delivery;

/** A delivered or deferred message, and its retry state. Times are those of {@link System#nanoTime}. */
final class Job {
    final Message message;
    final Delivery delivery;
    long received = System.nanoTime();
    /** Jobs with equal keys are handled in order. */
    Object key;
    /** The earliest time of the next attempt. */
    long due = received;
    boolean running;
    /** A transaction has reached the job before, so it does not join a batch. */
    boolean tried;
    /** No other handler may run beside it, because it may have crashed a process or keeps conflicting. */
    boolean alone;
    /** The inbox has a note that an attempt has started. */
    boolean noted;
    /** The last attempt lost its database connection. */
    boolean lost;
    /** How many tries in a row have failed because of an outage. */
    int outages;
    /** The last try could not use the database. The scheduler reads and clears this. */
    boolean unreachable;
    /** How many tries have ended in a serialization failure or a deadlock. */
    int conflicts;
    /** Why the last try failed, whether or not that counted as an attempt. */
    Throwable error;
    Long earlySince;
    /** Set when the message may be acknowledged. */
    Verdict outcome;
    /** Set when the message must be parked. */
    RejectedException rejection;
    boolean parked;
    /** Its aggregate needs no call of inbox_set_baseline any more. */
    boolean hasBaseline;
    /** Set if this is a retry of a deferred message. */
    Deferrals.Taken taken;
    /** The end of an attempt that still has to be stored or settled. The handler does not run again meanwhile. */
    Deferrals.Failure unsaved;
    /** The last try to store the message met the consumer's limit. */
    boolean full;
    /** Set when the message is stored: the outcome retry, deferred or stopped. */
    String stored;
    /** The duration of the last attempt. */
    long nanos;

    Job(Message message, Delivery delivery) {
        this.message = message.withOriginalRoute();
        this.delivery = delivery;
    }

    void retryAfter(int failures, long longestMillis) {
        due = System.nanoTime() + Outage.backoffMillis(failures, longestMillis) * 1_000_000;
    }

    /** Whether nothing is left to do but to acknowledge a delivery. */
    boolean isSettled() {
        return parked || stored != null || outcome != null && unsaved == null;
    }

    String result() {
        if (stored != null) {
            return stored;
        }
        return outcome != null ? outcome.toString() : rejection != null ? rejection.reason().toString() : "retry";
    }

    /** Names the message in a log line. */
    @Override
    public String toString() {
        var aggregate = taken != null ? taken.aggregate() : message.aggregate();
        return "message " + message.id() + (aggregate == null ? "" : " of " + aggregate);
    }
}
