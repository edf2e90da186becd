package postrider;

import java.sql.Connection;

/** Opens the transactions in which messages are handled. Several threads use it at once. */
@FunctionalInterface
public interface Transactions {
    /**
     * Calls the work with the connection of a new transaction, and commits unless it throws. Before the library
     * acknowledges a message, it calls this again to ask PostgreSQL whether that transaction was committed.
     */
    void run(Work work) throws Exception;

    /**
     * Called in the transaction of a batch, between two handlers. An ORM should write its pending changes and empty
     * its cache here. An exception is a failure of the preceding handler.
     */
    default void betweenHandlers() throws Exception {}

    /** The claim and the handler. */
    @FunctionalInterface
    interface Work {
        /** Runs in the transaction of the given connection. */
        void run(Connection database) throws Exception;
    }
}
