package example.wharf.spring;

import static example.wharf.support.Conditions.until;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.google.protobuf.Any;
import com.google.protobuf.Duration;
import com.google.rpc.Code;
import com.google.rpc.ErrorInfo;
import com.google.rpc.RetryInfo;
import com.google.rpc.Status;
import com.zaxxer.hikari.HikariDataSource;
import example.wharf.JobHandle;
import example.wharf.NewJob;
import example.wharf.WharfClient;
import example.wharf.outbox.Outbox;
import example.wharf.support.Database;
import example.wharf.testing.WharfExtension;
import example.wharf.testing.WharfNode;
import example.wharf.v1.PackageServiceGrpc;
import example.wharf.v1.State;
import example.wharf.v1.SubmitRequest;
import example.wharf.v1.SubmitResponse;
import io.grpc.Server;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.protobuf.StatusProto;
import io.grpc.stub.StreamObserver;
import io.micrometer.core.instrument.binder.MeterBinder;
import io.micrometer.core.instrument.simple.SimpleMeterRegistry;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.sql.SQLException;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.sql.init.dependency.AbstractBeansOfTypeDatabaseInitializerDetector;
import org.springframework.boot.sql.init.dependency.DatabaseInitializationDependencyConfigurer;
import org.springframework.context.ApplicationContext;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.context.annotation.Primary;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.event.TransactionalEventListener;
import org.springframework.transaction.support.TransactionTemplate;

/** The outbox in an application whose pool has one connection. */
@Tag("full")
@ExtendWith(WharfExtension.class)
class OutboxTest {
    @EnableTransactionManagement
    static class Storage {
        @Bean
        HikariDataSource pool(@Value("${auto-commit:true}") boolean autoCommit) {
            HikariDataSource source = new HikariDataSource();
            source.setJdbcUrl(database.url());
            source.setAutoCommit(autoCommit);
            source.setMaximumPoolSize(1);
            return source;
        }

        @Bean
        PlatformTransactionManager transactionManager(DataSource source) {
            return new DataSourceTransactionManager(source);
        }
    }

    record SignUps(Wharf wharf) {}

    static class Events {
        private final Wharf wharf;

        Events(Wharf wharf) {
            this.wharf = wharf;
        }

        @TransactionalEventListener
        void committed(NewJob job) {
            wharf.enqueue(job);
            wharf.enqueueAll(List.of(job.id("b"), job.id("c")));
        }
    }

    /** Stands for Flyway, which refuses a schema that has tables. */
    @Import(DatabaseInitializationDependencyConfigurer.class)
    static class Migration {
        final List<String> found = database.query("SELECT tablename FROM pg_tables WHERE schemaname = 'public'");

        Migration() throws SQLException {}
    }

    static class MigrationDetector extends AbstractBeansOfTypeDatabaseInitializerDetector {
        @Override
        protected Set<Class<?>> getDatabaseInitializerBeanTypes() {
            return Set.of(Migration.class);
        }
    }

    static class Tenants {
        static final ThreadLocal<String> CURRENT = new ThreadLocal<>();

        /** Each tenant has a schema of its own. */
        private static DataSource schema(String name) throws SQLException {
            database.query("CREATE SCHEMA IF NOT EXISTS " + name);
            var source = new DriverManagerDataSource(database.url());
            source.setSchema(name);
            return source;
        }

        @Bean
        @Primary
        DataSource routing(HikariDataSource pool) throws SQLException {
            var routing = new AbstractRoutingDataSource() {
                @Override
                protected Object determineCurrentLookupKey() {
                    return CURRENT.get();
                }
            };
            routing.setTargetDataSources(Map.of("acme", schema("acme"), "globex", schema("globex")));
            routing.setDefaultTargetDataSource(pool);
            routing.afterPropertiesSet();
            return new LazyConnectionDataSourceProxy(routing);
        }
    }

    private static Database database;
    private static WharfNode node;
    private final String queue = "q-" + UUID.randomUUID();

    @BeforeAll
    static void start(WharfNode shared) throws Exception {
        node = shared;
        database = Database.postgresql();
    }

    @AfterAll
    static void stop() throws IOException {
        database.close();
    }

    @BeforeEach
    void reset() throws SQLException {
        node.client().ensureQueue(queue);
        database.query("DROP TABLE IF EXISTS wharf_outbox");
    }

