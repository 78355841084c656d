package example.wharf.internal;

import static org.assertj.core.api.Assertions.assertThat;

import java.io.IOException;
import java.util.List;
import org.junit.jupiter.api.Test;

class CodecTest {
    public record Derived(long amount, List<Derived> parts) {
        public boolean isLarge() {
            return amount > 100;
        }

        public List<String> getTags() {
            return List.of("tag");
        }
    }

    public static final class Immutable {
        private final String name;
        private final Single user;

        public Immutable(String name, Single user) {
            this.name = name;
            this.user = user;
        }

        public String getName() {
            return name;
        }

        public Single getUser() {
            return user;
        }
    }

    public static final class Single {
        private final long id;

        public Single(long id) {
            this.id = id;
        }

        public long getId() {
            return id;
        }
    }

    private static void assertRoundTrip(Object value) throws IOException {
        Codec codec = new Codec(Codec.newMapper());
        Object decoded = codec.decode(codec.encode(value), codec.type(value.getClass()), true);
        assertThat(decoded).usingRecursiveComparison().isEqualTo(value);
    }

    @Test
    void theKeysThatAClassWritesAreKnown() throws IOException {
        assertRoundTrip(new Derived(500, List.of(new Derived(1, List.of()))));
    }

    @Test
    void aClassNeedsOnlyAnAllArgumentsConstructor() throws IOException {
        assertRoundTrip(new Immutable("ada", new Single(7)));
    }
}
