package postrider;

import com.rabbitmq.client.Delivery;

/** An unacknowledged message and its retry state. Times are those of {@link System#nanoTime}. */
final class Job {
    final Message message;
    final Delivery delivery;
    final long received = System.nanoTime();
    /** Jobs with equal keys are handled in order. */
    Object key;
    /** The earliest time of the next attempt. */
    long due = received;
    boolean running;
    /** A worker has taken the job before, so it does not join a batch. */
    boolean tried;
    /** The message may have crashed a process, so no other handler may run beside it. */
    boolean alone;
    /** The inbox has a note that an attempt has started. */
    boolean noted;
    /** The last attempt lost its database connection. */
    boolean lost;
    /** How many tries in a row have failed because of an outage. */
    int outages;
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
