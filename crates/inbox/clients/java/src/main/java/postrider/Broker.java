package postrider;

import com.rabbitmq.client.Connection;
import com.rabbitmq.client.ConnectionFactory;
import java.io.IOException;
import java.util.List;
import java.util.concurrent.TimeoutException;

/** Connects to RabbitMQ. */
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
        int first = next;
        for (int tried = 1; ; tried++) {
            int index = (first + tried - 1) % factories.size();
            try {
                var connection = factories.get(index).newConnection("postrider-inbox");
                next = index;
                return connection;
            } catch (IOException | TimeoutException error) {
                if (tried == factories.size()) {
                    throw error;
                }
            }
        }
    }
}
