package example.wharf.outbox;

import com.google.protobuf.ByteString;
import com.google.protobuf.UnsafeByteOperations;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.stream.Collectors;

/** The transaction of one batch. Closing it rolls back what is not committed, and restores the connection's settings. */
final class Claim implements AutoCloseable {
    private static final int BATCH_ROWS = 100;
    private static final int BATCH_BYTES = 4 << 20;

    private final Connection connection;
    private final Dialect dialect;
    private final boolean autoCommit;
    private boolean limited;

    Claim(Connection connection) throws SQLException {
        this.connection = connection;
        this.dialect = Dialect.of(connection);
        this.autoCommit = connection.getAutoCommit();
        connection.setAutoCommit(false);
    }

    /**
     * Returns the oldest rows that have no error, apart from those of these queues and marks. It locks none, because the limit
     * on locks does not apply while a database waits to send a result.
     */
    List<Row> read(Collection<String> blockedQueues, Collection<ByteString> foreignMarks) throws SQLException {
        execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED");
        String query = "SELECT id, queue, length(package) FROM wharf_outbox WHERE error IS NULL"
                + (" AND " + dialect.otherQueue).repeat(blockedQueues.size())
                + " AND substr(package, 1, ?) <> ?".repeat(foreignMarks.size())
                + " ORDER BY id LIMIT " + BATCH_ROWS;
        List<Row> rows = new ArrayList<>();
        try (PreparedStatement select = connection.prepareStatement(query)) {
            int parameter = 1;
            for (String queue : blockedQueues) {
                select.setString(parameter++, queue);
            }
            for (ByteString mark : foreignMarks) {
                select.setInt(parameter++, mark.size());
                select.setBytes(parameter++, mark.toByteArray());
            }
            try (ResultSet found = select.executeQuery()) {
                long bytes = 0;
                while (found.next()) {
                    bytes += found.getLong(3);
                    if (rows.isEmpty() || bytes <= BATCH_BYTES) { // The first row is read whatever its size.
                        rows.add(new Row(found.getLong(1), found.getString(2)));
                    }
                }
            }
        }
        return rows.isEmpty() ? rows : withData(rows);
    }

    private List<Row> withData(List<Row> rows) throws SQLException {
        Map<Long, Row> byId = rows.stream().collect(Collectors.toMap(row -> row.id, row -> row));
        String ids = byId.keySet().stream().map(String::valueOf).collect(Collectors.joining(","));
        try (Statement select = connection.createStatement();
                ResultSet found =
                        select.executeQuery("SELECT id, package FROM wharf_outbox WHERE id IN (" + ids + ")")) {
            while (found.next()) {
                byId.get(found.getLong(1)).data = UnsafeByteOperations.unsafeWrap(found.getBytes(2));
            }
        }
        return rows;
    }

    /** Waits for other relays instead of skipping their rows, and returns the rows that those have not settled. */
    List<Row> lock(List<Row> rows) throws SQLException {
        execute(dialect.limitLocks);
        limited = true;
        Set<Long> locked = new HashSet<>();
        for (String ids : dialect.idLists(rows)) {
            try (Statement select = connection.createStatement();
                    ResultSet found = select.executeQuery("SELECT id FROM wharf_outbox WHERE error IS NULL AND id IN ("
                            + ids + ") ORDER BY id FOR UPDATE")) {
                while (found.next()) {
                    locked.add(found.getLong(1));
                }
            }
        }
        return rows.stream()
                .filter(row -> locked.contains(row.id) && row.data != null)
                .toList();
    }

    /** Any statement restarts the limit on the locks. */
    void renew() throws SQLException {
        execute("SELECT 1");
    }

    /** Stores the outcomes of the rows, and commits. */
    void settle(List<Row> rows) throws SQLException {
        for (Row row : rows) {
            if (row.rejection != null) {
                Relay.LOG.error(
                        "row {} of wharf_outbox was rejected; set its error to NULL to retry it: {}",
                        row.id,
                        row.rejection);
                try (PreparedStatement update =
                        connection.prepareStatement("UPDATE wharf_outbox SET error = ? WHERE id = ?")) {
                    update.setString(1, row.rejection.replace("\0", ""));
                    update.setLong(2, row.id);
                    update.executeUpdate();
                }
            }
        }
        for (String ids : dialect.idLists(rows.stream().filter(row -> row.sent).toList())) {
            execute("DELETE FROM wharf_outbox WHERE id IN (" + ids + ")");
        }
        connection.commit();
    }

    private void execute(String sql) throws SQLException {
        try (Statement statement = connection.createStatement()) {
            statement.execute(sql);
        }
    }

    @Override
    public void close() throws SQLException {
        connection.rollback();
        if (limited && !dialect.restore.isEmpty()) {
            execute(dialect.restore);
        }
        connection.setAutoCommit(autoCommit);
    }
}
