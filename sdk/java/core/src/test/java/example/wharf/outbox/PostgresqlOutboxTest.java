package example.wharf.outbox;

import static org.assertj.core.api.Assertions.assertThat;

import example.wharf.support.Database;
import example.wharf.support.Peer;
import java.util.List;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.postgresql.ds.PGSimpleDataSource;

class PostgresqlOutboxTest extends OutboxCases {
    @Override
    Database startDatabase() throws Exception {
        return Database.postgresql();
    }

    @Override
    DataSource dataSource(String url) {
        PGSimpleDataSource postgresql = new PGSimpleDataSource();
        postgresql.setUrl(url);
        return postgresql;
    }

    @Test
    void pythonAndJavaRelayEachOthersRows() throws Exception {
        commit(outbox, List.of(job("java")));
        assertThat(Peer.PYTHON.run(node, "relay_and_enqueue", database.url(), queue))
                .isEqualTo("1");
        assertThat(outbox.flush(source)).isEqualTo(2);
        assertThat(submitted()).containsExactly("java", "named", "plain");
        assertThat(rows("error IS NULL")).containsExactly("foreign");
    }
}
