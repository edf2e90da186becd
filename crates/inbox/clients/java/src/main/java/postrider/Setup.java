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

    /** The last two settings end a statement whose client is gone. Servers on other systems refuse or log them. */
    static String forHandler(Options options) {
        long limit = options.handlerTimeout.toMillis() + MARGIN_MILLIS;
        return "set transaction read write; " + timeouts(options, limit)
                + ", case when version() ~ 'linux' then concat(set_config('tcp_user_timeout', '" + limit
                + "', true), set_config('client_connection_check_interval', '1000', true)) end;";
    }

    /** A transaction that needs no proof does not wait for standbys, so its commit has an ordinary deadline. */
    static String forCall(Options options, boolean needsProof) {
        return "set transaction isolation level read committed read write; " + timeouts(options, SHORT_IDLE_MILLIS)
                + (needsProof ? ";" : ", set_config('synchronous_commit', 'local', true);");
    }

    private static String timeouts(Options options, long idleMillis) {
        return "select set_config('statement_timeout', '" + options.statementTimeout().toMillis() + "', true),"
                + " set_config('lock_timeout', '0', true),"
                + " set_config('idle_in_transaction_session_timeout', '" + idleMillis + "', true)";
    }
}