    private static ConfigurableApplicationContext run(String addr, List<Class<?>> beans, String... properties) {
        return Applications.run(
                addr,
                beans,
                ("wharf.outbox.enabled=true wharf.outbox.create-table=true " + String.join(" ", properties))
                        .split(" ", 0));
    }

    private static TransactionTemplate transaction(ApplicationContext context) {
        return new TransactionTemplate(context.getBean(PlatformTransactionManager.class));
    }

    private static List<String> rows() throws SQLException {
        return database.query("SELECT package_id FROM wharf_outbox ORDER BY id");
    }

    private NewJob job(String id) {
        return NewJob.of(queue, null).id(id);
    }

    @ParameterizedTest
    @CsvSource({"true, false", "false, false", "true, true"})
    void afterACommitAnOutageSendsJobsToTheOutbox(boolean autoCommit, boolean readOnly) throws Exception {
        try (var context = run(
                "127.0.0.1:" + Database.freePort(),
                List.of(Storage.class, Events.class),
                "wharf.timeout=200ms",
                "wharf.outbox.relay=false",
                "auto-commit=" + autoCommit)) {
            TransactionTemplate transaction = transaction(context);
            transaction.setReadOnly(readOnly);
            transaction.executeWithoutResult(status -> context.publishEvent(job("a")));
            assertThat(rows()).containsExactly("a", "b", "c");
            assertThat(new Outbox(node.client(), "shop").flush(context.getBean(DataSource.class)))
                    .isEqualTo(3);
        }
    }

