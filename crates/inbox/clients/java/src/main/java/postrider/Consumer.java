package postrider;

import com.rabbitmq.client.AMQP;
import com.rabbitmq.client.Channel;
import com.rabbitmq.client.Connection;
import com.rabbitmq.client.ConnectionFactory;
import com.rabbitmq.client.Delivery;
import com.rabbitmq.client.LongString;
import com.rabbitmq.client.ShutdownSignalException;
import java.io.IOException;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicReference;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.BiConsumer;

/**
 * The consumer loop. Messages that cannot be handled go to the queue {@code <queue>.parked}.
 *
 * <p>A message is acknowledged only after it was committed or parked, and is never requeued. If the broker
 * connection is lost, the loop finishes the messages that it has begun before it subscribes again. An outage of the
 * database or the parking queue therefore costs at most one delivery, however long it lasts.
 */
public final class Consumer {
    private static final Logger LOG = System.getLogger("postrider");

    private final Processor processor;
    private final Broker broker;
    private final String queue;
    private final CountDownLatch stopping = new CountDownLatch(1);
    private final ReentrantLock running = new ReentrantLock();
    private volatile Scheduler scheduler;
    private int prefetch;
    private int workers = 1;
    private int batchSize = 1;
    private Duration batchWait = Duration.ZERO;
    private BiConsumer<Message, String> onSettled = (message, outcome) -> {};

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
    }

    /** Sets how many unacknowledged messages RabbitMQ may deliver. The default is 1, or enough for the workers. */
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

    /** Reports each acknowledged message with its verdict, or with the reason why it was parked. */
    public Consumer onSettled(BiConsumer<Message, String> listener) {
        onSettled = Objects.requireNonNull(listener, "listener");
        return this;
    }

    /**
     * Handles each message once, and each aggregate in order, until {@link #stop} is called or this thread is
     * interrupted. Then closes the processor. The first worker is this thread.
     */
    public void run(Handler handler) throws InterruptedException {
        var outage = new Outage("cannot consume from " + queue);
        processor.attempts.concurrent = workers > 1;
        processor.attempts.isStopping = () -> stopping.getCount() == 0 || Thread.currentThread().isInterrupted();
        running.lock();
        try (processor) {
            while (stopping.getCount() > 0) {
                try {
                    processor.check();
                    subscribe(handler, outage);
                } catch (SQLException | IOException | TimeoutException | ShutdownSignalException error) {
                    stopping.await(outage.delayAfter(error), TimeUnit.MILLISECONDS);
                }
            }
        } finally {
            processor.attempts.isStopping = () -> false;
            running.unlock();
        }
    }

    /** Lets running handlers finish, and waits up to 30 seconds for {@link #run} to return. */
    public void stop() {
        stopping.countDown();
        if (scheduler != null) {
            scheduler.stop();
        }
        // Without a limit, a handler that calls System.exit would wait for a shutdown hook that waits for it.
        try {
            if (running.tryLock(30, TimeUnit.SECONDS)) {
                running.unlock();
            }
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
        }
    }

    private void subscribe(Handler handler, Outage outage) throws IOException, TimeoutException, InterruptedException {
        int enough = workers == 1 && batchSize == 1 ? 1 : (int) Math.min(65_535, workers * Math.max(8, 2L * batchSize));
        int count = prefetch > 0 ? prefetch : enough;
        var jobs = new Scheduler(workers, batchSize, batchWait, count);
        scheduler = jobs;
        var connection = broker.connect();
        try {
            var channel = openChannel(connection, count, jobs);
            // A listener that is added to a closed channel is called at once.
            channel.addShutdownListener(cause -> jobs.end());
            if (stopping.getCount() > 0) {
                runWorkers(jobs, () -> work(jobs, channel, handler, outage));
            }
            if (stopping.getCount() > 0) {
                throw new IOException(Objects.toString(channel.getCloseReason(), "RabbitMQ cancelled the consumer"));
            }
        } finally {
            processor.attempts.abandon(jobs.remaining());
            connection.abort(Broker.CLOSE_TIMEOUT_MILLIS);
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
        channel.basicConsume(queue, false, arguments,
                (tag, delivery) -> jobs.add(new Job(toMessage(delivery), delivery)), tag -> jobs.end());
        return channel;
    }

    private interface Worker {
        void run() throws InterruptedException;
    }

    /** Returns when all workers have ended. An exception in one of them ends the others. */
    private void runWorkers(Scheduler jobs, Worker worker) throws InterruptedException {
        var failure = new AtomicReference<Throwable>();
        var others = new ArrayList<Thread>();
        for (int number = 1; number < workers; number++) {
            others.add(new Thread(() -> {
                try {
                    worker.run();
                } catch (InterruptedException | RuntimeException | Error error) {
                    failure.compareAndSet(null, error);
                    jobs.stop();
                }
            }, "postrider-worker-" + number));
        }
        others.forEach(Thread::start);
        try {
            worker.run();
            for (var thread : others) {
                thread.join();
            }
        } finally {
            jobs.stop();
            others.forEach(Thread::interrupt);
            for (var thread : others) {
                thread.join();
            }
        }
        if (failure.get() instanceof InterruptedException interrupt) {
            throw interrupt;
        } else if (failure.get() != null) {
            throw new IllegalStateException("a worker failed", failure.get());
        }
    }

    private void work(Scheduler jobs, Channel channel, Handler handler, Outage outage) throws InterruptedException {
        for (var batch = jobs.take(); !batch.isEmpty(); batch = jobs.take()) {
            var first = batch.get(0);
            if (first.rejection == null) {
                processor.attempts.run(batch, handler);
            }
            if (first.rejection != null) {
                tryToPark(first);
            }
            for (var job : jobs.giveBack(batch)) {
                try {
                    channel.basicAck(job.delivery.getEnvelope().getDeliveryTag(), false);
                    onSettled.accept(job.message, job.result());
                    outage.reset();
                } catch (IOException | ShutdownSignalException lost) {
                    jobs.end(); // RabbitMQ delivers the message again.
                }
            }
        }
    }

    private void tryToPark(Job job) throws InterruptedException {
        try {
            broker.park(job.delivery, processor.inbox().consumer(), queue, job.rejection);
            job.parked = true;
            LOG.log(Level.ERROR, job.message.id() + ": " + job.rejection.reason() + ", parked", job.rejection);
        } catch (IOException | TimeoutException | RuntimeException error) {
            Outage.log("cannot park message " + job.message.id(), error);
            job.retryAfter(++job.outages, 5000);
        }
    }

    static Message toMessage(Delivery delivery) {
        var properties = delivery.getProperties();
        var headers = new HashMap<>(Objects.requireNonNullElse(properties.getHeaders(), Map.of()));
        headers.replaceAll((name, value) -> value instanceof LongString ? value.toString() : value);
        var type = Objects.toString(properties.getType(), "");
        var body = delivery.getBody();
        return new Message(properties.getMessageId(), type, headers, body, properties, delivery.getEnvelope());
    }
}
