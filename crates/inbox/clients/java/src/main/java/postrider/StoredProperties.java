package postrider;

import com.rabbitmq.client.AMQP.BasicProperties;
import com.rabbitmq.client.Envelope;
import com.rabbitmq.client.LongString;
import com.rabbitmq.client.impl.LongStringHelper;
import java.math.BigDecimal;
import java.math.BigInteger;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Base64;
import java.util.Date;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;

/**
 * Converts everything of a message but its body to and from the column {@code inbox_deferred.properties}. All Postrider
 * libraries share this format, and later releases must still read it.
 */
final class StoredProperties {
    private StoredProperties() {}

    static byte[] encode(Message message) {
        return Json.write(toTree(message)).getBytes(StandardCharsets.UTF_8);
    }

    /** Throws a runtime exception if the properties are malformed. */
    static Message decode(byte[] properties, byte[] body) {
        return fromTree((Map<?, ?>) Json.read(new String(properties, StandardCharsets.UTF_8)), body);
    }

    /** The message as it would be after storing it. The copy shares nothing mutable with the original. */
    static Message copy(Message message) {
        var properties = message.properties();
        var headers = exactHeaders(message);
        if (headers != null) {
            headers.replaceAll((name, value) -> value instanceof LongString text
                    ? LongStringHelper.asLongString(text.getBytes().clone()) : read(write(value)));
        }
        var time = properties.getTimestamp() == null ? null : new Date(seconds(properties.getTimestamp()) * 1000);
        var copied = properties.builder().messageId(message.id()).type(type(message)).timestamp(time).headers(headers);
        var envelope = new Envelope(0, message.redelivered(), Objects.toString(message.envelope().getExchange(), ""),
                Objects.toString(message.envelope().getRoutingKey(), ""));
        return Message.of(envelope, copied.build(), message.body().clone());
    }

    private static String type(Message message) {
        return "".equals(message.type()) && message.properties().getType() == null ? null : message.type();
    }

    /** Returns a new map, or null if the message has no table of headers. */
    private static Map<String, Object> exactHeaders(Message message) {
        // Only the properties have the exact bytes of a text that is not valid UTF-8.
        var raw = message.properties().getHeaders();
        if (raw == null && message.headers().isEmpty()) {
            return null;
        }
        var headers = new LinkedHashMap<>(message.headers());
        if (raw != null) {
            headers.replaceAll((name, value) ->
                    raw.get(name) instanceof LongString exact && exact.toString().equals(value) ? exact : value);
        }
        return headers;
    }

    private static Map<String, Object> toTree(Message message) {
        var properties = message.properties();
        var tree = new LinkedHashMap<String, Object>();
        tree.put("exchange", message.envelope().getExchange());
        tree.put("routing_key", message.envelope().getRoutingKey());
        tree.put("redelivered", message.redelivered());
        tree.put("message_id", message.id());
        tree.put("type", type(message));
        tree.put("correlation_id", properties.getCorrelationId());
        tree.put("reply_to", properties.getReplyTo());
        tree.put("content_type", properties.getContentType());
        tree.put("content_encoding", properties.getContentEncoding());
        tree.put("delivery_mode", properties.getDeliveryMode());
        tree.put("priority", properties.getPriority());
        tree.put("expiration", properties.getExpiration());
        tree.put("timestamp", properties.getTimestamp() == null ? null : seconds(properties.getTimestamp()));
        tree.put("user_id", properties.getUserId());
        tree.put("app_id", properties.getAppId());
        tree.put("cluster_id", properties.getClusterId());
        var headers = exactHeaders(message);
        tree.put("headers", headers == null ? null : writeTable(headers));
        tree.values().removeIf(Objects::isNull);
        return tree;
    }

    private static Message fromTree(Map<?, ?> tree, byte[] body) {
        var properties = new BasicProperties.Builder()
                .messageId(text(tree.get("message_id")))
                .type(text(tree.get("type")))
                .correlationId(text(tree.get("correlation_id")))
                .replyTo(text(tree.get("reply_to")))
                .contentType(text(tree.get("content_type")))
                .contentEncoding(text(tree.get("content_encoding")))
                .deliveryMode(tree.get("delivery_mode") instanceof Number mode ? mode.intValue() : null)
                .priority(tree.get("priority") instanceof Number priority ? priority.intValue() : null)
                .expiration(text(tree.get("expiration")))
                .timestamp(tree.get("timestamp") == null ? null : date(tree.get("timestamp")))
                .userId(text(tree.get("user_id")))
                .appId(text(tree.get("app_id")))
                .clusterId(text(tree.get("cluster_id")))
                .headers(tree.get("headers") == null ? null : readTable(tree.get("headers")));
        var envelope = new Envelope(0, Boolean.TRUE.equals(tree.get("redelivered")),
                Objects.toString(text(tree.get("exchange")), ""), Objects.toString(text(tree.get("routing_key")), ""));
        return Message.of(envelope, properties.build(), body);
    }

