package example.wharf.spring.internal;

import example.wharf.NewJob;
import example.wharf.outbox.Outbox;
import example.wharf.outbox.Relay;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import javax.sql.DataSource;
import org.springframework.context.SmartLifecycle;
import org.springframework.jdbc.UncategorizedSQLException;
import org.springframework.jdbc.datasource.DataSourceUtils;

/** Writes to the outbox in Spring's current transaction, and runs its relay. */
final class TransactionalOutbox implements SmartLifecycle {
    private final Outbox outbox;
    private final DataSource dataSource;
    private final WharfProperties.OutboxProperties properties;
    private Relay relay;

    TransactionalOutbox(Outbox outbox, DataSource dataSource, WharfProperties.OutboxProperties properties) {
        this.outbox = outbox;
        this.dataSource = dataSource;
        this.properties = properties;
    }

    void createTable() throws SQLException {
        try (Connection connection = dataSource.getConnection();
                Statement statement = connection.createStatement()) {
            statement.execute(Outbox.schema(connection));
            if (!connection.getAutoCommit()) {
                connection.commit();
            }
        }
    }

    String enqueue(NewJob job) {
        if (!Transactions.isOpenOn(dataSource)) {
            throw new IllegalStateException(
                    "enqueue was called in a transaction that does not include the outbox's DataSource;"
                            + " use that DataSource's transaction manager, which must be a bean,"
                            + " or call WharfClient.submit to submit the job at once");
        }
        Connection connection = DataSourceUtils.getConnection(dataSource);
        try {
            return outbox.enqueue(connection, job);
        } catch (SQLException e) {
            throw new UncategorizedSQLException("cannot add the job to wharf_outbox", null, e);
        } finally {
            DataSourceUtils.releaseConnection(connection, dataSource);
        }
    }

    @Override
    public synchronized void start() {
        if (properties.relay() && relay == null) {
            relay = outbox.startRelay(dataSource, properties.poll());
        }
    }

    @Override
    public synchronized void stop() {
        if (relay != null) {
            relay.close();
            relay = null;
        }
    }

    @Override
    public synchronized boolean isRunning() {
        return relay != null;
    }

    /** The relay stops after the worker and the web server, which can still enqueue while they drain. */
    @Override
    public int getPhase() {
        return 0;
    }
}
