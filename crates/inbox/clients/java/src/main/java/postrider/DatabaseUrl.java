package postrider;

import java.net.URLDecoder;
import java.nio.charset.StandardCharsets;
import java.util.Objects;
import java.util.regex.Pattern;
import javax.sql.DataSource;
import org.postgresql.ds.PGSimpleDataSource;

/** Accepts libpq's postgres:// URLs as well as JDBC's own. */
final class DatabaseUrl {
    private static final Pattern URL = Pattern.compile("(?:jdbc:)?postgres(?:ql)?://"
            + "(?:(?<user>[^:@/]*)(?::(?<password>[^@/]*))?@)?(?<address>[^?]*)(?:\\?(?<query>.*))?");

    // Server-side prepared statements do not survive a transaction pooler. The URL can override all three.
    private static final String DEFAULTS = "prepareThreshold=0&loginTimeout=25&connectTimeout=10&tcpKeepAlive=true&";

    private DatabaseUrl() {}

    static DataSource dataSource(String url) {
        var parts = URL.matcher(String.valueOf(url));
        if (!parts.matches()) {
            throw new IllegalArgumentException("the database URL must start with postgres:// or jdbc:postgresql://");
        }
        var source = new PGSimpleDataSource();
        var query = DEFAULTS + Objects.toString(parts.group("query"), "");
        source.setUrl("jdbc:postgresql://" + parts.group("address") + "?" + query);
        if (parts.group("user") != null) {
            source.setUser(decode(parts.group("user")));
        }
        if (parts.group("password") != null) {
            source.setPassword(decode(parts.group("password")));
        }
        return source;
    }

    private static String decode(String text) {
        return URLDecoder.decode(text.replace("+", "%2B"), StandardCharsets.UTF_8);
    }
}
