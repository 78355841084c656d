package example.wharf;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.fasterxml.jackson.annotation.JsonBackReference;
import com.fasterxml.jackson.annotation.JsonCreator;
import com.fasterxml.jackson.annotation.JsonIdentityInfo;
import com.fasterxml.jackson.annotation.JsonIgnore;
import com.fasterxml.jackson.annotation.JsonManagedReference;
import com.fasterxml.jackson.annotation.JsonProperty;
import com.fasterxml.jackson.annotation.JsonTypeInfo;
import com.fasterxml.jackson.annotation.JsonTypeName;
import com.fasterxml.jackson.annotation.ObjectIdGenerators;
import com.fasterxml.jackson.core.type.TypeReference;
import com.fasterxml.jackson.databind.PropertyNamingStrategies;
import com.fasterxml.jackson.databind.annotation.JsonNaming;
import example.wharf.testing.HandlerOutcome;
import example.wharf.testing.HandlerOutcome.Ending;
import example.wharf.testing.HandlerRunner;
import java.lang.reflect.Type;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Optional;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.Test;

/** Which types a handler can take, and what becomes of values that do not fit. None of it needs a server. */
class PayloadTest {
    /** What Lombok generates for a field isDryRun. */
    public static class Purge {
        private final boolean isDryRun;

        public Purge(long id, boolean isDryRun) {
            this.isDryRun = isDryRun;
        }

        public long getId() {
            return 7;
        }

        public boolean isDryRun() {
            return isDryRun;
        }
    }

    public static final class NamedPurge extends Purge {
        public NamedPurge(long id, @JsonProperty("dryRun") boolean isDryRun) {
            super(id, isDryRun);
        }
    }

    public static final class Login {
        @JsonProperty(access = JsonProperty.Access.WRITE_ONLY)
        public String password = "";

        public boolean isAnonymous() {
            return password.isEmpty();
        }
    }

    public static final class Legacy {
        public long cents;

        public void setEuros(long euros) {
            cents = 100 * euros;
        }

        @JsonProperty(access = JsonProperty.Access.READ_ONLY)
        public boolean isFree() {
            return cents == 0;
        }
    }

    public static class User {
        public String name = "ada";

        public void setPassword(String password) {}

        public String getDisplayName() {
            return "Dr " + name;
        }
    }

    public static final class DeclaredUser extends User {
        @Override
        @JsonProperty(access = JsonProperty.Access.READ_ONLY)
        public String getDisplayName() {
            return super.getDisplayName();
        }
    }

    @JsonIdentityInfo(generator = ObjectIdGenerators.IntSequenceGenerator.class)
    public static final class Node {
        @JsonManagedReference
        public List<Node> children = List.of();

        @JsonBackReference
        public Node parent;

        public boolean isLeaf() {
            return children.isEmpty();
        }
    }

    record Nested(Map<String, List<Optional<Purge>>> purges, Nested next) {}

    record Unsent(long id, @JsonIgnore Purge purge) {}

    @JsonTypeInfo(use = JsonTypeInfo.Id.NAME)
    sealed interface Command {}

    record Clean(Purge purge) implements Command {}

    @tools.jackson.databind.annotation.JsonNaming(
            tools.jackson.databind.PropertyNamingStrategies.SnakeCaseStrategy.class)
    record Invoice(long userId) {}

    record Price(@tools.jackson.databind.annotation.JsonSerialize(as = Number.class) Long cents) {}

    @tools.jackson.databind.annotation.JsonNaming(
            tools.jackson.databind.PropertyNamingStrategies.SnakeCaseStrategy.class)
    @JsonNaming(PropertyNamingStrategies.SnakeCaseStrategy.class)
    record SharedInvoice(long userId) {}

    @JobKind("event")
    @JsonTypeInfo(use = JsonTypeInfo.Id.NAME, property = "type")
    sealed interface Event {}

    sealed interface UserEvent extends Event {}

    @JsonTypeName("created")
    record Created(long id) implements UserEvent {}

    @JobKind("deleted")
    record Deleted(long id) implements Event {}

    @JobKind("open")
    interface Open {}

    record Opened() implements Open {}

    sealed interface Untyped {}

    record Only(long id) implements Untyped {}

    enum Channel {
        MAIL
    }

    enum Size {
        SMALL;

        @JsonCreator
        static Size of(String name) {
            return valueOf(name.toUpperCase(Locale.ROOT));
        }
    }

    record Notify(Channel channel, Map<Channel, Integer> limits, Size size, List<Event> events) {}

    public static final class Entity {
        private final Optional<List<String>> lines = Optional.empty();

        public List<String> getLines() {
            return lines.orElseThrow(() -> new IllegalStateException("no session"));
        }
    }

    private static final WharfClient CLIENT =
            WharfClient.builder().environment(Map.of()).build();

    @AfterAll
    static void close() {
        CLIENT.close();
    }

