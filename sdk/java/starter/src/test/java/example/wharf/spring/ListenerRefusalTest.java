package example.wharf.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.fasterxml.jackson.annotation.JsonTypeInfo;
import com.fasterxml.jackson.databind.SerializationFeature;
import example.wharf.JobHandle;
import example.wharf.JobKind;
import example.wharf.NewJob;
import example.wharf.WharfClient;
import java.util.List;
import org.junit.jupiter.api.Test;

/** Listeners that stop the start, and the changes that let it succeed. None of it needs a server. */
class ListenerRefusalTest {
    @JobKind("event")
    @JsonTypeInfo(use = JsonTypeInfo.Id.NAME)
    sealed interface Event {}

    record Paid(long id) implements Event {}

    @JobKind("")
    record Refunded(long id) implements Event {}

    static class Events {
        @WharfListener(queue = "q")
        void on(Event event) {}
    }

    static class Payments {
        @WharfListener(queue = "q")
        void on(Paid paid) {}
    }

    static class Refunds {
        @WharfListener(queue = "q")
        void on(Refunded refunded) {}
    }

    record Forwarder(Wharf wharf) {
        @WharfListener(queue = "q")
        JobHandle forward(String text) {
            return wharf.enqueue("mail", text);
        }
    }

    static class EmptyBeans implements WharfClientCustomizer {
        @Override
        public void customize(WharfClient.Builder builder) {
            builder.objectMapper(WharfClient.newObjectMapper().disable(SerializationFeature.FAIL_ON_EMPTY_BEANS));
        }
    }

    private static void start(Class<?> first, Class<?> second) {
        Applications.run("127.0.0.1:1", List.of(RecordingWharf.class, first, second))
                .close();
    }

    @Test
    void aConflictOverAnInheritedKindNamesBothListenersAndTheFix() {
        for (Runnable start : List.<Runnable>of(
                () -> start(Events.class, Payments.class), () -> start(Payments.class, Events.class))) {
            assertThatThrownBy(start::run)
                    .cause()
                    .hasMessageContainingAll("Events.on", "Payments.on", "Paid inherits", "@JobKind(\"\")");
        }
        start(Events.class, Refunds.class);
        assertThat(NewJob.of("q", new Refunded(1)).options().getKind()).isEmpty();
    }

    @Test
    void aHandleIsAResultOnlyIfTheMapperCanWriteIt() {
        assertThatThrownBy(() -> start(Forwarder.class, Events.class))
                .cause()
                .hasMessageContainingAll("Forwarder.forward", "JobHandle");
        start(Forwarder.class, EmptyBeans.class);
    }
}
