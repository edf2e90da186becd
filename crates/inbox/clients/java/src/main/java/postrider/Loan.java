package postrider;

import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.locks.ReadWriteLock;
import java.util.concurrent.locks.ReentrantReadWriteLock;
import org.postgresql.PGConnection;
import org.postgresql.PGStatement;

/**
 * A handler's view of a connection. It and its statements stop working when the handler has returned. Otherwise a
 * thread that outlives the handler would write in the transaction of another message.
 */
final class Loan implements AutoCloseable {
    private final ReadWriteLock lock = new ReentrantReadWriteLock();
    private final Connection connection;
    /** The open statements that fetch their rows in portions. A late fetch would abort another transaction. */
    private final Set<Statement> cursors = ConcurrentHashMap.newKeySet();
    private final PlainStatements observer;
    private boolean returned;

    /** The observer, which may be null, is told of each call. */
    Loan(Connection database, PlainStatements observer) {
        this.observer = observer;
        connection = (Connection) view(database, Connection.class);
    }

    Connection connection() {
        return connection;
    }

    /** Waits for a statement that is running, refuses all later ones, and closes the cursors. */
    @Override
    public void close() throws SQLException {
        lock.writeLock().lock();
        returned = true;
        lock.writeLock().unlock();
        if (!cursors.isEmpty()) {
            Cleanup.runAll(cursors.stream().<Cleanup.Step<SQLException>>map(cursor -> cursor::close).toList());
        }
    }

    private Object view(Object target, Class<?> type) {
        var extension = type == Connection.class ? PGConnection.class : PGStatement.class;
        var types = extension.isInstance(target) ? new Class<?>[] {type, extension} : new Class<?>[] {type};
        return Proxy.newProxyInstance(Loan.class.getClassLoader(), types,
                (proxy, method, arguments) -> method.getName().equals("equals") ? proxy == arguments[0]
                        : call(target, method, arguments));
    }

    private Object call(Object target, Method method, Object[] arguments) throws Throwable {
        lock.readLock().lock();
        try {
            if (returned && method.getDeclaringClass() != Object.class) {
                return switch (method.getName()) {
                    case "close" -> target instanceof Statement ? method.invoke(target) : null;
                    case "isClosed" -> true;
                    default -> throw new SQLException(
                            "the handler has returned, so its database connection can no longer be used", "08003");
                };
            }
            if (observer != null) {
                observer.note(target, method.getName(), arguments);
            }
            var result = method.invoke(target, arguments);
            if (method.getName().startsWith("execute")) {
                if (target instanceof Statement statement && statement.getFetchSize() > 0) {
                    cursors.add(statement);
                }
            } else if (method.getName().equals("close")) {
                cursors.remove(target);
            }
            var type = method.getReturnType();
            if (type == Connection.class) {
                return connection;
            } else if (observer != null && result instanceof ResultSet rows) {
                return observer.observe(rows);
            }
            return Statement.class.isAssignableFrom(type) ? view(result, type) : result;
        } catch (InvocationTargetException error) {
            throw error.getCause();
        } finally {
            lock.readLock().unlock();
        }
    }
}
