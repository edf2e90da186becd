package postrider;

import java.sql.Connection;

/** The work to do for a message. */
@FunctionalInterface
public interface Handler {
    /**
     * Writes through the given connection, and does not commit, roll back or close it.
     *
     * @param message a copy with a delivery tag of 0, in which text headers and those of a type that AMQP lacks are
     *     strings
     */
    void handle(Message message, Connection database) throws Exception;
}
