package postrider;

import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Proxy;
import java.sql.Array;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.Set;
import java.util.regex.Pattern;
import org.postgresql.core.TransactionState;

/**
 * Finds out whether the handlers of a batch have sent only plain statements. Those can neither end a transaction nor
 * use a savepoint, so the library need not ask the server after each handler. It is thread-safe.
 */
final class PlainStatements {
    private static final Pattern COMMAND =
            Pattern.compile("(?i)[ \\t\\r\\n]*(?:select|insert|update|delete|merge|with)[ \\t\\r\\n]");
    /** Any other method of a connection may send a statement, or reveal the driver's connection. */
    private static final Set<String> CONNECTION_METHODS = Set.of("prepareStatement", "createStatement",
            "getAutoCommit", "isClosed", "isReadOnly", "getWarnings", "clearWarnings");
    private static final Set<String> TAKE_SQL =
            Set.of("prepareStatement", "execute", "executeQuery", "executeUpdate", "executeLargeUpdate", "addBatch");
    private static final Class<?>[] ROWS = {ResultSet.class};

    private volatile boolean isDisproved;

    /** Whether a text is certainly a single query or change of data. */
    static boolean isPlain(String sql) {
        return COMMAND.matcher(sql).lookingAt() && !sql.contains(";");
    }

    /** Records a call that a handler is about to make on its connection or on a statement. */
    void note(Object target, String method, Object[] arguments) {
        boolean isOpaque =
                target instanceof Connection ? !CONNECTION_METHODS.contains(method) : method.equals("unwrap");
        if (isOpaque || arguments != null && arguments[0] instanceof String sql && TAKE_SQL.contains(method)
                && !isPlain(sql)) {
            isDisproved = true;
        }
    }

    /** Returns a view of the rows that notices when the handler takes an object that leads to the connection. */
    Object observe(ResultSet rows) {
        return Proxy.newProxyInstance(PlainStatements.class.getClassLoader(), ROWS, (proxy, method, arguments) -> {
            var name = method.getName();
            try {
                var result = name.equals("equals") ? proxy == arguments[0] : method.invoke(rows, arguments);
                if (name.equals("getStatement") || result instanceof ResultSet || result instanceof Array) {
                    isDisproved = true;
                }
                return result;
            } catch (InvocationTargetException error) {
                throw error.getCause();
            }
        });
    }

    /** Whether the transaction is certainly still the library's, and can go on. It sends no statement. */
    boolean provesIntact(Connection database) throws SQLException {
        var driver = isDisproved ? null : WatchedConnection.driverOf(database);
        return driver != null && !driver.isClosed() && driver.getTransactionState() == TransactionState.OPEN;
    }
}
