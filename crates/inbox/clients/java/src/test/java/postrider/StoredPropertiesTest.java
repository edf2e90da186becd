package postrider;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;

import com.rabbitmq.client.AMQP.BasicProperties;
import com.rabbitmq.client.Envelope;
import com.rabbitmq.client.LongString;
import com.rabbitmq.client.impl.LongStringHelper;
import java.math.BigDecimal;
import java.util.Arrays;
import java.util.Date;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;

/** The format of a deferred message's properties, which other libraries and earlier releases have written too. */
class StoredPropertiesTest {
    @Test
    void everythingThatAmqpDeliversSurvives() {
        var invalid = LongStringHelper.asLongString(new byte[] {'a', -1});
        var values = Arrays.asList(null, true, (byte) -1, (short) 2, 3, Long.MIN_VALUE, 0.1f, Double.NaN,
                new Date(5000), new BigDecimal("-1.50"), new byte[] {0},
                Map.of("inner", LongStringHelper.asLongString("\"\0é😀")));
        var properties = new BasicProperties("a/b", "gzip", Map.of("invalid", invalid, "values", values), 2, 3, "C-1",
                "replies", "1000", "E-1", new Date(7000), "placed", "user", "shop", "cluster");
        var message = Message.of(new Envelope(9, true, "shop", "order.placed"), properties, new byte[] {1});
        var stored = StoredProperties.decode(StoredProperties.encode(message), message.body());
        assertEquals(Driver.dump(message), Driver.dump(stored));
        assertEquals(Driver.dump(message), Driver.dump(StoredProperties.copy(message)));
        var raw = (LongString) stored.properties().getHeaders().get("invalid");
        assertArrayEquals(invalid.getBytes(), raw.getBytes());
    }

    @Test
    void theCopyOfAFrameworksMessageEqualsTheStoredOne() {
        var properties = new BasicProperties.Builder().messageId("another").timestamp(new Date(7500)).build();
        Map<String, Object> headers = Map.of("text", "a", "unknown", 'b', "array", new Object[] {1, "c"});
        for (var message : List.of(new Message("E-1", new byte[0]), new Message(null, null, Map.of(), new byte[0]),
                new Message("E-1", "placed", headers, new byte[0], properties, new Envelope(9, true, null, null)))) {
            var stored = StoredProperties.decode(StoredProperties.encode(message), message.body());
            assertEquals(Driver.dump(stored), Driver.dump(StoredProperties.copy(message)));
        }
    }

    @Test
    void theFormatIsTheSharedOne() {
        var written = StoredProperties.encode(new Message("E-1", "", Map.of("n", List.of(7L, "a")), new byte[0]));
        assertEquals(Json.read("""
                {"exchange": "", "routing_key": "", "redelivered": false, "message_id": "E-1",
                 "headers": [["n", ["array", [["int64", "7"], ["text", "a"]]]]]}"""),
                Json.read(new String(written, UTF_8)));
        var read = StoredProperties.decode("""
                {"message_id": "E-1", "type": {"base64": "Yf8="}, "timestamp": 1700000000, "unknown": [1], "headers": [
                 ["a", ["uint8", "255"]], ["b", ["uint16", "65535"]], ["c", ["uint32", "4294967295"]],
                 [{"base64": "ZA=="}, ["float32", "-Infinity"]], ["e", ["decimal", [2, "150"]]]]}""".getBytes(UTF_8),
                new byte[0]);
        assertEquals("a\uFFFD", read.type());
        assertEquals(new Date(1_700_000_000_000L), read.properties().getTimestamp());
        assertEquals(Map.of("a", 255, "b", 65_535, "c", 4_294_967_295L, "d", Float.NEGATIVE_INFINITY,
                "e", new BigDecimal("1.50")), read.headers());
    }
}
