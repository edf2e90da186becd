package postrider;

import java.sql.Connection;
import java.sql.SQLException;
import javax.sql.DataSource;

/**
 * Lets the library's adapter have its commit proven before it runs any hooks. This goes through the thread, because
 * the application may have wrapped that adapter in one of its own.
 */
final class CurrentCommit {
    private static final ThreadLocal<Work> CURRENT = new ThreadLocal<>();

    /** The work of a processor's transaction. */
    interface Work extends Transactions.Work {
        void confirm(Connection database, DataSource source) throws SQLException;
    }

    private CurrentCommit() {}

    static void run(Transactions transactions, Work work) throws Exception {
        var outer = CURRENT.get();
        CURRENT.set(work);
        try {
            transactions.run(work);
        } finally {
            CURRENT.set(outer);
        }
    }

    /**
     * Throws unless the server confirms the commit that was just made on a connection from this source. It does nothing
     * if the transaction was not that of a processor.
     */
    static void confirm(Connection database, DataSource source) throws SQLException {
        var work = CURRENT.get();
        if (work != null) {
            work.confirm(database, source);
        }
    }
}
