package example.wharf.outbox;

import example.wharf.NewJob;
import example.wharf.WharfClient;
import example.wharf.internal.Protos;
import example.wharf.v1.NewPackage;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.time.Duration;
import java.util.Objects;
import javax.sql.DataSource;

/** Stores and relays the jobs for one cluster. It is thread-safe. */
public final class Outbox {
    private static final String INSERT =
            "INSERT INTO wharf_outbox (queue, package_id, package, created_at) VALUES (?, ?, ?, CURRENT_TIMESTAMP)";
    private static final int MAX_QUEUE_LENGTH = 401;
    private static final int MAX_ID_BYTES = 256;

    private final WharfClient client;
    private final Destination destination;

    /**
     * Returns the outbox of an application. A relay submits the rows that have its name or, if either name is empty, one of
     * its addresses. Applications can therefore share a table.
     */
    public Outbox(WharfClient client, String application) {
        this.client = client;
        this.destination = Destination.of(client, Objects.requireNonNull(application, "application"));
    }

    /** Returns the statement that creates the table in this connection's database, unless it exists. */
    public static String schema(Connection connection) throws SQLException {
        return Dialect.of(connection).schema;
    }

    /**
     * Adds a job to the connection's transaction, and returns its id. The client's interceptors run now, whereas a delay or
     * a TTL counts from the relay's submit.
     *
     * @throws IllegalStateException if the connection is in auto-commit mode, and so has no transaction
     */
    public String enqueue(Connection connection, NewJob job) throws SQLException {
        if (connection.getAutoCommit()) {
            throw new IllegalStateException(
                    "the connection is in auto-commit mode, so the job would not be part of a transaction");
        }
        NewPackage message = client.encode(job);
        if (message.getQueue().length() > MAX_QUEUE_LENGTH
                || message.getIdBytes().size() > MAX_ID_BYTES) {
            throw new IllegalArgumentException(
                    "a job's id has at most " + MAX_ID_BYTES + " bytes, and its queue's name " + MAX_QUEUE_LENGTH);
        }
        try (PreparedStatement insert = connection.prepareStatement(INSERT)) {
            insert.setString(1, Protos.canonical(message.getQueue()));
            insert.setString(2, message.getId());
            insert.setBytes(3, destination.mark().concat(message.toByteString()).toByteArray());
            insert.executeUpdate();
        }
        return message.getId();
    }

    /**
     * Starts a relay in its own thread. It uses one connection at a time, and looks for rows at this interval while it is
     * idle. Several relays take turns, so each group stays in order.
     */
    public Relay startRelay(DataSource dataSource, Duration poll) {
        if (poll.toMillis() < 1) {
            throw new IllegalArgumentException("the relay's poll interval must be at least 1 ms, not " + poll);
        }
        return Relay.start(new Forwarder(client, destination, dataSource), poll);
    }

    /** Submits the rows that can be submitted now, and returns their number. It fails if the database or the cluster is down. */
    public long flush(DataSource dataSource) throws SQLException {
        Forwarder forwarder = new Forwarder(client, destination, dataSource);
        boolean more = true;
        while (more) {
            more = forwarder.batch();
        }
        return forwarder.sent;
    }
}