    /** Starts a node that refuses every submit for longer than a client waits, so the client gives up at once. */
    private static Server leaderless() throws IOException {
        Status refusal = Status.newBuilder()
                .setCode(Code.UNAVAILABLE_VALUE)
                .addDetails(Any.pack(ErrorInfo.newBuilder()
                        .setDomain("wharf")
                        .setReason("NO_LEADER")
                        .build()))
                .addDetails(Any.pack(RetryInfo.newBuilder()
                        .setRetryDelay(Duration.newBuilder().setSeconds(3600))
                        .build()))
                .build();
        return NettyServerBuilder.forAddress(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0))
                .addService(new PackageServiceGrpc.PackageServiceImplBase() {
                    @Override
                    public void submit(SubmitRequest request, StreamObserver<SubmitResponse> response) {
                        response.onError(StatusProto.toStatusRuntimeException(refusal));
                    }
                })
                .build()
                .start();
    }

    @Test
    void outsideATransactionTheCallerSeesAnOutage() throws Exception {
        Server down = leaderless();
        try (var context = run("127.0.0.1:" + down.getPort(), List.of(Storage.class), "wharf.outbox.relay=false")) {
            Wharf wharf = context.getBean(Wharf.class);
            transaction(context).executeWithoutResult(status -> wharf.enqueue(job("inside")));
            assertThatThrownBy(() -> wharf.enqueue(job("outside"))).hasMessageContaining("NO_LEADER");
            assertThat(rows()).containsExactly("inside");
        } finally {
            down.shutdownNow();
        }
    }

    @Test
    void afterACommitOnlyAnOutageUsesTheOutbox() throws Exception {
        try (var context = run(node.addr(), List.of(Storage.class, Events.class), "wharf.outbox.relay=false")) {
            transaction(context).executeWithoutResult(status -> context.publishEvent(job("a")));
            transaction(context).executeWithoutResult(status -> context.publishEvent(job("a").priority(9)));
            assertThat(node.client().job(queue, "a").get().getState()).isEqualTo(State.READY);
            assertThat(rows()).isEmpty();
        }
    }

    @Test
    void severalJobsAreEnqueuedWithTheirTransaction() throws Exception {
        try (var context = run(node.addr(), List.of(Storage.class), "wharf.outbox.relay=false")) {
            Wharf wharf = context.getBean(Wharf.class);
            transaction(context).executeWithoutResult(status -> {
                wharf.enqueueAll(List.of(job("x"), job("y")));
                status.setRollbackOnly();
            });
            transaction(context).executeWithoutResult(status -> {
                assertThatThrownBy(() -> wharf.enqueueAll(List.of(job("z"), NewJob.of(queue, new Object()))))
                        .hasMessageContaining("cannot encode");
                assertThat(wharf.enqueueAll(List.of(job("a"), job("b"))))
                        .extracting(JobHandle::id)
                        .containsExactly("a", "b");
            });
            assertThat(wharf.enqueueAll(List.of(job("c"))).get(0).get().getState())
                    .isEqualTo(State.READY);
            assertThat(rows()).containsExactly("a", "b");
        }
    }

    @Test
    void theTableIsCreatedAfterTheMigrations() throws Exception {
        for (String lazy : List.of("false", "true")) {
            reset();
            try (var context = run(
                    node.addr(),
                    List.of(SignUps.class, Storage.class, Migration.class),
                    "spring.main.lazy-initialization=" + lazy)) {
                assertThat(context.getBean(Migration.class).found).isEmpty();
                assertThat(rows()).isEmpty();
            }
        }
    }

    @Test
    void aRoutingDataSourceNeedsItsTargets() {
        List<Class<?>> beans = List.of(Tenants.class, Storage.class);
        for (String targets : List.of("", "acme,initech")) {
            assertThatThrownBy(() -> run(node.addr(), beans, "wharf.outbox.targets=" + targets))
                    .rootCause()
                    .hasMessageContainingAll("wharf.outbox.targets", "[acme, default, globex]");
        }
        assertThatThrownBy(() -> run(node.addr(), List.of(Storage.class), "wharf.outbox.targets=acme"))
                .rootCause()
                .hasMessageContaining("not a routing one");
        run(node.addr(), beans, "wharf.outbox.relay=false").close();
    }

    @Test
    void eachNamedTargetIsRelayedAndNoOtherIsWritten() throws Exception {
        try (var context =
                run(node.addr(), List.of(Tenants.class, Storage.class), "wharf.outbox.targets=acme,default")) {
            Consumer<String> enqueue = tenant -> {
                Tenants.CURRENT.set(tenant);
                transaction(context)
                        .execute(status -> context.getBean(Wharf.class).enqueue(job(tenant)));
            };
            enqueue.accept("acme");
            enqueue.accept("other");
            assertThatThrownBy(() -> enqueue.accept("globex")).hasMessageContaining("wharf.outbox.targets");
            until(() -> rows().isEmpty()
                    && database.query("SELECT id FROM acme.wharf_outbox").isEmpty());
            for (String id : List.of("acme", "other")) {
                assertThat(node.client().job(queue, id).get().getState()).isEqualTo(State.READY);
            }
        } finally {
            Tenants.CURRENT.remove();
        }
    }

    @Test
    void aJobCanBeCancelledInTheOutbox() throws Exception {
        try (var context = run(node.addr(), List.of(Storage.class), "wharf.outbox.relay=false")) {
            Wharf wharf = context.getBean(Wharf.class);
            JobHandle handle = transaction(context).execute(status -> {
                wharf.enqueue(job("uncommitted")).cancel("");
                wharf.enqueue(job("graceful"));
                wharf.enqueue(job("kept"));
                wharf.enqueue(NewJob.of("other", null).id("committed"));
                return wharf.enqueue(job("committed"));
            });
            handle.cancel("");
            context.getBean(WharfClient.class).job(queue, "graceful").cancelGracefully("", null);
            assertThat(rows()).containsExactly("kept", "committed");
            assertThatThrownBy(() -> handle.cancel("")).hasMessageContaining("PACKAGE_NOT_FOUND");
        }
    }

    @Test
    void theAgeOfTheOldestRowIsAMetric() throws Exception {
        try (var context = run(node.addr(), List.of(Storage.class), "wharf.outbox.relay=false")) {
            var meters = new SimpleMeterRegistry();
            context.getBeansOfType(MeterBinder.class).values().forEach(binder -> binder.bindTo(meters));
            var age = meters.get("wharf.outbox.oldest.age").timeGauge();
            assertThat(age.value()).isZero();
            for (String id : List.of("old", "new")) {
                transaction(context)
                        .execute(status -> context.getBean(Wharf.class).enqueue(job(id)));
            }
            database.query("UPDATE wharf_outbox SET created_at = now() - interval '1 day' WHERE package_id = 'old'");
            assertThat(Math.round(age.value(TimeUnit.DAYS))).isEqualTo(1);
        }
    }

    @Test
    void healthIsDownOnceTheRelayHasEnded() throws Exception {
        try (var context = run(node.addr(), List.of(Storage.class))) {
            until(() -> ListenerTest.health(context).startsWith("UP"));
            for (Thread thread : Thread.getAllStackTraces().keySet()) {
                if (thread.getName().equals("wharf-relay")) {
                    thread.interrupt();
                    thread.join();
                }
            }
            assertThat(ListenerTest.health(context)).startsWith("DOWN").contains("relay");
        }
    }
}
