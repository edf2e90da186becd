package postrider;

import com.rabbitmq.client.Delivery;

/** A delivered or deferred message on its way through a consumer. Times are those of {@link System#nanoTime}. */
final class Job {
    final Message message;
    final Delivery delivery;
    /** Set if this is a retry of a deferred message. */
    final Deferrals.Taken taken;

    // The scheduler handles jobs with equal keys in order.
    Object key;
    /** The queue or the partition that has delivered it. */
    String queue = "";
    Subscription subscription;
    /** Its subscription has ended, so RabbitMQ delivers the message again. */
    boolean returned;
    long received = System.nanoTime();
    boolean running;
    long started;
    /** The job has had a result, or may have made a batch fail, so it does not join another. */
    boolean tried;

    // The runner keeps the last result, and the policy's decision about it.
    Result result = Result.NONE;
    final Policy.History history;
    Step step = Step.waitFor(0);
    /** The earliest time of the step. */
    long due = received;
    /** The duration of the last attempt. */
    long nanos;
    /** The pass with which a retry was taken to run alone, or null. */
    Gate.Pass pass;
    /** The handler has failed with its thread's interrupt flag set. This is thrown when the failure is recorded. */
    InterruptedException interrupt;

    // The store remembers what it has written, which saves round trips.
    /** The inbox has a note that an attempt has started. */
    boolean noted;
    boolean hasBaseline;

    Job(Message message, Delivery delivery) {
        this(message, delivery, null);
    }

    Job(Message message, Delivery delivery, Deferrals.Taken taken) {
        this.message = Route.restore(message);
        this.delivery = delivery;
        this.taken = taken;
        this.history = new Policy.History(taken != null);
        history.losses = taken == null ? 0 : taken.attempt();
    }

    boolean isDone() {
        return step.action() == Step.Action.ACKNOWLEDGE;
    }

    /** Whether the next step is an attempt beside which no other handler may run. */
    boolean isAlone() {
        return history.alone && step.action() == Step.Action.WAIT;
    }

    /** Whether a loop finishes it even after the subscription has ended, instead of leaving it to the next one. */
    boolean mustFinish() {
        return running || noted || step.problem() != null || step.action() != Step.Action.WAIT;
    }

    /** What a processor returns for a job that is done. */
    Verdict verdict() {
        return switch (result.kind()) {
            case RETRYING, BLOCKED, STOPPED -> Verdict.IN_PROGRESS;
            default -> Verdict.parse(step.outcome());
        };
    }

    /** Names the message in a log line. */
    @Override
    public String toString() {
        var aggregate = taken != null ? taken.aggregate() : message.aggregate();
        return "message " + message.id() + (aggregate == null ? "" : " of " + aggregate);
    }
}
