package example.wharf.outbox;

import static example.wharf.support.Conditions.until;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import example.wharf.NewJob;
import example.wharf.WharfClient;
import example.wharf.support.Database;
import example.wharf.testing.WharfExtension;
import example.wharf.testing.WharfNode;
import example.wharf.v1.ListPackagesRequest;
import example.wharf.v1.Package;
import example.wharf.v1.PackageServiceGrpc;
import java.io.IOException;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.stream.IntStream;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestInstance;
import org.junit.jupiter.api.extension.ExtendWith;

/** The tests that run on each database. */
@Tag("full")
@ExtendWith(WharfExtension.class)
@TestInstance(TestInstance.Lifecycle.PER_CLASS)
abstract class OutboxCases {
    Database database;
    DataSource source;
    WharfNode node;
    Outbox outbox;
    String queue;

    abstract Database startDatabase() throws Exception;

    abstract DataSource dataSource(String url) throws SQLException;

    @BeforeAll
    void start(WharfNode shared) throws Exception {
        node = shared;
        database = startDatabase();
        source = dataSource(database.url());
        outbox = new Outbox(node.client(), "shop");
    }

    @AfterAll
    void stop() throws IOException {
        database.close();
    }

    @BeforeEach
    void reset() throws SQLException {
        queue = "q-" + UUID.randomUUID();
        node.client().ensureQueue(queue);
        database.query("DROP TABLE IF EXISTS wharf_outbox");
        try (Connection connection = source.getConnection()) {
            database.query(Outbox.schema(connection));
        }
    }

    Connection begin() throws SQLException {
        Connection connection = source.getConnection();
        connection.setAutoCommit(false);
        return connection;
    }

    void commit(Outbox target, List<NewJob> jobs) throws SQLException {
        try (Connection connection = begin()) {
            for (NewJob job : jobs) {
                target.enqueue(connection, job);
            }
            connection.commit();
        }
    }

    NewJob job(String id) {
        return NewJob.of(queue, id).id(id);
    }

    List<String> submitted() {
        var request = ListPackagesRequest.newBuilder()
                .setQueue(queue)
                .setPageSize(1000)
                .build();
        return PackageServiceGrpc.newBlockingStub(node.client().channel())
                .listPackages(request)
                .getPackagesList()
                .stream()
                .map(Package::getId)
                .toList();
    }

    List<String> rows(String condition) throws SQLException {
        return database.query("SELECT package_id FROM wharf_outbox WHERE " + condition + " ORDER BY id");
    }

    @Test
    void onlyCommittedJobsAreSubmittedAndAnOpenTransactionDelaysNoOther() throws SQLException {
        try (Connection late = begin();
                Connection rolledBack = begin()) {
            outbox.enqueue(late, job("late"));
            outbox.enqueue(rolledBack, job("rolled-back"));
            commit(outbox, List.of(job("a"), job("b")));
            assertThat(outbox.flush(source)).isEqualTo(2);
            rolledBack.rollback();
            late.commit();
        }
        assertThat(outbox.flush(source)).isEqualTo(1);
        assertThat(submitted()).containsExactly("a", "b", "late");
        assertThat(rows("true")).isEmpty();
    }

    @Test
    void aConnectionWithoutATransactionIsRefused() throws SQLException {
        try (Connection connection = source.getConnection()) {
            assertThatThrownBy(() -> outbox.enqueue(connection, job("a"))).hasMessageContaining("auto-commit");
        }
    }

    @Test
    void concurrentRelaysKeepTheOrder() throws Exception {
        List<String> ids = IntStream.range(0, 350).mapToObj(Integer::toString).toList();
        commit(outbox, ids.stream().map(id -> job(id).group("g")).toList());
        try (Relay first = outbox.startRelay(source, Duration.ofMillis(10));
                Relay second = outbox.startRelay(source, Duration.ofMillis(10))) {
            until(() -> rows("true").isEmpty());
        }
        assertThat(submitted()).isEqualTo(ids);
    }

    @Test
    void aRejectedJobIsSetAsideAndARefusingQueueWaits() throws SQLException {
        String sealed = queue + "-sealed";
        node.client().ensureQueue(sealed);
        node.run("queue", "seal", sealed);
        commit(
                outbox,
                List.of(
                        NewJob.of(sealed, null).id("waits"),
                        NewJob.of(queue, new byte[2 << 20]).id("large"),
                        job("a"),
                        job("corrupt")));
        database.query("UPDATE wharf_outbox SET package = 'garbage' WHERE package_id = 'corrupt'");
        assertThat(outbox.flush(source)).isEqualTo(1);
        assertThat(rows("error IS NOT NULL")).containsExactly("large", "corrupt");
        assertThat(rows("error IS NULL")).containsExactly("waits");
        node.run("queue", "unseal", sealed);
        assertThat(outbox.flush(source)).isEqualTo(1);
    }

    @Test
    void theRowsOfAnotherApplicationStay() throws SQLException {
        Outbox other = new Outbox(node.client(), "büro");
        commit(other, List.of(job("theirs")));
        commit(outbox, List.of(job("ours")));
        assertThat(outbox.flush(source)).isEqualTo(1);
        assertThat(rows("error IS NULL")).containsExactly("theirs");
        assertThat(other.flush(source)).isEqualTo(1);
    }

    @Test
    void rowsSurviveAnOutageOfTheCluster() throws Exception {
        try (WharfClient down = WharfClient.builder()
                .environment(Map.of())
                .addr("127.0.0.1:" + Database.freePort())
                .build()) {
            Outbox cutOff = new Outbox(down, "shop");
            commit(cutOff, List.of(job("a")));
            assertThatThrownBy(() -> cutOff.flush(source)).hasMessageContaining("UNREACHABLE");
        }
        assertThat(outbox.flush(source)).isEqualTo(1);
    }

    @Test
    void onlyTheNamedJobOfThisApplicationIsWithdrawn() throws SQLException {
        commit(outbox, List.of(job("a"), job("A"), job("a")));
        commit(new Outbox(node.client(), "büro"), List.of(job("a")));
        try (Connection connection = source.getConnection()) {
            assertThat(outbox.withdraw(connection, queue, "a")).isTrue();
            assertThat(outbox.withdraw(connection, queue, "a")).isFalse();
        }
        assertThat(rows("true")).containsExactly("A", "a");
    }

    @Test
    void theAgeIsThatOfTheFirstRow() throws SQLException {
        try (Connection connection = source.getConnection()) {
            assertThat(Outbox.oldestAge(connection)).isZero();
            commit(outbox, List.of(job("old"), job("new")));
            database.query(
                    "UPDATE wharf_outbox SET created_at = created_at - interval '5' hour WHERE package_id = 'old'");
            assertThat(Outbox.oldestAge(connection).toHours()).isEqualTo(5);
        }
    }
}
