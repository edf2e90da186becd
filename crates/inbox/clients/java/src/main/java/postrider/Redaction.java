package postrider;

import java.util.Arrays;
import java.util.Objects;
import java.util.Optional;
import java.util.stream.Stream;
import org.postgresql.util.PSQLException;
import org.postgresql.util.ServerErrorMessage;

/**
 * Keeps row data out of the errors that are stored, logged and traced. The driver adds the failing row to the server's
 * primary message, and the parameters if the statement was in a batch. Frameworks then quote the driver's text.
 */
final class Redaction {
    /** How deeply causes and suppressed errors are followed. They can form a cycle. */
    private static final int DEPTH = 10;

    /** Prints like the error that it replaces. */
    private static final class StandIn extends Exception {
        private static final long serialVersionUID = 1;

        private final String type;

        StandIn(Throwable error) {
            super(message(error));
            type = error.getClass().getName();
            setStackTrace(error.getStackTrace());
        }

        @Override
        public String toString() {
            return getMessage() == null ? type : type + ": " + getMessage();
        }
    }

    private Redaction() {}

    /** The error's message, or only the server's primary message if it quotes that. */
    static String message(Throwable error) {
        var text = error.getMessage();
        return primaryMessage(error).filter(primary -> text != null && text.contains(primary)).orElse(text);
    }

    /** The error itself, or a stand-in with the same stack and causes, but without row data. */
    static Throwable of(Throwable error) {
        return error == null ? null : of(error, DEPTH);
    }

    private static Throwable of(Throwable error, int depth) {
        if (Query.causes(error).flatMap(Redaction::withSuppressed).allMatch(it -> primaryMessage(it).isEmpty())) {
            return error;
        }
        var standIn = new StandIn(error);
        if (depth > 0) {
            standIn.initCause(error.getCause() == null ? null : of(error.getCause(), depth - 1));
            Arrays.stream(error.getSuppressed()).forEach(it -> standIn.addSuppressed(of(it, depth - 1)));
        }
        return standIn;
    }

    private static Stream<Throwable> withSuppressed(Throwable error) {
        return Stream.concat(Stream.of(error), Arrays.stream(error.getSuppressed()));
    }

    private static Optional<String> primaryMessage(Throwable error) {
        return Query.causes(error).map(it -> it instanceof PSQLException own ? own.getServerErrorMessage() : null)
                .filter(Objects::nonNull).map(ServerErrorMessage::getMessage).filter(Objects::nonNull).findFirst();
    }
}
