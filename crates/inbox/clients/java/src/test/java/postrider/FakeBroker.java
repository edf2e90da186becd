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
import java.util.UUID;

/** Delivers one new message to each subscription, and opens no connection. */
final class FakeBroker extends ConnectionFactory {
    @Override
    public Connection newConnection(String name) {
        var channel = fake(Channel.class, (proxy, method, arguments) -> {
            if (method.getName().equals("basicConsume")) {
                var properties = new BasicProperties.Builder().messageId(UUID.randomUUID().toString()).build();
                var delivery = new Delivery(new Envelope(1, false, "", "fake"), properties, new byte[0]);
                ((DeliverCallback) arguments[3]).handle("tag", delivery);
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