    private static void register(Type type) {
        CLIENT.newWorker().handle("q", "kind", type, (payload, context) -> null);
    }

    private static HandlerOutcome deliver(Object payload, Type type) {
        return new HandlerRunner().handle(NewJob.of("q", payload), type, (decoded, context) -> decoded.toString());
    }

    @Test
    void aTypeThatLosesAValueIsRefusedAtAnyDepth() {
        for (Type type : List.of(Purge.class, Nested.class, Command.class, new TypeReference<Purge[]>() {}.getType())) {
            assertThatThrownBy(() -> register(type))
                    .as(type.getTypeName())
                    .hasMessageContainingAll("Purge", "[dryRun]", "[isDryRun]", "@JsonProperty");
        }
        assertThatThrownBy(() -> deliver(new Purge(7, true), Purge.class)).hasMessageContaining("[isDryRun]");
    }

    @Test
    void keysThatAreNamedOrDeclaredAsOneWayAreAccepted() {
        assertThat(new HandlerRunner()
                        .handle(new NamedPurge(7, true), (purge, context) -> purge.isDryRun())
                        .result(Boolean.class))
                .isTrue();
        for (Object payload :
                List.of(new Login(), new Legacy(), new Node(), new Unsent(1, null), new SharedInvoice(1))) {
            assertThat(deliver(payload, payload.getClass()).ending()).isEqualTo(Ending.COMPLETED);
        }
    }

    @Test
    void theAdviceOfARefusalKeepsQueuedJobsRunning() {
        assertThatThrownBy(() -> register(User.class)).hasMessageContaining("@JsonProperty(access = READ_ONLY)");
        assertThatThrownBy(() -> register(Purge.class)).hasMessageContaining("@JsonProperty(\"dryRun\")");
        Map.of(new User(), new DeclaredUser(), new Purge(7, true), new NamedPurge(7, true))
                .forEach((queued, fixed) -> {
                    NewJob job = NewJob.of("q", queued).kind("kind");
                    assertThat(CLIENT.encode(NewJob.of("q", fixed)).getPayload())
                            .isEqualTo(CLIENT.encode(job).getPayload());
                    assertThat(new HandlerRunner()
                                    .handle(job, (Type) fixed.getClass(), (payload, context) -> null)
                                    .ending())
                            .isEqualTo(Ending.COMPLETED);
                });
    }

    @Test
    void anAnnotationOfJackson3IsRefused() {
        assertThatThrownBy(() -> register(Invoice.class))
                .hasMessageContainingAll("Invoice", "com.fasterxml.jackson.databind.annotation.JsonNaming");
        assertThatThrownBy(() -> register(Price.class)).hasMessageContainingAll("Price", "JsonSerialize");
    }

    @Test
    void aClassTakesTheKindOfItsSealedSupertype() {
        assertThat(List.of(new Created(1), new Deleted(1), new Opened()))
                .extracting(payload -> NewJob.of("q", payload).options().getKind())
                .containsExactly("event", "deleted", "");
        assertThat(deliver(new Created(1), Event.class).result(String.class)).isEqualTo("Created[id=1]");
    }

    @Test
    void aSealedTypeNeedsTypeInformation() {
        assertThatThrownBy(() -> register(Untyped.class)).hasMessageContainingAll("Untyped", "@JsonTypeInfo");
    }

    @Test
    void anUnknownConstantOrSubtypeWaitsForAnotherRelease() {
        for (Map<String, ?> payload : List.<Map<String, ?>>of(
                Map.of("channel", "SMS"),
                Map.of("limits", Map.of("SMS", 1)),
                Map.of("size", "large"),
                Map.of("events", List.of(Map.of("type", "renamed"))))) {
            assertThat(deliver(payload, Notify.class).ending())
                    .as("%s", payload)
                    .isEqualTo(Ending.SNOOZED);
        }
        assertThat(deliver("SMS", Channel.class).ending()).isEqualTo(Ending.SNOOZED);
        assertThat(new HandlerRunner()
                        .signal("channel", "SMS")
                        .handle(null, (nothing, context) -> context.waitSignal("channel", Channel.class))
                        .ending())
                .isEqualTo(Ending.SNOOZED);
    }

    @Test
    void aValueThatNoReleaseCouldReadFailsTheAttempt() {
        for (Map<String, ?> payload :
                List.<Map<String, ?>>of(Map.of("channel", List.of()), Map.of("events", List.of(Map.of("id", 1))))) {
            assertThat(deliver(payload, Notify.class).ending())
                    .as("%s", payload)
                    .isEqualTo(Ending.FAILED);
        }
    }

    @Test
    void aResultThatCannotBeEncodedIsNotRetried() {
        HandlerOutcome outcome = new HandlerRunner().handle(null, (nothing, context) -> new Entity());
        assertThat(outcome.ending()).isEqualTo(Ending.DEAD);
        assertThat(outcome.failure().orElseThrow()).hasMessageContainingAll("Entity", "no session");
    }
}
