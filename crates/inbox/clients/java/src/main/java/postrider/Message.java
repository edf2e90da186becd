package postrider;

import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.Map;

/** A delivered message. The inbox identifies it by its id and compares copies by their body. */
public record Message(String id, String type, Map<String, Object> headers, byte[] body) {
    /** A message without a type or headers. */
    public Message(String id, byte[] body) {
        this(id, "", Map.of(), body);
    }

    String validId() {
        // The AMQP client replaces invalid UTF-8 with U+FFFD, which could make different ids equal.
        if (id == null || id.isEmpty() || id.contains("\0") || id.contains("\uFFFD")) {
            throw RejectedException.poison("the message id is missing or is not valid text");
        }
        return id;
    }

    byte[] hash() {
        try {
            return MessageDigest.getInstance("SHA-256").digest(body);
        } catch (NoSuchAlgorithmException error) {
            throw new AssertionError("every Java platform has SHA-256", error);
        }
    }
}
