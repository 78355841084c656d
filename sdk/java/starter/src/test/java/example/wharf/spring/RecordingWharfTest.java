package example.wharf.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import example.wharf.NewJob;
import java.util.List;
import javax.sql.DataSource;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.context.ApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.test.annotation.DirtiesContext;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.annotation.Transactional;

/** An application's own test, with the properties of production and H2 as the database. */
@SpringBootTest(
        classes = {Applications.Base.class, RecordingWharfTest.Storage.class, TransactionTest.Users.class},
        properties = {"wharf.outbox.enabled=true", "wharf.outbox.create-table=true"})
@Import(RecordingWharf.class)
@DirtiesContext
class RecordingWharfTest {
    @EnableTransactionManagement
    static class Storage {
        @Bean
        DataSource dataSource() {
            return new DriverManagerDataSource("jdbc:h2:mem:shop");
        }

        @Bean
        PlatformTransactionManager transactionManager(DataSource source) {
            return new DataSourceTransactionManager(source);
        }
    }

    @Autowired
    RecordingWharf wharf;

    @Autowired
    TransactionTest.Users users;

    @BeforeEach
    void clear() {
        wharf.clear();
    }

    @Test
    void aRollbackDiscardsItsJobs() {
        users.signUp("committed", false);
        assertThatThrownBy(() -> users.signUp("rolled-back", true)).hasMessage("rolled back");
        assertThat(wharf.jobs()).extracting(job -> job.options().getId()).containsExactly("committed");
    }

    @Test
    @Transactional
    void aTransactionalTestSeesItsJobs() {
        wharf.enqueueAll(List.of(NewJob.of("mail", "a"), NewJob.of("other", "b"), NewJob.of("mail", "c")));
        assertThat(wharf.payloads("mail")).containsExactly("a", "c");
        assertThatThrownBy(() -> wharf.enqueue("mail", new Object())).hasMessageContaining("cannot encode");
    }

    @Test
    void aHandleNeverContactsTheCluster() {
        var kept = wharf.enqueue("mail", "a");
        wharf.enqueue("mail", "b").cancel("not needed");
        wharf.enqueue("mail", "c").cancelGracefully("not needed", null);
        assertThat(wharf.payloads("mail")).containsExactly("a");
        assertThatThrownBy(kept::await)
                .isInstanceOf(IllegalStateException.class)
                .hasMessageContaining("only recorded");
    }

    @Test
    void nothingIsStarted(@Autowired ApplicationContext context) {
        assertThat(context.getBeanDefinitionNames()).doesNotContain("wharfOutbox", "wharfHealthIndicator");
        assertThat(Thread.getAllStackTraces().keySet())
                .extracting(Thread::getName)
                .doesNotContain("wharf-worker", "wharf-relay");
    }
}
