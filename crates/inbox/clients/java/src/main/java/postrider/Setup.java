package postrider;

/**
 * The statements with which a transaction begins. They override the role's defaults, locally so that a pooler can be
 * used. The libraries of all languages make the same settings, which are in crates/inbox/tests/deadlines.json.
 */
final class Setup {
    /** The server waits this much longer than the library, so that it acts only if the process is frozen or lost. */
    private static final int MARGIN_MILLIS = 2000;
    /** If the connection of a short call dies before the commit, the server must release the locks by itself. */
    private static final int SHORT_IDLE_MILLIS = 20_000;

    private Setup() {}

    /** The claim makes the other settings. Its own statement timeout would otherwise be the role's. */
    static String forHandler(boolean begins, long statementMillis) {
        return (begins ? "begin" : "set transaction") + " read write; set local statement_timeout = " + statementMillis
                + ";";
    }

    /** For how long the server lets a handler's transaction wait for its client. */
    static long idleMillis(Options options) {
        return options.handlerTimeout.toMillis() + MARGIN_MILLIS;
    }

    /** A transaction that needs no proof does not wait for standbys, so its commit has an ordinary deadline. */
    static String forCall(Options options, boolean needsProof) {
        return "set transaction isolation level read committed read write;"
                + " select set_config('statement_timeout', '" + options.statementTimeout().toMillis() + "', true),"
                + " set_config('lock_timeout', '0', true),"
                + " set_config('idle_in_transaction_session_timeout', '" + SHORT_IDLE_MILLIS + "', true)"
                + (needsProof ? ";" : ", set_config('synchronous_commit', 'local', true);");
    }
}
