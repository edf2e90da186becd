package postrider;

import com.rabbitmq.client.AMQP.BasicProperties;
import com.rabbitmq.client.Envelope;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.Map;

/**
 * A delivered message. The inbox identifies it by its id and compares copies by their body.
 *
 * @param properties all AMQP properties, such as the correlation id
 * @param envelope the exchange, the routing key, and whether the message was delivered before
 */
public record Message(String id, String type, Map<String, Object> headers, byte[] body, BasicProperties properties,
        Envelope envelope) {
    private static final BasicProperties NO_PROPERTIES = new BasicProperties();
    private static final Envelope FIRST_DELIVERY = new Envelope(0, false, "", "");

    /** A message without other properties. */
    public Message(String id, String type, Map<String, Object> headers, byte[] body) {
        this(id, type, headers, body, NO_PROPERTIES, FIRST_DELIVERY);
    }

    /** A message without a type or headers. */
    public Message(String id, byte[] body) {
        this(id, "", Map.of(), body);
    }

    /** Whether RabbitMQ has delivered it before. Only then does a crash count as an attempt. */
    public boolean redelivered() {
        return envelope.isRedeliver();
    }

    /** A copy that says whether it was delivered before. */
    public Message withRedelivered(boolean redelivered) {
        return new Message(id, type, headers, body, properties,
                new Envelope(envelope.getDeliveryTag(), redelivered, envelope.getExchange(), envelope.getRoutingKey()));
    }

    String validId() {
        // The AMQP client replaces invalid UTF-8 with U+FFFD, which could make different ids equal.
        if (id == null || id.isEmpty() || id.contains("\0") || id.contains("\uFFFD")) {
            throw RejectedException.poison("the message id is missing or is not valid text");
        }
        return id;
    }

    byte[] hash() {
        try {
            return MessageDigest.getInstance("SHA-256").digest(body);
        } catch (NoSuchAlgorithmException error) {
            throw new AssertionError("every Java platform has SHA-256", error);
        }
    }
}
