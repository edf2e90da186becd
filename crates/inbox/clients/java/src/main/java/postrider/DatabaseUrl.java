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
import java.util.stream.Collectors;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.postgresql.Driver;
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
    /** The driver's values for libpq's. Others are ignored, such as those that would lead a consumer to a standby. */
    private static final Map<String, Map<String, String>> VALUES = Map.of(
            "target_session_attrs", Map.of("any", "any", "read-write", "primary", "primary", "primary"),
            "load_balance_hosts", Map.of("disable", "false", "random", "true"),
            "keepalives", Map.of("0", "false", "1", "true"));
    /** From the weakest to the strongest. */
    private static final List<String> SSL_MODES =
            List.of("disable", "allow", "prefer", "require", "verify-ca", "verify-full");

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
        parts.query().forEach((name, value) -> given.put(name, decode(value, true)));
        given.values().removeIf(Objects::isNull);

        boolean hasHost = given.containsKey("host") || !parts.hosts().matches("(:.*)?");
        var servers = servers(parts.hosts(), given.remove("host"), given.remove("port"));
        var database = encode(given.remove("dbname"));
        var sslMode = sslMode(given);
        var properties = new HashMap<>(DEFAULTS);
        given.forEach((name, value) -> {
            var translated = translate(name, value);
            if (translated != null) {
                properties.put(NAMES.getOrDefault(name, name), translated);
            } else if (isEssential(name, value.toLowerCase(Locale.ROOT), hasHost, sslMode)) {
                throw new IllegalArgumentException("the JDBC driver does not support this " + name
                        + ": remove it from the URL, or pass a DataSource");
            } else {
                System.getLogger("postrider").log(Level.WARNING,
                        "the database URL's parameter " + name + " has no effect in Java");
            }
        });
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
        var target = "//" + String.join(",", servers) + "/" + database;
        if (!hasHost && properties.containsKey("service")) {
            target = database.isEmpty() ? "//" : database; // The default host would override that of the service.
        }
        source.setUrl("jdbc:postgresql:" + target + properties.entrySet().stream()
                .map(it -> it.getKey() + "=" + encode(it.getValue())).collect(Collectors.joining("&", "?", "")));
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

    /** The mode that the driver will use. */
    private static String sslMode(Map<String, String> given) {
        boolean hasSsl = given.getOrDefault("ssl", "false").matches("(?i)(true)?");
        var mode = given.getOrDefault("sslmode", hasSsl ? "verify-full" : "prefer").toLowerCase(Locale.ROOT);
        if (!SSL_MODES.contains(mode)) {
            throw new IllegalArgumentException("the URL's sslmode must be one of " + SSL_MODES);
        }
        return mode;
    }

    /** Returns the value for the driver, or null if the driver cannot apply the parameter. */
    private static String translate(String name, String value) {
        if (PGProperty.forName(NAMES.getOrDefault(name, name)) == null) {
            return null;
        }
        var lowerCase = value.toLowerCase(Locale.ROOT);
        return switch (name) {
            case "sslmode" -> lowerCase;
            case "connect_timeout" -> value.matches("\\d{1,4}") ? value : null;
            case "service" -> isDefinedService(value) ? value : null;
            default -> VALUES.containsKey(name) ? VALUES.get(name).get(lowerCase) : value;
        };
    }

    private static boolean isDefinedService(String name) {
        return Driver.parseURL("jdbc:postgresql://?service=" + encode(name), null) != null;
    }

    /** Whether ignoring a parameter would lead to another server, or to a weaker connection. */
    private static boolean isEssential(String name, String value, boolean hasHost, String sslMode) {
        boolean mayUseTls = !sslMode.equals("disable");
        return switch (name) {
            case "hostaddr", "service" -> !hasHost;
            case "require_auth" -> !value.isEmpty();
            case "channel_binding", "gssencmode" -> value.equals("require");
            case "requiressl" -> value.equals("1") && SSL_MODES.indexOf(sslMode) < SSL_MODES.indexOf("require");
            case "sslcrl", "sslcrldir" -> mayUseTls && !value.isEmpty();
            case "sslcertmode" -> mayUseTls && value.equals("require");
            case "ssl_min_protocol_version" -> mayUseTls && !value.matches("(tlsv1(\\.[12])?)?");
            default -> false;
        };
    }

    private static String decode(String text, boolean plusIsSpace) {
        return UrlParts.decode(plusIsSpace ? text.replace('+', ' ') : text);
    }

    private static String encode(String text) {
        return URLEncoder.encode(text, StandardCharsets.UTF_8);
    }
}
