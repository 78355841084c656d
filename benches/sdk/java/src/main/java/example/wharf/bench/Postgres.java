package example.wharf.bench;

import com.zaxxer.hikari.HikariDataSource;
import example.wharf.support.Database;
import java.io.IOException;
import java.sql.SQLException;
import java.sql.Statement;

/** A PostgreSQL server that flushes every commit, with a connection for each of a worker's threads. */
final class Postgres implements AutoCloseable {
    private static final int CONNECTIONS = Compare.THREADS + 10;

    final Database server = Database.postgresql("--shared_buffers=1GB", "--max_connections=" + (CONNECTIONS + 10));
    final HikariDataSource pool = new HikariDataSource();

    Postgres() throws Exception {
        pool.setJdbcUrl(server.url() + "&reWriteBatchedInserts=true");
        pool.setMaximumPoolSize(CONNECTIONS);
    }

    boolean isEmpty(String query) throws SQLException {
        try (var connection = pool.getConnection();
                Statement statement = connection.createStatement()) {
            return !statement.executeQuery(query + " LIMIT 1").next();
        }
    }

    @Override
    public void close() throws IOException {
        pool.close();
        server.close();
    }
}
