package postrider;

import com.rabbitmq.client.Connection;
import com.rabbitmq.client.ConnectionFactory;
import com.rabbitmq.client.SocketConfigurator;
import java.io.IOException;
import java.net.Socket;
import java.util.Date;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;

/** Connects to RabbitMQ and parks messages. */
final class Broker {
    static final int CLOSE_TIMEOUT_MILLIS = 5000;
    private static final int CALL_TIMEOUT_MILLIS = 35_000;

    private final List<ConnectionFactory> factories;
    /** The index of the factory to try first. */
    private volatile int next;

    Broker(List<ConnectionFactory> factories) {
        this.factories = factories.stream().map(ConnectionFactory::clone).toList();
        for (var factory : this.factories) {
            factory.setAutomaticRecoveryEnabled(false); // The consumer decides when to subscribe again.
            factory.setChannelRpcTimeout(CALL_TIMEOUT_MILLIS);
        }
    }

    /** Tries each broker, beginning with the one that worked last. */
    Connection connect() throws IOException, TimeoutException {
        return connect(socket -> {});
    }

    private Connection connect(SocketConfigurator onSocket) throws IOException, TimeoutException {
        int first = next;
        for (int tried = 1; ; tried++) {
            int index = (first + tried - 1) % factories.size();
            try {
                var factory = factories.get(index).clone();
                factory.setSocketConfigurator(factory.getSocketConfigurator().andThen(onSocket));
                var connection = factory.newConnection("postrider-inbox");
                next = index;
                return connection;
            } catch (IOException | TimeoutException error) {
                if (tried == factories.size()) {
                    throw error;
                }
            }
        }
    }

    /**
     * Publishes a copy to the parking queue and waits for the confirm. It uses a separate connection, so that a
     * refused publish does not requeue the original.
     */
    void park(Job job, String consumer, String queue) throws IOException, TimeoutException, InterruptedException {
        var delivery = job.delivery;
        var rejection = job.step.cause().asRejection(job.step.reason());
        var properties = delivery.getProperties();
        var text = rejection.getMessage();
        var headers = new HashMap<>(Objects.requireNonNullElse(properties.getHeaders(), Map.of()));
        headers.put("inbox_parked_reason", rejection.reason().toString());
        headers.put("inbox_parked_error", text.substring(0, Math.min(1000, text.length())));
        headers.put("inbox_parked_attempts", rejection.attempts());
        headers.put("inbox_parked_first_failure", Date.from(rejection.firstFailedAt()));
        headers.put("inbox_parked_consumer", consumer);
        headers.putAll(Route.headers(job.message, queue));
        // The copy must not be routed elsewhere, expire, or be refused for naming another user.
        headers.remove("CC");
        var copy = properties.builder().headers(headers).expiration(null).userId(null).deliveryMode(2).build();
        // During a resource alarm the broker stops reading, and only closing the socket ends a blocked write.
        var connection = connect(socket -> Background.after(2L * CALL_TIMEOUT_MILLIS, () -> destroy(socket)));
        try {
            var channel = connection.createChannel();
            var returned = new AtomicBoolean();
            channel.addReturnListener(message -> returned.set(true));
            channel.confirmSelect();
            channel.basicPublish("", queue + ".parked", true, copy, delivery.getBody());
            channel.waitForConfirmsOrDie(CALL_TIMEOUT_MILLIS);
            // An unroutable message is returned before it is confirmed.
            if (returned.get()) {
                throw new IOException("queue " + queue + ".parked is missing: run `postrider queue declare`");
            }
        } finally {
            connection.abort(CLOSE_TIMEOUT_MILLIS);
        }
    }

    private static void destroy(Socket socket) {
        try (socket) {
            socket.setSoLinger(true, 0);
        } catch (IOException closed) {
            // The connection has ended in time.
        }
    }
}
