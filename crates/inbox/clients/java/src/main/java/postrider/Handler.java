package postrider;

import java.sql.Connection;

/** The work to do for a message. */
@FunctionalInterface
public interface Handler {
    /** Writes through the given connection, and does not commit, roll back or close it. */
    void handle(Message message, Connection database) throws Exception;
}
