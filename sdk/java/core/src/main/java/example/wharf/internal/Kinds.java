package example.wharf.internal;

import example.wharf.JobKind;
import java.util.List;
import java.util.stream.Stream;

/** Finds the kind of the jobs whose payload has a class. */
public final class Kinds {
    private Kinds() {}

    /** Returns the class's own {@link JobKind}, that of its sealed supertype, or an empty string. */
    public static String of(Class<?> type) {
        JobKind own = type.getAnnotation(JobKind.class);
        if (own != null) {
            return own.value();
        }
        List<String> inherited = Stream.concat(Stream.ofNullable(type.getSuperclass()), Stream.of(type.getInterfaces()))
                .filter(Class::isSealed)
                .map(Kinds::of)
                .filter(kind -> !kind.isEmpty())
                .distinct()
                .toList();
        if (inherited.size() > 1) {
            throw new IllegalArgumentException(
                    type.getName() + " inherits the kinds " + inherited + "; choose one with its own @JobKind");
        }
        return inherited.isEmpty() ? "" : inherited.get(0);
    }
}
