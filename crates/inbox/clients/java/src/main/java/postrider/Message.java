package postrider;

import com.rabbitmq.client.AMQP.BasicProperties;
import com.rabbitmq.client.Envelope;
import com.rabbitmq.client.LongString;
import java.nio.charset.StandardCharsets;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.AbstractMap;
import java.util.HashMap;
import java.util.Map;
import java.util.Objects;
import java.util.Set;

/** A delivered message. The inbox identifies it by its id and compares copies by their body. */
public record Message(String id, String type, Map<String, Object> headers, byte[] body) {
    private static final BasicProperties NO_PROPERTIES = new BasicProperties();
    private static final Envelope FIRST_DELIVERY = new Envelope(0, false, "", "");
    /** Finding the algorithm takes longer than hashing a small body. */
    private static final ThreadLocal<MessageDigest> SHA_256 = ThreadLocal.withInitial(Message::newDigest);

    /** Headers that also carry the delivery's details. More components would break record patterns. */
    private static final class Delivered extends AbstractMap<String, Object> {
        private final Map<String, Object> headers;
        private final BasicProperties properties;
        private final Envelope envelope;

        Delivered(Map<String, Object> headers, BasicProperties properties, Envelope envelope) {
            this.headers = headers;
            this.properties = properties;
            this.envelope = envelope;
        }

        @Override
        public Set<Entry<String, Object>> entrySet() {
            return headers.entrySet();
        }

        /** The inherited method would search all entries. */
        @Override
        public Object get(Object name) {
            return name == null ? super.get(null) : headers.get(name);
        }

        @Override
        public Object put(String name, Object value) {
            return headers.put(name, value);
        }
    }

    /** A message with all details of its delivery. */
    public Message(String id, String type, Map<String, Object> headers, byte[] body, BasicProperties properties,
            Envelope envelope) {
        this(id, type, new Delivered(headers, properties, envelope), body);
    }

    /** A message without a type or headers. */
    public Message(String id, byte[] body) {
        this(id, "", Map.of(), body);
    }

    /** All AMQP properties, such as the correlation id. */
    public BasicProperties properties() {
        return headers instanceof Delivered delivered ? delivered.properties : NO_PROPERTIES;
    }

    /** The exchange, the routing key, and whether the message was delivered before. */
    public Envelope envelope() {
        return headers instanceof Delivered delivered ? delivered.envelope : FIRST_DELIVERY;
    }

    /** Whether RabbitMQ has delivered it before. Only then does a crash count as an attempt. */
    public boolean redelivered() {
        return envelope().isRedeliver();
    }

    /** A copy that says whether it was delivered before. */
    public Message withRedelivered(boolean redelivered) {
        var envelope = envelope();
        return new Message(id, type, headers, body, properties(),
                new Envelope(envelope.getDeliveryTag(), redelivered, envelope.getExchange(), envelope.getRoutingKey()));
    }

    /** A message from what the AMQP client has decoded. */
    static Message of(Envelope envelope, BasicProperties properties, byte[] body) {
        var headers = new HashMap<>(Objects.requireNonNullElse(properties.getHeaders(), Map.of()));
        headers.replaceAll((name, value) -> value instanceof LongString ? value.toString() : value);
        var type = Objects.toString(properties.getType(), "");
        return new Message(properties.getMessageId(), type, headers, body, properties, envelope);
    }

    /** The aggregate's name in the inbox, or null if a header is missing. */
    String aggregate() {
        var kind = headers.get("aggregate_type");
        var key = headers.get("aggregate_id");
        // Escaping keeps ("a/b", "c") apart from ("a", "b/c"). All Postrider libraries build the same name.
        return kind == null || key == null ? null
                : text(kind).replace("\\", "\\\\").replace("/", "\\/") + "/" + text(key);
    }

    /** How often a quorum queue has delivered it before. */
    long deliveryCount() {
        return headers.get("x-delivery-count") instanceof Number count ? count.longValue() : 0;
    }

    private static String text(Object header) {
        return header instanceof byte[] bytes ? new String(bytes, StandardCharsets.UTF_8) : header.toString();
    }

    boolean hasValidId() {
        // The AMQP client replaces invalid UTF-8 with U+FFFD, which could make different ids equal.
        return id != null && !id.isEmpty() && !id.contains("\0") && !id.contains("\uFFFD");
    }

    String validId() {
        if (!hasValidId()) {
            throw RejectedException.poison("the message id is missing or is not valid text");
        }
        return id;
    }

    byte[] hash() {
        return SHA_256.get().digest(body);
    }

    private static MessageDigest newDigest() {
        try {
            return MessageDigest.getInstance("SHA-256");
        } catch (NoSuchAlgorithmException error) {
            throw new AssertionError("every Java platform has SHA-256", error);
        }
    }
}
