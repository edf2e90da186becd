package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.DynamicTest.dynamicTest;

import com.rabbitmq.client.ConnectionFactory;
import com.rabbitmq.client.DefaultSaslConfig;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.function.BiConsumer;
import java.util.function.Function;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.TestFactory;
import org.postgresql.PGProperty;
import org.postgresql.ds.PGSimpleDataSource;

/** Parses the list of URLs that all libraries share. It opens no connection. */
class UrlsTest {
    private static final Map<String, PGProperty> OPTIONS = Map.of("sslmode", PGProperty.SSL_MODE,
            "target_session_attrs", PGProperty.TARGET_SERVER_TYPE, "application_name", PGProperty.APPLICATION_NAME,
            "connect_timeout", PGProperty.CONNECT_TIMEOUT, "options", PGProperty.OPTIONS,
            "channel_binding", PGProperty.CHANNEL_BINDING, "require_auth", PGProperty.REQUIRE_AUTH,
            "gssencmode", PGProperty.GSS_ENC_MODE);

    @TestFactory
    Stream<DynamicTest> postgres() throws Exception {
        return cases("postgres", url -> (PGSimpleDataSource) DatabaseUrl.dataSource(url), (row, source) -> {
            var names = source.getServerNames();
            var hosts = IntStream.range(0, names.length)
                    .mapToObj(i -> List.of(names[i].replaceAll("[\\[\\]]", ""), source.getPortNumbers()[i]));
            assertEquals(row.get("hosts").toString(), hosts.toList().toString());
            assertEquals(row.get("user"), source.getUser());
            assertEquals(row.get("password"), source.getPassword());
            assertEquals(Objects.requireNonNullElse(row.get("database"), row.get("user")), source.getDatabaseName());
            if (row.get("options") instanceof Map<?, ?> options) {
                options.forEach((name, value) -> assertEquals(value.equals("read-write") ? "primary" : value,
                        source.getProperty(OPTIONS.get(name))));
            }
        });
    }

    @TestFactory
    Stream<DynamicTest> amqp() throws Exception {
        return cases("amqp", AmqpUrl::factories, (row, factories) -> assertEquals(row.get("brokers"),
                Json.read(Json.write(factories.stream().map(UrlsTest::meaning).toList()))));
    }

    private static Map<String, Object> meaning(ConnectionFactory factory) {
        var broker = new HashMap<String, Object>(Map.of("host", factory.getHost(), "port", factory.getPort(),
                "user", factory.getUsername(), "password", factory.getPassword(), "vhost", factory.getVirtualHost(),
                "tls", factory.isSSL(), "heartbeat", factory.getRequestedHeartbeat()));
        broker.remove("heartbeat", 8);
        if (factory.getSaslConfig() == DefaultSaslConfig.EXTERNAL) {
            broker.put("auth_mechanism", "external");
        }
        return broker;
    }

    private static <T> Stream<DynamicTest> cases(String kind, Function<String, T> parse, BiConsumer<Map<?, ?>, T> check)
            throws Exception {
        var table = (Map<?, ?>) Json.read(Files.readString(Path.of("../../tests/urls.json")));
        var rows = ((List<?>) table.get(kind)).stream().<Map<?, ?>>map(row -> (Map<?, ?>) row);
        return rows.map(row -> dynamicTest((String) row.get("url"), () -> {
            try {
                var parsed = parse.apply((String) row.get("url"));
                assertNull(row.get("refused"), row.toString());
                check.accept(row, parsed);
            } catch (IllegalArgumentException refusal) {
                var reason = (String) row.get(row.containsKey("refused") ? "refused" : "may_refuse");
                assertTrue(reason != null && refusal.getMessage().contains(reason), row + ": " + refusal);
                assertFalse(refusal.getMessage().contains("s3cret"));
            }
        }));
    }
}
