package postrider;

import com.rabbitmq.client.AMQP;
import com.rabbitmq.client.Channel;
import com.rabbitmq.client.Connection;
import com.rabbitmq.client.ConnectionFactory;
import com.rabbitmq.client.ShutdownSignalException;
import java.io.IOException;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.BiConsumer;

/**
 * The consumer loop. Messages that cannot be handled go to the queue {@code <queue>.parked}, or with
 * {@link Processor#retryFor} to the database.
 *
 * <p>A message is acknowledged only after it was committed, stored or parked, and is never requeued. If the broker
 * connection is lost, the loop finishes the messages that it has begun before it subscribes again. An outage of the
 * database or the parking queue therefore costs at most one delivery, however long it lasts.
 */
public final class Consumer {
    /** A failing message does not occupy the prefetch if it is deferred, so the default can be larger. */
    private static final int DEFERRING_PREFETCH = 32;
    private static final String CANCELLED = "RabbitMQ cancelled the consumer";

    private final Processor processor;
    private final Runner runner;
    private final Health health;
    private final Broker broker;
    private final String queue;
    private final CountDownLatch stopping = new CountDownLatch(1);
    private final ReentrantLock running = new ReentrantLock();
    private volatile Scheduler scheduler;
    private volatile Retries retries;
    private int prefetch;
    private int workers = 1;
    private int batchSize = 1;
    private Duration batchWait = Duration.ZERO;
    private BiConsumer<Message, String> onSettled = (message, outcome) -> {};

    /**
     * Whether the loop is subscribed and able to handle messages.
     *
     * @param reason null when ready, and otherwise starting, broker, database, parking, full or stopped
     * @param detail the server's message without passwords, or empty
     */
    public record Status(boolean ready, String reason, String detail) {
        @Override
        public String toString() {
            return ready ? "ready" : reason + ": " + detail;
        }
    }

    /** Takes an amqp:// or amqps:// URL, or several separated by commas, which are tried in turn. */
    public Consumer(Processor processor, String amqpUrl, String queue) {
        this(processor, Broker.factories(amqpUrl), queue);
    }

    /** Takes a connection factory, for settings that a URL cannot express. */
    public Consumer(Processor processor, ConnectionFactory factory, String queue) {
        this(processor, List.of(factory), queue);
    }

    private Consumer(Processor processor, List<ConnectionFactory> factories, String queue) {
        if (queue == null || queue.isEmpty()) {
            throw new IllegalArgumentException("queue must not be empty");
        }
        this.processor = Objects.requireNonNull(processor, "processor");
        this.broker = new Broker(factories);
        this.queue = queue;
        this.runner = processor.runner.forQueue(queue);
        this.health = runner.reporter.health;
        health.set(broker, "starting", "");
    }

    /**
     * Sets how many unacknowledged messages RabbitMQ may deliver. The default is 1, or enough for the workers, and at
     * least 32 with {@link Processor#retryFor}.
     */
    public Consumer prefetch(int count) {
        if (count < 1 || count > 65_535) {
            throw new IllegalArgumentException("prefetch must be between 1 and 65535");
        }
        prefetch = count;
        return this;
    }

    /** Sets how many aggregates are handled concurrently, each on its own connection. The default is 1. */
    public Consumer workers(int count) {
        if (count < 1) {
            throw new IllegalArgumentException("workers must be at least 1");
        }
        workers = count;
        return this;
    }

    /** Lets up to {@code size} messages that arrive within {@code wait} share a transaction. */
    public Consumer batches(int size, Duration wait) {
        if (size < 1 || wait.isNegative() || wait.toHours() > 1) {
            throw new IllegalArgumentException("the batch size must be at least 1, and the wait at most an hour");
        }
        batchSize = size;
        batchWait = wait;
        return this;
    }

    /** Reports each acknowledged message with its last outcome. See {@link OutcomeListener}. */
    public Consumer onSettled(BiConsumer<Message, String> listener) {
        onSettled = Objects.requireNonNull(listener, "listener");
        return this;
    }

    /** Says whether the loop is consuming, and if not, why. Any thread may call it, and it does no I/O. */
    public Status status() {
        return health.status();
    }

    /**
     * Handles each message once, and each aggregate in order, until {@link #stop} is called or this thread is
     * interrupted. Then closes the processor. The first worker is this thread.
     */
    public void run(Handler handler) throws InterruptedException {
        runner.attempt.hasWorkers = workers > 1;
        runner.attempt.isStopping = () -> stopping.getCount() == 0 || Thread.currentThread().isInterrupted();
        running.lock();
        try (processor) {
            health.set(broker, "starting", "");
            // An earlier run may have been interrupted.
            runner.reporter.databaseWorks();
            health.clear(this);
            runner.reporter.reportTo(runner.reporter.metrics());
            var due = new Retries(runner);
            retries = due;
            Workers.runBeside(() -> consumeUntilStopped(handler, due), "postrider-retry-worker",
                    processor.options.defers() ? workers : 0, () -> retry(handler, due), due::stop);
        } finally {
            health.set(this, "stopped", "");
            running.unlock();
        }
    }

