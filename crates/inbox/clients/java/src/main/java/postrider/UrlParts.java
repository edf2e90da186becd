package postrider;

import java.net.URLDecoder;
import java.nio.charset.StandardCharsets;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Objects;
import java.util.regex.Pattern;

/**
 * Splits a connection URL. {@link java.net.URI} loses the host and the login if there are several hosts, or if a host
 * has an underscore. No error contains a part of the URL, because a misplaced character can put the password anywhere.
 *
 * @param user decoded, or null
 * @param password decoded, or null
 * @param path still encoded, and without its leading slash
 * @param query with values that are still encoded
 */
record UrlParts(String user, String password, String hosts, String path, Map<String, String> query) {
    private static final Pattern URL = Pattern.compile("[a-z:]+://(?:(?<user>[^:@/?]*)(?::(?<password>[^@/]*))?@)?"
            + "(?<hosts>[^/?]*)/?(?<path>[^?]*)\\??(?<query>.*)");
    private static final Pattern ADDRESS = Pattern.compile("(?:\\[([^\\]]+)]|([^:,@\\[\\]\\s]*))(?::([^,@]*))?");

    /** A host without brackets, and a port. Either can be empty. */
    record Address(String host, String port) {}

    static UrlParts parse(String url) {
        var parts = URL.matcher(url);
        if (!parts.matches()) {
            throw new IllegalArgumentException("the URL must not contain a line break");
        }
        var query = new LinkedHashMap<String, String>();
        for (var parameter : parts.group("query").split("&")) {
            var pair = parameter.split("=", 2);
            query.put(decode(pair[0]), pair.length > 1 ? pair[1] : "");
        }
        query.remove("");
        return new UrlParts(decode(parts.group("user")), decode(parts.group("password")), parts.group("hosts"),
                parts.group("path"), query);
    }

    static Address address(String text) {
        var parts = ADDRESS.matcher(text);
        if (!parts.matches()) {
            throw new IllegalArgumentException("the URL has an invalid host: percent-encode the user and the password");
        }
        var host = Objects.toString(parts.group(1), parts.group(2));
        return new Address(decode(host), Objects.toString(parts.group(3), ""));
    }

    static int port(String text, int usual) {
        return text.isEmpty() ? usual : number("port", text, 1);
    }

    static int number(String name, String text, int least) {
        int number = text.matches("\\d{1,5}") ? Integer.parseInt(text) : -1;
        if (number < least || number > 65_535) {
            throw new IllegalArgumentException("the URL's " + name + " must be a number from " + least + " to 65535");
        }
        return number;
    }

    static String decode(String text) {
        try {
            return text == null ? null : URLDecoder.decode(text.replace("+", "%2B"), StandardCharsets.UTF_8);
        } catch (IllegalArgumentException malformed) {
            throw new IllegalArgumentException("the URL has an invalid escape: write a percent sign as %25");
        }
    }
}
