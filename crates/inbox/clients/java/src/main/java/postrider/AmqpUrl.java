package postrider;

import com.rabbitmq.client.ConnectionFactory;
import com.rabbitmq.client.DefaultSaslConfig;
import java.lang.System.Logger.Level;
import java.security.GeneralSecurityException;
import java.util.List;
import java.util.Locale;
import java.util.Objects;
import java.util.stream.Stream;
import javax.net.ssl.SSLContext;

/** Gives an AMQP URL the meaning that crates/inbox/tests/urls.json lists for all libraries. */
final class AmqpUrl {
    private AmqpUrl() {}

    /** Takes one URL, or several separated by commas. */
    static List<ConnectionFactory> factories(String urls) {
        return Stream.of(String.valueOf(urls).split(",\\s*(?=amqps?://)")).map(AmqpUrl::factory).toList();
    }

    private static ConnectionFactory factory(String url) {
        boolean isTls = url.startsWith("amqps://");
        if (!isTls && !url.startsWith("amqp://")) {
            throw new IllegalArgumentException("the AMQP URL must start with amqp:// or amqps://");
        }
        var parts = UrlParts.parse(url);
        if (parts.hosts().contains(",")) {
            throw new IllegalArgumentException("an AMQP URL has one host: separate complete URLs with commas");
        }
        var address = UrlParts.address(parts.hosts());
        var factory = new TolerantFactory();
        factory.setHost(address.host().isEmpty() ? ConnectionFactory.DEFAULT_HOST : address.host());
        factory.setPort(UrlParts.port(address.port(), isTls ? 5671 : 5672));
        factory.setUsername(Objects.toString(parts.user(), ConnectionFactory.DEFAULT_USER));
        factory.setPassword(Objects.toString(parts.password(), ConnectionFactory.DEFAULT_PASS));
        factory.setVirtualHost(parts.path().isEmpty() ? "/" : UrlParts.decode(parts.path()));
        factory.setRequestedHeartbeat(8); // Detects a silent broker within 18 seconds. The URL can override it.
        factory.setConnectionTimeout(10_000);
        if (isTls) {
            try {
                // Some versions of the client trust every certificate unless they are given a context.
                factory.useSslProtocol(SSLContext.getDefault());
                factory.enableHostnameVerification();
            } catch (GeneralSecurityException error) {
                throw new IllegalStateException("cannot set up TLS", error);
            }
        }
        parts.query().forEach((name, value) -> set(factory, name, UrlParts.decode(value)));
        return factory;
    }

    private static void set(ConnectionFactory factory, String name, String value) {
        switch (name) {
            case "heartbeat" -> factory.setRequestedHeartbeat(UrlParts.number(name, value, 0));
            case "channel_max" -> factory.setRequestedChannelMax(UrlParts.number(name, value, 0));
            case "connection_timeout" -> {
                if (!value.matches("\\d{1,9}")) {
                    throw new IllegalArgumentException("the URL's connection_timeout must be a number of milliseconds");
                }
                factory.setConnectionTimeout(Integer.parseInt(value));
            }
            case "auth_mechanism" -> {
                switch (value.toLowerCase(Locale.ROOT)) {
                    case "plain", "amqplain" -> factory.setSaslConfig(DefaultSaslConfig.PLAIN);
                    case "external" -> factory.setSaslConfig(DefaultSaslConfig.EXTERNAL);
                    default -> ignore(name);
                }
            }
            case "cacertfile" -> {
                // Ignoring it would trust more authorities than the URL does.
                if (factory.isSSL()) {
                    throw new IllegalArgumentException("Java does not support cacertfile in an AMQP URL:"
                            + " set the javax.net.ssl properties instead, or pass a ConnectionFactory");
                }
            }
            default -> {
                // The certificate is always verified, against the URL's host.
                boolean isMet = name.equals("verify") && value.equals("verify_peer")
                        || name.equals("server_name_indication") && value.equals(factory.getHost());
                if (!isMet) {
                    ignore(name);
                }
            }
        }
    }

    private static void ignore(String name) {
        System.getLogger("postrider").log(Level.WARNING, "the AMQP URL's parameter " + name + " has no effect in Java");
    }
}