    /** Lets running handlers finish, and waits up to 30 seconds for {@link #run} to return. */
    public void stop() {
        beginStop();
        // Without a limit, a handler that calls System.exit would wait for a shutdown hook that waits for it.
        try {
            if (running.tryLock(30, TimeUnit.SECONDS)) {
                running.unlock();
            }
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
        }
    }

    private void beginStop() {
        health.set(this, "stopped", "");
        stopping.countDown();
        if (scheduler != null) {
            scheduler.stop();
        }
        if (retries != null) {
            retries.stop();
        }
    }

    private void retry(Handler handler, Retries due) throws InterruptedException {
        try {
            due.work(handler, workers);
        } catch (InterruptedException | RuntimeException | Error error) {
            // The loop must not go on deferring messages that nobody retries.
            if (!due.isStopped()) {
                beginStop();
            }
            throw error;
        }
    }

    private void consumeUntilStopped(Handler handler, Retries due) throws InterruptedException {
        var outage = new Outage("cannot consume from " + queue);
        while (stopping.getCount() > 0) {
            try {
                runner.check();
                subscribe(handler, outage);
            } catch (SQLException | IOException | TimeoutException | ShutdownSignalException error) {
                health.set(broker, error instanceof SQLException ? "database" : "broker", Outage.describe(error));
                stopping.await(outage.delayAfter(error), TimeUnit.MILLISECONDS);
            }
        }
        due.stop();
    }

    private void subscribe(Handler handler, Outage outage) throws IOException, TimeoutException, InterruptedException {
        int enough = workers == 1 && batchSize == 1 ? 1 : (int) Math.min(65_535, workers * Math.max(8, 2L * batchSize));
        int count = prefetch > 0 ? prefetch : Math.max(enough, processor.options.defers() ? DEFERRING_PREFETCH : 1);
        var jobs = new Scheduler(workers, batchSize, batchWait, count);
        scheduler = jobs;
        var connection = broker.connect();
        try {
            var channel = openChannel(connection, count, jobs);
            health.clear(broker);
            // A listener that is added to a closed channel is called at once.
            channel.addShutdownListener(cause -> endSubscription(jobs, cause.toString()));
            if (stopping.getCount() > 0) {
                Workers.Work work = () -> work(jobs, channel, handler, outage);
                Workers.runBeside(work, "postrider-worker", workers - 1, work, jobs::stop);
            }
            if (stopping.getCount() > 0) {
                throw new IOException(Objects.toString(channel.getCloseReason(), CANCELLED));
            }
        } finally {
            runner.abandon(jobs.remaining());
            jobs.end();
            connection.abort(Broker.CLOSE_TIMEOUT_MILLIS);
        }
    }

    /** A late call for an earlier subscription must not change the status. */
    private void endSubscription(Scheduler jobs, String detail) {
        synchronized (jobs) {
            if (!jobs.hasEnded()) {
                health.set(broker, "broker", detail);
                jobs.end();
            }
        }
    }

    private Channel openChannel(Connection connection, int count, Scheduler jobs) throws IOException {
        if (count > 1) {
            try {
                // When its consumer timeout expires, RabbitMQ 4.3 gives only the oldest messages to the next consumer,
                // which then overtakes the others.
                return consume(connection, count, jobs, Map.of("x-consumer-timeout", Duration.ofDays(365).toMillis()));
            } catch (IOException error) {
                // RabbitMQ 4.3 refuses the argument for a classic queue, and closes the channel.
                if (!(error.getCause() instanceof ShutdownSignalException signal
                        && signal.getReason() instanceof AMQP.Channel.Close close
                        && close.getReplyCode() == AMQP.PRECONDITION_FAILED)) {
                    throw error;
                }
            }
        }
        return consume(connection, count, jobs, Map.of());
    }

    private Channel consume(Connection connection, int count, Scheduler jobs, Map<String, Object> arguments)
            throws IOException {
        var channel = connection.createChannel();
        channel.basicQos(count);
        channel.basicConsume(queue, false, arguments, (tag, delivery) -> {
            var message = Message.of(delivery.getEnvelope(), delivery.getProperties(), delivery.getBody());
            jobs.add(new Job(message, delivery));
        }, tag -> endSubscription(jobs, CANCELLED));
        return channel;
    }

    private void work(Scheduler jobs, Channel channel, Handler handler, Outage outage) throws InterruptedException {
        for (var batch = jobs.take(); !batch.isEmpty(); batch = jobs.take()) {
            runner.advance(batch, handler, job -> broker.park(job, processor.inbox().consumer(), queue));
            for (var job : jobs.giveBack(batch)) {
                try {
                    channel.basicAck(job.delivery.getEnvelope().getDeliveryTag(), false);
                    onSettled.accept(job.message, job.step.outcome());
                    outage.reset();
                } catch (IOException | ShutdownSignalException lost) {
                    endSubscription(jobs, Outage.describe(lost)); // RabbitMQ delivers the message again.
                }
            }
        }
    }
}
