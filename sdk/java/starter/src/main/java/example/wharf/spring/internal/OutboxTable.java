package example.wharf.spring.internal;

import example.wharf.outbox.Outbox;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import javax.sql.DataSource;

/** Creates the table if asked. It is a bean of its own, so that it can wait for migrations that themselves depend on other beans. */
final class OutboxTable {
    OutboxTable(DataSource dataSource, boolean create) throws SQLException {
        if (!create) {
            return;
        }
        try (Connection connection = dataSource.getConnection();
                Statement statement = connection.createStatement()) {
            statement.execute(Outbox.schema(connection));
            if (!connection.getAutoCommit()) {
                connection.commit();
            }
        }
    }
}
