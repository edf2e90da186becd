package postrider;

import com.rabbitmq.client.ShutdownSignalException;
import java.io.IOException;
import java.sql.SQLException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;

/** Keeps a loop subscribed for as long as it can work. The free workers do the subscribing. It is thread-safe. */
final class Intake {
    private static final long SUPERVISION_MILLIS = 250;
    /** The time after which RabbitMQ no longer counts the consumers that have just left. */
    private static final long DEPARTURE_MILLIS = 1000;
    private static final String LEFT = "the queue is left to other consumers";

    private final Runner runner;
    private final Health health;
    private final Broker broker;
    private final Queues queues;
    private final Scheduler jobs;
    private final Handover handover;
    private final Outage outage;
    private final AtomicBoolean isSubscribing = new AtomicBoolean();
    private volatile Subscription subscription;
    private volatile long subscribeAt = System.nanoTime();
    private volatile boolean isClosed;

    Intake(Runner runner, Options options, Broker broker, Queues queues, Scheduler jobs) {
        this.runner = runner;
        this.health = runner.reporter.health;
        this.broker = broker;
        this.queues = queues;
        this.jobs = jobs;
        this.handover = new Handover(health, options.deadline(), queues.hasPartitions());
        this.outage = new Outage("cannot consume from " + queues.name);
    }

    void subscribeIfDue() {
        if (subscription == null && System.nanoTime() - subscribeAt >= 0 && jobs.canSubscribe()
                && isSubscribing.compareAndSet(false, true)) {
            subscribe();
        }
    }

    void noteAcknowledged() {
        outage.reset();
    }

    /** Sends the acknowledgements that are waiting. */
    void flush() {
        var current = subscription;
        if (current != null) {
            current.flush();
        }
    }

    void close() {
        isClosed = true;
        var current = subscription;
        if (current != null) {
            current.onEnd(() -> {}); // A late event of this subscription must not change the status.
            current.close();
        }
    }

    private void subscribe() {
        try {
            if (subscription != null) {
                return; // Another worker has just done it.
            }
            runner.check(queues.hasPartitions());
            var problem = runner.calls.deadlines.problem();
            if (problem != null) {
                throw new SQLException(problem); // A transaction is still waiting.
            }
            handover.noteSubscribing();
            open(false);
        } catch (SQLException | IOException | TimeoutException | ShutdownSignalException error) {
            retryAfter(error instanceof SQLException ? "database" : "broker", Outage.describe(error));
        } finally {
            isSubscribing.set(false);
        }
    }

    /** Follows a resignation, because only leaving shows whether the queue has another consumer. */
    private void subscribeIfUnattended() {
        try {
            if (!isClosed && Judge.mayReturn(queues.hasPartitions())) {
                open(true);
            }
        } catch (IOException | TimeoutException | ShutdownSignalException error) {
            retryAfter("broker", Outage.describe(error));
        } finally {
            isSubscribing.set(false);
        }
    }

    private void open(boolean ifUnattended) throws IOException, TimeoutException {
        var connection = broker.connect();
        Subscription opened = null;
        try {
            if (ifUnattended && !Integer.valueOf(0).equals(queues.countConsumers(connection))) {
                return;
            }
            opened = queues.subscribe(connection, jobs, handover::noteRedelivery);
        } finally {
            if (opened == null) {
                connection.abort(Broker.CLOSE_TIMEOUT_MILLIS);
            }
        }
        adopt(opened);
    }

    private void adopt(Subscription opened) {
        subscription = opened;
        if (isClosed) {
            opened.close();
            return;
        }
        health.clear(broker);
        var closed = new CompletableFuture<Void>();
        opened.onEnd(() -> {
            retryAfter(LEFT.equals(opened.endReason()) ? "starting" : "broker", opened.endReason());
            subscription = null;
            Background.THREADS.execute(() -> {
                try {
                    opened.close(); // Another process can then take over.
                } finally {
                    closed.complete(null);
                }
            });
        });
        supervise(opened, closed);
    }

    /** Gives up the subscription when it is time, which the workers cannot do while they wait for the database. */
    private void supervise(Subscription current, CompletableFuture<Void> closed) {
        Background.after(SUPERVISION_MILLIS, () -> {
            if (isClosed || current.endReason() != null) {
                return;
            }
            if (handover.mustResign(jobs::holds, () -> queues.countConsumers(current.connection()),
                    () -> queues.countsAllConsumers(current.connection()))
                    && isSubscribing.compareAndSet(false, true)) {
                current.flush();
                current.end(LEFT);
                // Until its connection is closed, the loop would count itself as another consumer.
                closed.thenRun(() -> Background.after(DEPARTURE_MILLIS, this::subscribeIfUnattended));
            } else {
                supervise(current, closed);
            }
        });
    }

    private void retryAfter(String reason, String detail) {
        health.set(broker, reason, detail);
        subscribeAt = System.nanoTime() + TimeUnit.MILLISECONDS.toNanos(outage.delayAfter(detail));
    }
}
