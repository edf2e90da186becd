package postrider;

import com.rabbitmq.client.ConnectionFactory;
import com.rabbitmq.client.Delivery;
import com.rabbitmq.client.LongString;
import com.rabbitmq.client.ShutdownSignalException;
import java.io.IOException;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.sql.SQLException;
import java.util.HashMap;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeoutException;
import java.util.function.BiConsumer;

/**
 * The consumer loop. Messages that cannot be handled go to the queue {@code <queue>.parked}.
 *
 * <p>A message is acknowledged only after it was committed or parked, and is never requeued. If the broker
 * connection is lost, the loop finishes the current message before it subscribes again. An outage of the database
 * or the parking queue therefore costs at most one delivery, however long it lasts.
 */
public final class Consumer {
    private static final Logger LOG = System.getLogger("postrider");

    private final Processor processor;
    private final Broker broker;
    private final String queue;
    private int prefetch = 1;
    private BiConsumer<Message, String> onSettled = (message, outcome) -> {};

    /** Takes an amqp:// or amqps:// URL. */
    public Consumer(Processor processor, String amqpUrl, String queue) {
        this(processor, Broker.factory(amqpUrl), queue);
    }

    /** Takes a connection factory, for settings that a URL cannot express. */
    public Consumer(Processor processor, ConnectionFactory factory, String queue) {
        if (queue == null || queue.isEmpty()) {
            throw new IllegalArgumentException("queue must not be empty");
        }
        this.processor = Objects.requireNonNull(processor, "processor");
        this.broker = new Broker(factory);
        this.queue = queue;
    }

    /** Sets how many unacknowledged messages RabbitMQ may deliver. The default is 1. */
    public Consumer prefetch(int count) {
        if (count < 1 || count > 65_535) {
            throw new IllegalArgumentException("prefetch must be between 1 and 65535");
        }
        prefetch = count;
        return this;
    }

    /** Reports each acknowledged message with its verdict, or with the reason why it was parked. */
    public Consumer onSettled(BiConsumer<Message, String> listener) {
        onSettled = Objects.requireNonNull(listener, "listener");
        return this;
    }

    /** Handles each message once, in order, on this thread until it is interrupted. Then closes the processor. */
    public void run(Handler handler) throws InterruptedException {
        var outage = new Outage("cannot consume from " + queue);
        try (processor) {
            while (true) {
                try {
                    processor.check();
                    subscribe(handler, outage);
                } catch (SQLException | IOException | TimeoutException | ShutdownSignalException error) {
                    outage.waitAfter(error);
                }
            }
        }
    }

    private void subscribe(Handler handler, Outage outage) throws IOException, TimeoutException, InterruptedException {
        var connection = broker.connect();
        try {
            // An empty value marks the end of the subscription.
            var deliveries = new LinkedBlockingQueue<Optional<Delivery>>();
            var channel = connection.createChannel();
            channel.addShutdownListener(cause -> deliveries.add(Optional.empty()));
            channel.basicQos(prefetch);
            channel.basicConsume(queue, false, (tag, delivery) -> deliveries.add(Optional.of(delivery)),
                    tag -> deliveries.add(Optional.empty()));
            while (true) {
                var delivery = deliveries.take().orElseThrow(() -> new IOException(
                        Objects.toString(channel.getCloseReason(), "RabbitMQ cancelled the consumer")));
                var message = toMessage(delivery);
                var outcome = settle(delivery, message, handler);
                channel.basicAck(delivery.getEnvelope().getDeliveryTag(), false);
                onSettled.accept(message, outcome);
                outage.reset();
            }
        } finally {
            connection.abort(Broker.CLOSE_TIMEOUT_MILLIS);
        }
    }

    private String settle(Delivery delivery, Message message, Handler handler) throws InterruptedException {
        try {
            return processor.process(message, handler).toString();
        } catch (RejectedException rejection) {
            var outage = new Outage("cannot park message " + message.id());
            while (true) {
                try {
                    broker.park(delivery, processor.inbox().consumer(), queue, rejection);
                    LOG.log(Level.ERROR, message.id() + ": " + rejection.reason() + ", parked", rejection);
                    return rejection.reason().toString();
                } catch (IOException | TimeoutException | RuntimeException error) {
                    outage.waitAfter(error);
                }
            }
        }
    }

    static Message toMessage(Delivery delivery) {
        var properties = delivery.getProperties();
        var headers = new HashMap<>(Objects.requireNonNullElse(properties.getHeaders(), Map.of()));
        headers.replaceAll((name, value) -> value instanceof LongString ? value.toString() : value);
        var type = Objects.toString(properties.getType(), "");
        return new Message(properties.getMessageId(), type, headers, delivery.getBody());
    }
}
