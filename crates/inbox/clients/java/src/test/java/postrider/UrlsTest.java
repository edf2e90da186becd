package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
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
import java.util.logging.Logger;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestFactory;
import org.junit.jupiter.api.io.TempDir;
import org.postgresql.PGProperty;
import org.postgresql.ds.PGSimpleDataSource;

/** Parses the list of URLs that all libraries share. It opens no connection. */
class UrlsTest {
    private static final Logger LOGGER = Logger.getLogger("postrider");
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

    @Test
    void aParameterThatSelectsTheServerOrProtectsTheConnectionIsNotIgnored() {
        for (var rest : List.of("/shop?hostaddr=127.0.0.1", "/shop?service=missing", "db?requiressl=1",
                "db?sslcrl=root.crl", "db?sslcertmode=require")) {
            assertThrows(IllegalArgumentException.class, () -> DatabaseUrl.dataSource("postgres://" + rest), rest);
        }
    }

    @Test
    void aServiceSuppliesTheHost(@TempDir Path folder) throws Exception {
        var file = Files.writeString(folder.resolve("services"), "[shop]\nhost=db\ndbname=shop\n");
        System.setProperty("org.postgresql.pgservicefile", file.toString());
        try {
            var source = (PGSimpleDataSource) DatabaseUrl.dataSource("postgres://?service=shop");
            assertEquals("db shop", source.getServerNames()[0] + " " + source.getDatabaseName());
        } finally {
            System.clearProperty("org.postgresql.pgservicefile");
        }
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
        var tolerated = rows(((Map<?, ?>) table.get("tolerated")).get(kind))
                .filter(row -> ((List<?>) row.get("libraries")).contains("java"));
        return Stream.concat(rows(table.get(kind)), tolerated).map(row -> dynamicTest((String) row.get("url"), () -> {
            var warnings = new StringBuffer();
            LOGGER.setFilter(line -> {
                warnings.append(line.getMessage());
                return false;
            });
            try {
                var parsed = parse.apply((String) row.get("url"));
                assertNull(row.get("refused"), row.toString());
                check.accept(row, parsed);
                assertTrue(warnings.toString().contains(Objects.toString(row.get("warns"), "")), row.toString());
                assertFalse(warnings.toString().contains("s3cret"));
            } catch (IllegalArgumentException refusal) {
                var reason = (String) row.get(row.containsKey("refused") ? "refused" : "may_refuse");
                assertTrue(reason != null && refusal.getMessage().contains(reason), row + ": " + refusal);
                assertFalse(refusal.getMessage().contains("s3cret"));
            } finally {
                LOGGER.setFilter(null);
            }
        }));
    }

    private static Stream<Map<?, ?>> rows(Object list) {
        return ((List<?>) list).stream().map(row -> (Map<?, ?>) row);
    }
}
