package postrider;

import java.math.BigDecimal;
import java.util.ArrayList;
import java.util.HexFormat;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.regex.Pattern;

/**
 * Reads and writes JSON as maps, lists, strings, numbers, booleans and null. The library has its own, so that it does
 * not decide which version of a JSON library the application uses.
 */
final class Json {
    private static final Pattern NUMBER = Pattern.compile("-?(0|[1-9][0-9]*)(\\.[0-9]+)?([eE][+-]?[0-9]+)?");
    /** Keeps the recursion well within a thread's stack. */
    private static final int MAX_DEPTH = 1000;

    private final String text;
    private int position;

    private Json(String text) {
        this.text = text;
    }

    static String write(Object value) {
        var json = new StringBuilder();
        write(value, json);
        return json.toString();
    }

    private static void write(Object value, StringBuilder json) {
        var separator = "";
        if (value instanceof Map<?, ?> members) {
            json.append('{');
            for (var member : members.entrySet()) {
                write(member.getKey(), json.append(separator));
                write(member.getValue(), json.append(':'));
                separator = ",";
            }
            json.append('}');
        } else if (value instanceof List<?> items) {
            json.append('[');
            for (var item : items) {
                write(item, json.append(separator));
                separator = ",";
            }
            json.append(']');
        } else if (value instanceof String string) {
            json.append('"');
            int copied = 0;
            for (int i = 0; i < string.length(); i++) {
                char c = string.charAt(i);
                if (c < ' ' || c == '"' || c == '\\') {
                    json.append(string, copied, i).append("\\u").append(HexFormat.of().toHexDigits(c));
                    copied = i + 1;
                }
            }
            json.append(string.substring(copied)).append('"');
        } else {
            json.append(value);
        }
    }

    /** Throws {@link IllegalArgumentException} if the text is not JSON. The error does not quote the text. */
    static Object read(String text) {
        var reader = new Json(text);
        var value = reader.value(0);
        reader.skipSpace();
        reader.require(reader.position == text.length());
        return value;
    }

    private Object value(int depth) {
        require(depth < MAX_DEPTH);
        if (accept("{")) {
            var members = new LinkedHashMap<String, Object>();
            while (!accept("}")) {
                require((members.isEmpty() || accept(",")) && accept("\""));
                var name = restOfString();
                require(accept(":"));
                members.put(name, value(depth + 1));
            }
            return members;
        } else if (accept("[")) {
            var items = new ArrayList<>();
            while (!accept("]")) {
                require(items.isEmpty() || accept(","));
                items.add(value(depth + 1));
            }
            return items;
        } else if (accept("\"")) {
            return restOfString();
        } else if (accept("true")) {
            return true;
        } else if (accept("false")) {
            return false;
        } else if (accept("null")) {
            return null;
        }
        var number = NUMBER.matcher(text).region(position, text.length());
        require(number.lookingAt());
        position = number.end();
        return new BigDecimal(number.group());
    }

    private String restOfString() {
        var string = new StringBuilder();
        for (char c = next(); c != '"'; c = next()) {
            require(c >= ' ');
            string.append(c == '\\' ? restOfEscape() : c);
        }
        return string.toString();
    }

    private char restOfEscape() {
        char kind = next();
        if (kind == 'u') {
            return (char) HexFormat.fromHexDigits(new String(new char[] {next(), next(), next(), next()}));
        }
        int index = "\"\\/bfnrt".indexOf(kind);
        require(index >= 0);
        return "\"\\/\b\f\n\r\t".charAt(index);
    }

    private char next() {
        require(position < text.length());
        return text.charAt(position++);
    }

    private boolean accept(String token) {
        skipSpace();
        boolean found = text.startsWith(token, position);
        position += found ? token.length() : 0;
        return found;
    }

    private void skipSpace() {
        while (position < text.length() && " \t\r\n".indexOf(text.charAt(position)) >= 0) {
            position++;
        }
    }

    private void require(boolean condition) {
        if (!condition) {
            throw new IllegalArgumentException("invalid JSON at position " + position);
        }
    }
}
