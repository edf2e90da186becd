package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.DynamicTest.dynamicTest;

import com.rabbitmq.client.AMQP.BasicProperties;
import com.rabbitmq.client.Envelope;
import com.rabbitmq.client.impl.LongStringHelper;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.Stream;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.TestFactory;

/** Runs the table of routes that all libraries share. */
class RoutesTest {
    @TestFactory
    Stream<DynamicTest> aMessageKeepsItsRoute() throws Exception {
        var cases = (List<?>) Json.read(Files.readString(Path.of("../../tests/routes.json")));
        return cases.stream().map(row -> (Map<?, ?>) row).map(row -> dynamicTest((String) row.get("name"), () -> {
            var headers = table((Map<?, ?>) row.get("headers"));
            var message = receive(headers, (List<?>) row.get("delivered"));
            assertEquals(row.get("expect"), route(message));
            assertEquals(row.get("expect"), route(receive(headers, route(message))), "deferred");
        }));
    }

    private static Message receive(Map<String, Object> headers, List<?> route) {
        var envelope = new Envelope(1, false, (String) route.get(0), (String) route.get(1));
        var properties = new BasicProperties.Builder().messageId("E-1").headers(headers).build();
        return Route.restore(Message.of(envelope, properties, new byte[0]));
    }

    private static List<String> route(Message message) {
        return List.of(message.envelope().getExchange(), message.envelope().getRoutingKey());
    }

    /** Gives the values the types that the AMQP client decodes. */
    private static Map<String, Object> table(Map<?, ?> json) {
        var table = new HashMap<String, Object>();
        json.forEach((name, value) -> table.put((String) name, decoded(value)));
        return table;
    }

    private static Object decoded(Object json) {
        if (json instanceof String text) {
            return LongStringHelper.asLongString(text);
        }
        if (json instanceof List<?> items) {
            return items.stream().map(RoutesTest::decoded).toList();
        }
        return json instanceof Map<?, ?> members ? table(members) : json;
    }
}
