package postrider;

import java.lang.System.Logger.Level;
import java.net.URLEncoder;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.postgresql.PGProperty;
import org.postgresql.ds.PGSimpleDataSource;

/** Translates libpq's postgres:// URLs for the JDBC driver, whose own URLs and parameters are accepted too. */
final class DatabaseUrl {
    /** Server-side prepared statements do not survive a transaction pooler. The URL can override all three. */
    private static final Map<String, String> DEFAULTS =
            Map.of("prepareThreshold", "0", "connectTimeout", "10", "tcpKeepAlive", "true");

    /** The driver's names for libpq's parameters. Its older versions lack some of them. */
    private static final Map<String, String> NAMES = Map.of("application_name", "ApplicationName",
            "connect_timeout", "connectTimeout", "target_session_attrs", "targetServerType",
            "load_balance_hosts", "loadBalanceHosts", "keepalives", "tcpKeepAlive", "gssencmode", "gssEncMode",
            "channel_binding", "channelBinding", "require_auth", "requireAuth", "sslnegotiation", "sslNegotiation",
            "krbsrvname", "kerberosServerName");
    private static final Map<String, Map<String, String>> VALUES = Map.of(
            "target_session_attrs", Map.of("any", "any", "read-write", "primary", "primary", "primary",
                    "read-only", "secondary", "standby", "secondary", "prefer-standby", "preferSecondary"),
            "load_balance_hosts", Map.of("disable", "false", "random", "true"),
            "keepalives", Map.of("0", "false", "1", "true"),
            "sslmode", Stream.of("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
                    .collect(Collectors.toMap(mode -> mode, mode -> mode)));
    /** Ignoring one of these would lead to another server, or to a weaker connection. */
    private static final Set<String> ESSENTIAL = Set.of("hostaddr", "channel_binding", "require_auth", "requiressl",
            "requirepeer", "sslcrl", "sslcrldir", "sslcertmode", "ssl_min_protocol_version");

    private DatabaseUrl() {}

    static DataSource dataSource(String url) {
        if (!String.valueOf(url).matches("(?s)(jdbc:)?postgres(ql)?://.*")) {
            throw new IllegalArgumentException("the database URL must start with postgres:// or jdbc:postgresql://");
        }
        boolean isJdbc = url.startsWith("jdbc:");
        var parts = UrlParts.parse(url);
        var given = new HashMap<String, String>();
        given.put("user", parts.user());
        given.put("password", parts.password());
        given.put("dbname", decode(parts.path(), isJdbc));
        parts.query().forEach((name, value) -> given.put(name, decode(value, isJdbc || name.equals("options"))));
        given.values().removeIf(Objects::isNull);

        var servers = servers(parts.hosts(), given.remove("host"), given.remove("port"));
        var base = "jdbc:postgresql://" + String.join(",", servers) + "/" + encode(given.remove("dbname")) + "?";
        var properties = new HashMap<>(DEFAULTS);
        given.forEach((name, value) -> translate(name, value, properties));
        if (!isJdbc && properties.containsKey("sslrootcert")) {
            properties.replace("sslmode", "require", "verify-ca"); // libpq uses a CA that it is given.
        }
        // The driver's connectTimeout does not cover a server that accepts the connection and then says nothing.
        int seconds = UrlParts.number("connect_timeout", properties.get("connectTimeout"), 0);
        properties.putIfAbsent("loginTimeout", String.valueOf(servers.size() * (seconds > 0 ? seconds : 30) + 5));

        // The driver repeats a URL in its errors, so the passwords are set separately.
        var source = new PGSimpleDataSource();
        var password = properties.remove("password");
        var keyPassword = properties.remove("sslpassword");
        source.setUrl(base + properties.entrySet().stream().map(it -> it.getKey() + "=" + encode(it.getValue()))
                .collect(Collectors.joining("&")));
        source.setProperty(PGProperty.PASSWORD, password);
        source.setProperty(PGProperty.SSL_PASSWORD, keyPassword);
        return source;
    }

    /** The parameters {@code host} and {@code port}, which may be null, override the URL's addresses. */
    private static List<String> servers(String addresses, String host, String port) {
        var parsed = Stream.of(addresses.split(",", -1)).map(UrlParts::address).toList();
        var hosts = host != null ? List.of(host.split(",", -1)) : parsed.stream().map(it -> it.host()).toList();
        var ports = port != null ? List.of(port.split(",", -1)) : parsed.stream().map(it -> it.port()).toList();
        if (ports.size() != 1 && ports.size() != hosts.size()) {
            throw new IllegalArgumentException("the database URL must have one port, or one for each host");
        }
        var servers = new ArrayList<String>();
        for (var name : hosts) {
            if (name.startsWith("/") || name.startsWith("@")) {
                throw new IllegalArgumentException("the JDBC driver cannot use a Unix socket: name a TCP host");
            }
            int number = UrlParts.port(ports.get(servers.size() % ports.size()), 5432);
            servers.add((name.isEmpty() ? "localhost" : name.contains(":") ? "[" + name + "]" : name) + ":" + number);
        }
        return servers;
    }

    private static void translate(String name, String value, Map<String, String> properties) {
        var property = NAMES.getOrDefault(name, name);
        var choices = VALUES.get(name);
        var translated = choices == null ? value : choices.get(value.toLowerCase(Locale.ROOT));
        if (translated == null) {
            throw new IllegalArgumentException(
                    "the URL's " + name + " must be one of " + choices.keySet().stream().sorted().toList());
        } else if (PGProperty.forName(property) != null) {
            properties.put(property, translated);
        } else if (ESSENTIAL.contains(name)) {
            throw new IllegalArgumentException(
                    "the JDBC driver does not support " + name + ": remove it from the URL, or pass a DataSource");
        } else {
            System.getLogger("postrider").log(Level.WARNING,
                    "the database URL's parameter " + name + " has no effect in Java");
        }
    }

    private static String decode(String text, boolean plusIsSpace) {
        return UrlParts.decode(plusIsSpace ? text.replace('+', ' ') : text);
    }

    private static String encode(String text) {
        return URLEncoder.encode(text, StandardCharsets.UTF_8);
    }
}
