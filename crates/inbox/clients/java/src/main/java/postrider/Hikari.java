package postrider;

import java.sql.SQLException;
import javax.sql.DataSource;

/** Uses HikariCP without depending on it. JDBC has no call that renews the connections of a pool. */
final class Hikari {
    private Hikari() {}

    /** Makes the pool replace its idle connections now, and the others when they are returned. */
    static void evictConnections(DataSource source) {
        try {
            var type = Class.forName("com.zaxxer.hikari.HikariDataSource", false, source.getClass().getClassLoader());
            var getter = type.getMethod("getHikariPoolMXBean");
            getter.getReturnType().getMethod("softEvictConnections").invoke(getter.invoke(source.unwrap(type)));
        } catch (ReflectiveOperationException | SQLException | RuntimeException otherPool) {
            // The connections of another pool are validated and discarded one by one.
        }
    }
}
