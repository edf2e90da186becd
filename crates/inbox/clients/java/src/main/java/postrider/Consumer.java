package postrider;

import com.rabbitmq.client.ConnectionFactory;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.BiConsumer;

/**
 * The consumer loop. A message that fails is stored in the database and retried, and the later messages of its
 * aggregate wait behind it.
 *
 * <p>A message is acknowledged only after it was committed or stored, and is never requeued. A loop that has
 * been unable to use the database for its deadline leaves the queue to other consumers. No message is given up twice,
 * so an outage costs at most one delivery, however long it lasts.
 */
public final class Consumer {
    /** It depends on no other option, because a change can reorder messages during a deployment. */
    private static final int DEFAULT_PREFETCH = 64;
    /** How often an idle worker checks the subscription. */
    private static final Duration IDLE_WAIT = Duration.ofMillis(250);

    private final Processor processor;
    private final Runner runner;
    private final Health health;
    private final Broker broker;
    private final String queue;
    private final CountDownLatch stopping = new CountDownLatch(1);
    private final ReentrantLock running = new ReentrantLock();
    private volatile Scheduler scheduler;
    private volatile Retries retries;
    private int partitions;
    private int prefetch = DEFAULT_PREFETCH;
    private int workers = 1;
    private int batchSize = 1;
    private Duration batchWait = Duration.ZERO;
    private BiConsumer<Message, String> onSettled = (message, outcome) -> {};

    /**
     * Whether the loop is subscribed and able to handle messages.
     *
     * @param reason null when ready, and otherwise starting, broker, database, full or stopped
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
        this(processor, AmqpUrl.factories(amqpUrl), queue);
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
        runner.isLoop = true;
        this.health = runner.reporter.health;
        health.set(broker, "starting", "");
        health.logReconnections();
    }

    /** Sets how many unacknowledged messages RabbitMQ may deliver. The default is 64. */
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

    /**
     * Consumes the queues that {@code postrider queue declare --partitions} has created, which RabbitMQ spreads over
     * the replicas. They share the workers and the prefetch.
     */
    public Consumer partitions(int count) {
        if (count < 1) {
            throw new IllegalArgumentException("partitions must be at least 1");
        }
        partitions = count;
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

    /** Reports each message that is being acknowledged, with its last outcome. See {@link OutcomeListener}. */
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
     * interrupted. Then closes the processor. A single worker is this thread. Several workers, and retries, have
     * threads of their own.
     */
    public void run(Handler handler) throws InterruptedException {
        runner.attempt.isSerial = workers == 1;
        runner.attempt.isStopping = () -> stopping.getCount() == 0 || Workers.isCancelled();
        Watchdog.Listener listener = this::onDatabaseProblem;
        running.lock();
        var outer = Workers.setShutdown(() -> stopping.getCount() == 0);
        try (processor) {
            health.set(broker, "starting", "");
            // An earlier run may have been interrupted.
            runner.reporter.databaseWorks();
            health.clear(this);
            health.clear(runner.calls.watchdog);
            runner.calls.watchdog.listeners.add(listener);
            runner.reporter.reportTo(runner.reporter.metrics());
            var due = new Retries(runner);
            retries = due;
            Workers.runBeside(() -> consumeUntilStopped(handler, due), "postrider-retry-worker",
                    workers, () -> retry(handler, due), due::stop);
        } finally {
            Workers.setShutdown(outer);
            runner.calls.watchdog.listeners.remove(listener);
            health.set(this, "stopped", "");
            running.unlock();
        }
    }

    /**
     * Lets running handlers finish, and waits up to 30 seconds for {@link #run} to return, unless a handler calls it.
     */
    public void stop() {
        beginStop();
        // Without a limit, a handler that calls System.exit would wait for a shutdown hook that waits for it.
        try {
            if (!Workers.isWorker() && running.tryLock(30, TimeUnit.SECONDS)) {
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
        var queues = new Queues(queue, partitions, prefetch);
        var jobs = new Scheduler(workers, batchSize, batchWait, queues.prefetch);
        var intake = new Intake(runner, processor.options, broker, queues, jobs);
        scheduler = jobs;
        if (stopping.getCount() == 0) {
            jobs.stop();
        }
        try {
            Workers.Work work = () -> work(intake, jobs, handler);
            if (workers == 1) {
                work.run(); // The handler may depend on the caller's thread-local values.
            } else {
                Workers.runBeside(() -> {}, "postrider-worker", workers, work, jobs::stop);
            }
        } finally {
            intake.flush();
            runner.abandon(jobs.remaining());
            intake.close();
        }
        due.stop();
    }

    private void work(Intake intake, Scheduler jobs, Handler handler) throws InterruptedException {
        while (!jobs.isStopped()) {
            var batch = jobs.takeFull();
            if (batch.isEmpty()) {
                intake.flush(); // Unsent acknowledgements take up prefetch, which this worker now needs.
                intake.subscribeIfDue();
                batch = jobs.take(IDLE_WAIT);
            }
            if (batch.isEmpty()) {
                continue;
            }
            try {
                runner.advance(batch, handler);
            } catch (InterruptedException stop) {
                jobs.stop(); // No other worker may take the jobs that are given back.
                acknowledge(jobs.giveBack(batch));
                throw stop;
            }
            if (acknowledge(jobs.giveBack(batch))) {
                intake.noteAcknowledged();
            }
        }
    }

    /** Returns whether RabbitMQ learns of any settled job. */
    private boolean acknowledge(List<Job> settled) {
        if (settled.isEmpty() || !settled.getFirst().subscription.acknowledge(settled)) {
            return false;
        }
        for (var job : settled) {
            Callbacks.notify(job, "onSettled", () -> onSettled.accept(job.message, job.step.outcome()));
        }
        return true;
    }

    private void onDatabaseProblem(String problem) {
        if (problem == null) {
            health.clear(runner.calls.watchdog);
        } else {
            health.setBackdated(runner.calls.watchdog, problem, processor.options.deadline());
        }
    }
}
