package example.wharf.outbox;

import example.wharf.support.Database;
import java.sql.SQLException;
import javax.sql.DataSource;
import org.mariadb.jdbc.MariaDbDataSource;

class MariadbOutboxTest extends OutboxCases {
    @Override
    Database startDatabase() throws Exception {
        return Database.mariadb();
    }

    @Override
    DataSource dataSource(String url) throws SQLException {
        return new MariaDbDataSource(url);
    }
}
