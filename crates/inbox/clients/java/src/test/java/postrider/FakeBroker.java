package postrider;

import com.rabbitmq.client.AMQP.BasicProperties;
import com.rabbitmq.client.Channel;
import com.rabbitmq.client.Connection;
import com.rabbitmq.client.ConnectionFactory;
import com.rabbitmq.client.DeliverCallback;
import com.rabbitmq.client.Delivery;
import com.rabbitmq.client.Envelope;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Proxy;
import java.util.List;
import java.util.Map;
import java.util.UUID;

/** Delivers new messages to each subscription, and opens no connection. */
final class FakeBroker extends ConnectionFactory {
    private final List<String> aggregates;

    /** Delivers a message for each aggregate, or by default one without an aggregate. */
    FakeBroker(String... aggregates) {
        this.aggregates = List.of(aggregates);
    }

    @Override
    public Connection newConnection(String name) {
        var channel = fake(Channel.class, (proxy, method, arguments) -> {
            if (method.getName().equals("basicConsume") && arguments[3] instanceof DeliverCallback callback) {
                for (int i = 0; i < Math.max(1, aggregates.size()); i++) {
                    Map<String, Object> headers = aggregates.isEmpty() ? null
                            : Map.of("aggregate_type", "order", "aggregate_id", aggregates.get(i));
                    var properties = new BasicProperties.Builder().messageId(UUID.randomUUID().toString())
                            .headers(headers).build();
                    callback.handle("tag", new Delivery(new Envelope(i + 1, false, "", "q"), properties, new byte[0]));
                }
            }
            return switch (method.getName()) {
                case "isOpen" -> true;
                case "getConnection" -> newConnection(name);
                default -> null;
            };
        });
        return fake(Connection.class,
                (proxy, method, arguments) -> method.getName().equals("createChannel") ? channel : null);
    }

    private static <T> T fake(Class<T> type, InvocationHandler calls) {
        return type.cast(Proxy.newProxyInstance(type.getClassLoader(), new Class<?>[] {type}, calls));
    }
}
