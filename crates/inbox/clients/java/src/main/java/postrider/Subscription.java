package postrider;

import com.rabbitmq.client.Channel;
import com.rabbitmq.client.Connection;
import com.rabbitmq.client.ShutdownSignalException;
import java.io.IOException;
import java.util.List;
import java.util.Map;

/** One channel with its deliveries, from a queue or from all its partitions. It is thread-safe. */
final class Subscription {
    /** The longest time for which an acknowledgement waits for others. */
    private static final long ACK_DELAY_MILLIS = 200;

    private final Scheduler jobs;
    private final Runnable onRedelivery;
    private final Channel channel;
    private final Acknowledgements acks;
    /** Keeps the groups in order, because acknowledging a delivery twice closes the channel. */
    private final Object sending = new Object();
    private boolean hasTimer;
    private String endReason;
    private Runnable onEnd = () -> {};

    Subscription(Channel channel, int prefetch, Scheduler jobs, Runnable onRedelivery) throws IOException {
        this.channel = channel;
        this.jobs = jobs;
        this.onRedelivery = onRedelivery;
        this.acks = new Acknowledgements(prefetch);
        jobs.begin(this);
        channel.basicQos(prefetch);
        channel.addShutdownListener(cause -> end(cause.toString()));
    }

    void consume(String queue, Map<String, Object> arguments) throws IOException {
        channel.basicConsume(queue, false, arguments, (tag, delivery) -> {
            synchronized (acks) {
                acks.delivered(delivery.getEnvelope().getDeliveryTag());
            }
            var message = Message.of(delivery.getEnvelope(), delivery.getProperties(), delivery.getBody());
            var job = new Job(message, delivery);
            job.queue = queue;
            job.subscription = this;
            if (message.redelivered()) {
                onRedelivery.run();
            }
            jobs.add(job);
        }, tag -> end("RabbitMQ cancelled the consumer of " + queue)); // The channel may hold other partitions.
    }

    /** Acknowledges the jobs now or soon. Returns false if RabbitMQ is going to deliver them again. */
    boolean acknowledge(List<Job> settled) {
        boolean isDue = false;
        synchronized (acks) {
            for (var job : settled) {
                isDue |= acks.settle(job.delivery.getEnvelope().getDeliveryTag(), job.queue);
                // After a crash, a handled message is only a duplicate, but one without an id would be stored again.
                isDue |= job.result.kind() != Result.Kind.PROCESS && job.result.kind() != Result.Kind.DUPLICATE;
            }
            if (!isDue && !hasTimer) {
                hasTimer = true;
                Background.after(ACK_DELAY_MILLIS, this::onTimer);
            }
        }
        if (isDue) {
            flush();
        }
        return channel.isOpen();
    }

    /** Sends the acknowledgements that are waiting. */
    void flush() {
        try {
            synchronized (sending) {
                List<Acknowledgements.Ack> group;
                synchronized (acks) {
                    group = acks.drain();
                }
                for (var ack : group) {
                    channel.basicAck(ack.tag(), ack.multiple());
                }
            }
        } catch (IOException | ShutdownSignalException lost) {
            end(Outage.describe(lost));
        }
    }

    /** Replaces the listener, which is called at once if the subscription has already ended. */
    synchronized void onEnd(Runnable listener) {
        onEnd = listener;
        if (endReason != null) {
            listener.run();
        }
    }

    synchronized String endReason() {
        return endReason;
    }

    Connection connection() {
        return channel.getConnection();
    }

    /** Accepts no further delivery, and tells the listener. Only the first reason counts. */
    synchronized void end(String reason) {
        if (endReason == null) {
            endReason = reason;
            jobs.end(this);
            onEnd.run();
        }
    }

    void close() {
        connection().abort(Broker.CLOSE_TIMEOUT_MILLIS);
    }

    private void onTimer() {
        synchronized (acks) {
            hasTimer = false;
        }
        flush();
    }
}
