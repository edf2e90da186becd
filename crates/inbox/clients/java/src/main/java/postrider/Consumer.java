package postrider;

import com.rabbitmq.client.ConnectionFactory;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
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
    /** The loop is not ready once this many more calls are stuck than it has workers. */
    private static final int SPARE_STUCK_CALLS = 8;
    private static final Duration FOREVER = ChronoUnit.FOREVER.getDuration();

    private final Processor processor;
    private final Runner runner;
    private final Health health;
    private final Broker broker;
    private final String queue;
    private final ReentrantLock running = new ReentrantLock();
    private volatile boolean isStopping;
    private volatile Run current;
    private int partitions;
    private int prefetch = DEFAULT_PREFETCH;
    private int workers = 1;
    private int batchSize = 1;
    private Duration batchWait = Duration.ZERO;
    private BiConsumer<Message, String> onSettled = (message, outcome) -> {};

    /**
     * Whether the loop is subscribed and able to handle messages.
     *
     * @param reason null when ready, and otherwise starting, broker, database, full, stuck or stopped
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

    /** Lets up to {@code size} messages that have already arrived share a transaction. */
    public Consumer batches(int size) {
        return batches(size, Duration.ZERO);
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
     * interrupted. Then closes the processor. Several workers, and retries, have threads of their own.
     *
     * <p>A single worker is this thread. If its handler hangs beyond the {@linkplain Processor#handlerTimeout time
     * limit}, another thread works in its place meanwhile, but this method cannot return.
     */
    public void run(Handler handler) throws InterruptedException {
        processor.requireHandler(handler);
        runner.attempt.isSerial = workers == 1;
        runner.attempt.isStopping = () -> isStopping || Workers.isCancelled();
        running.lock();
        try {
            var run = new Run(handler);
            current = run;
            run.execute();
        } finally {
            running.unlock();
        }
    }

    /**
     * Lets running handlers finish, and waits up to 30 seconds for the loop to end, unless a handler calls it. It does
     * not wait for a call that has timed out.
     */
    public void stop() {
        beginStop();
        // Without a limit, a handler that calls System.exit would wait for a shutdown hook that waits for it.
        var run = current;
        try {
            if (run != null && !Workers.isWorker() && !running.isHeldByCurrentThread()) {
                run.ended.await(30, TimeUnit.SECONDS);
            }
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
        }
    }

    private void beginStop() {
        health.set(this, "stopped", "");
        isStopping = true;
        var run = current;
        if (run != null) {
            run.stop();
        }
    }

    /** One call of {@link #run}. A background thread ends it, because the caller may be stuck in a handler. */
    private final class Run implements Deadlines.Listener {
        private final CountDownLatch ended = new CountDownLatch(1);
        private final Deadlines deadlines = runner.calls.deadlines;
        private final Deliveries deliveries;
        private final Retries retries;

        Run(Handler handler) {
            var queues = new Queues(queue, partitions, prefetch);
            var jobs = new Scheduler(workers, batchSize, batchWait, queues.prefetch);
            var intake = new Intake(runner, processor.options, broker, queues, jobs);
            deliveries = new Deliveries(runner, handler, intake, jobs, onSettled, () -> isStopping);
            // The loop must not go on deferring messages that nobody retries.
            retries = new Retries(runner, handler, this::closeSpareConnections, this::stop);
        }

        void execute() throws InterruptedException {
            health.set(broker, "starting", "");
            // An earlier run may have been interrupted.
            runner.reporter.databaseWorks();
            List.of(Consumer.this, deadlines, runner).forEach(health::clear);
            runner.reporter.reportTo(runner.reporter.metrics());
            deadlines.listeners.add(this);
            if (isStopping) {
                stop();
            }
            deadlines.workers = workers;
            retries.crew.start(workers);
            Runnable endInBackground = () -> Background.THREADS.execute(this::end);
            try {
                if (workers == 1) {
                    deliveries.crew.workHere(endInBackground); // The handler may need the caller's thread-local values.
                } else {
                    deliveries.crew.start(workers);
                    endInBackground.run();
                }
                ended.await();
            } finally {
                stop();
                deliveries.crew.cancel();
                retries.crew.cancel();
                ended.await();
            }
            deliveries.crew.throwFailure();
            retries.crew.throwFailure();
        }

        void stop() {
            deliveries.stop();
            retries.stop();
        }

        @Override
        public void onProblem(String problem) {
            if (problem == null) {
                health.clear(deadlines);
            } else {
                health.setBackdated(deadlines, problem, processor.options.deadline());
            }
        }

        @Override
        public void onStuck(int calls, int hooks) {
            if (calls >= workers + SPARE_STUCK_CALLS) {
                health.set(runner, "stuck",
                        calls + " calls of the handler have not returned after their time limit: restart the process");
            } else if (hooks > 0) {
                health.set(runner, "stuck", "a commit hook has not returned within the handler's time limit");
            } else {
                health.clear(runner);
            }
        }

        /** This leaves one for each ordinary worker, and one for the next poll. */
        private void closeSpareConnections() {
            if (runner.calls.transactions instanceof Pool pool) {
                pool.shrinkTo(workers + 1);
            }
        }

        private void end() {
            try (processor) {
                deliveries.crew.join(FOREVER);
                retries.stop();
                deliveries.close();
                retries.crew.join(FOREVER);
            } catch (InterruptedException interrupt) {
                Thread.currentThread().interrupt();
            } finally {
                deadlines.listeners.remove(this);
                health.set(Consumer.this, "stopped", "");
                ended.countDown();
            }
        }
    }
}
