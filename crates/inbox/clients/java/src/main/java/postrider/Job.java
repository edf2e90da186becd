package postrider;

import com.rabbitmq.client.Delivery;

/** An unacknowledged message and its retry state. Times are those of {@link System#nanoTime}. */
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

    Job(Message message, Delivery delivery) {
        this.message = message;
        this.delivery = delivery;
    }

    void retryAfter(int failures, long longestMillis) {
        due = System.nanoTime() + Outage.backoffMillis(failures, longestMillis) * 1_000_000;
    }

    String result() {
        return outcome != null ? outcome.toString() : rejection != null ? rejection.reason().toString() : "retry";
    }
}
