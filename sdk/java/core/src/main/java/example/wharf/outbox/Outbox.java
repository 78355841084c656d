package example.wharf.outbox;

import com.google.protobuf.ByteString;
import example.wharf.NewJob;
import example.wharf.WharfClient;
import example.wharf.internal.Protos;
import example.wharf.v1.NewPackage;
import java.io.IOException;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import javax.sql.DataSource;

/** Stores and relays the jobs for one cluster. It is thread-safe. */
public final class Outbox {
    private static final String INSERT =
            "INSERT INTO wharf_outbox (queue, package_id, package, created_at) VALUES (?, ?, ?, CURRENT_TIMESTAMP)";
    private static final String FIND =
            "SELECT id, queue, package_id, package FROM wharf_outbox WHERE queue = ? AND package_id = ?";
    private static final String OLDEST =
            "SELECT created_at, CURRENT_TIMESTAMP(6) FROM wharf_outbox ORDER BY id LIMIT 1";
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
        return enqueueAll(connection, List.of(job)).get(0);
    }

    /** Adds jobs like {@link #enqueue}, in one JDBC batch, and returns their ids. If one is invalid, it adds none. */
    public List<String> enqueueAll(Connection connection, List<NewJob> jobs) throws SQLException {
        if (connection.getAutoCommit()) {
            throw new IllegalStateException(
                    "the connection is in auto-commit mode, so the job would not be part of a transaction");
        }
        List<NewPackage> messages = jobs.stream().map(this::encode).toList();
        ByteString mark = destination.mark();
        try (PreparedStatement insert = connection.prepareStatement(INSERT)) {
            for (NewPackage message : messages) {
                insert.setString(1, Protos.canonical(message.getQueue()));
                insert.setString(2, message.getId());
                insert.setBytes(3, mark.concat(message.toByteString()).toByteArray());
                insert.addBatch();
            }
            insert.executeBatch();
        }
        return messages.stream().map(NewPackage::getId).toList();
    }

    private NewPackage encode(NewJob job) {
        NewPackage message = client.encode(job);
        if (message.getQueue().length() > MAX_QUEUE_LENGTH
                || message.getIdBytes().size() > MAX_ID_BYTES) {
            throw new IllegalArgumentException(
                    "a job's id has at most " + MAX_ID_BYTES + " bytes, and its queue's name " + MAX_QUEUE_LENGTH);
        }
        return message;
    }

    /**
     * Deletes this application's rows of a job in the connection's transaction, and returns whether there were any. It waits
     * for a relay that is submitting them. A relay that has failed can have submitted the job without deleting its row.
     */
    public boolean withdraw(Connection connection, String queue, String id) throws SQLException {
        List<Long> rows = new ArrayList<>();
        try (PreparedStatement select = connection.prepareStatement(FIND)) {
            select.setString(1, Protos.canonical(queue));
            select.setString(2, id);
            ResultSet found = select.executeQuery();
            while (found.next()) {
                // MariaDB's comparison ignores case.
                if (found.getString(2).equals(Protos.canonical(queue))
                        && found.getString(3).equals(id)
                        && destination.foreignMark(ByteString.copyFrom(found.getBytes(4))) == null) {
                    rows.add(found.getLong(1));
                }
            }
        } catch (IOException e) {
            throw new SQLException("the row of job " + queue + "/" + id + " cannot be decoded", e);
        }
        boolean deleted = false;
        for (long row : rows) {
            try (PreparedStatement delete = connection.prepareStatement("DELETE FROM wharf_outbox WHERE id = ?")) {
                delete.setLong(1, row);
                deleted |= delete.executeUpdate() > 0;
            }
        }
        return deleted;
    }

    /** Returns the age of the table's first row, whether it waits or was rejected, or zero if there is none. */
    public static Duration oldestAge(Connection connection) throws SQLException {
        try (PreparedStatement select = connection.prepareStatement(OLDEST);
                ResultSet found = select.executeQuery()) {
            return found.next()
                    ? Duration.between(
                            found.getTimestamp(1).toInstant(),
                            found.getTimestamp(2).toInstant())
                    : Duration.ZERO;
        }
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
