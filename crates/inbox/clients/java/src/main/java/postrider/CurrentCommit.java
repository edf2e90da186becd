package postrider;

import java.sql.Connection;
import java.sql.SQLException;
import javax.sql.DataSource;

/**
 * Lets the library's adapter report the steps of its commit, and have it proven before it runs any hooks. This goes
 * through the thread, because the application may have wrapped that adapter in one of its own.
 */
final class CurrentCommit {
    private static final ThreadLocal<Work> CURRENT = new ThreadLocal<>();

    /** The work of a processor's transaction. */
    interface Work extends Transactions.Work {
        /** The application's hooks run before the commit, so they get a handler's time limit. */
        void beforeHooks(Connection database);

        /** The application's hooks have run, and the commit or rollback is about to be sent. */
        void afterHooks(Connection database);

        /** Throws unless the server confirms the commit that was just made on a connection from this source. */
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

    /** Null unless this thread is in a transaction of a processor. */
    static Work get() {
        return CURRENT.get();
    }
}