    private static List<?> writeTable(Map<?, ?> table) {
        return table.entrySet().stream().map(it -> List.of(String.valueOf(it.getKey()), write(it.getValue()))).toList();
    }

    private static Map<String, Object> readTable(Object entries) {
        var table = new HashMap<String, Object>();
        for (var entry : (List<?>) entries) {
            var pair = (List<?>) entry;
            var name = Objects.requireNonNull(text(pair.get(0)));
            // The AMQP client also keeps the first of two headers with the same name.
            if (!table.containsKey(name)) {
                table.put(name, read(pair.get(1)));
            }
        }
        return table;
    }

    private static List<?> write(Object value) {
        return switch (value) {
            case null -> Arrays.asList("null", null);
            case LongString text -> {
                var decoded = text.toString();
                boolean valid = Arrays.equals(decoded.getBytes(StandardCharsets.UTF_8), text.getBytes());
                yield List.of("text", valid ? decoded : Map.of("base64", base64(text.getBytes())));
            }
            case byte[] bytes -> List.of("bytes", base64(bytes));
            case Boolean _ -> List.of("bool", value);
            case Date time -> List.of("timestamp", Long.toString(seconds(time)));
            case BigDecimal decimal ->
                    List.of("decimal", List.of(decimal.scale(), decimal.unscaledValue().toString()));
            case Map<?, ?> table -> List.of("table", writeTable(table));
            case List<?> items -> List.of("array", items.stream().map(StoredProperties::write).toList());
            case Object[] items -> write(Arrays.asList(items));
            case Byte _ -> List.of("int8", value.toString());
            case Short _ -> List.of("int16", value.toString());
            case Integer _ -> List.of("int32", value.toString());
            case Long _ -> List.of("int64", value.toString());
            case Float _ -> List.of("float32", value.toString());
            case Double _ -> List.of("float64", value.toString());
            default -> List.of("text", value.toString());
        };
    }

    /** Returns the type that the AMQP client uses for the tag. */
    private static Object read(Object tagged) {
        var tag = (String) ((List<?>) tagged).get(0);
        var value = ((List<?>) tagged).get(1);
        return switch (tag) {
            case "null" -> null;
            case "text" -> LongStringHelper.asLongString(bytesOfText(value));
            case "bytes" -> Base64.getDecoder().decode((String) value);
            case "bool" -> Boolean.class.cast(value);
            case "int8" -> Byte.valueOf((String) value);
            case "int16" -> Short.valueOf((String) value);
            case "uint8", "uint16", "int32" -> Integer.valueOf((String) value);
            case "uint32", "int64" -> Long.valueOf((String) value);
            case "timestamp" -> date(value);
            case "float32" -> Float.valueOf((String) value);
            case "float64" -> Double.valueOf((String) value);
            case "decimal" -> new BigDecimal(new BigInteger((String) ((List<?>) value).get(1)),
                    ((Number) ((List<?>) value).get(0)).intValue());
            case "array" -> new ArrayList<>(((List<?>) value).stream().map(StoredProperties::read).toList());
            case "table" -> readTable(value);
            default -> throw new IllegalArgumentException("unknown header type " + tag);
        };
    }

    private static String text(Object value) {
        return value == null ? null : new String(bytesOfText(value), StandardCharsets.UTF_8);
    }

    private static byte[] bytesOfText(Object value) {
        return value instanceof Map<?, ?> invalid ? Base64.getDecoder().decode((String) invalid.get("base64"))
                : ((String) value).getBytes(StandardCharsets.UTF_8);
    }

    private static String base64(byte[] bytes) {
        return Base64.getEncoder().encodeToString(bytes);
    }

    private static long seconds(Date time) {
        return time.getTime() / 1000;
    }

    private static Date date(Object seconds) {
        return new Date(new BigInteger(seconds.toString()).longValue() * 1000);
    }
}
