package example.wharf.internal.execution;

import java.time.Instant;
import java.util.List;
import java.util.Objects;
import org.slf4j.Logger;
import org.slf4j.Marker;
import org.slf4j.event.DefaultLoggingEvent;
import org.slf4j.event.KeyValuePair;
import org.slf4j.event.Level;
import org.slf4j.event.LoggingEvent;
import org.slf4j.helpers.AbstractLogger;
import org.slf4j.spi.CallerBoundaryAware;
import org.slf4j.spi.LoggingEventAware;
import org.slf4j.spi.LoggingEventBuilder;

/**
 * Writes to a job's log and to the application's logger. The job's log gets INFO and above, and the lower levels that the
 * application's logger enables.
 */
final class JobLogger extends AbstractLogger implements LoggingEventAware {
    /** Null unless the log is captured. */
    private final LogTail tail;

    private final Logger next;

    JobLogger(LogTail tail, Logger next) {
        this.name = next.getName();
        this.tail = tail;
        this.next = next;
    }

    /** Receives the calls of the classic API, such as {@code info}. */
    @Override
    protected void handleNormalizedLoggingCall(
            Level level, Marker marker, String message, Object[] arguments, Throwable error) {
        DefaultLoggingEvent event = new DefaultLoggingEvent(level, this);
        event.setCallerBoundary(getFullyQualifiedCallerName());
        event.setMessage(message);
        event.setThrowable(error);
        if (marker != null) {
            event.addMarker(marker);
        }
        if (arguments != null) {
            event.addArguments(arguments);
        }
        log(event);
    }

    /** Receives the calls of the fluent API, such as {@code atInfo}. */
    @Override
    public void log(LoggingEvent event) {
        if (tail != null) {
            tail.add(LogLine.format(Instant.now(), event));
        }
        try {
            forward(event);
        } catch (RuntimeException | StackOverflowError e) {
            // Some loggers throw if they cannot format an argument, which must not fail the job.
        }
    }

    private void forward(LoggingEvent event) {
        List<Marker> markers = orEmpty(event.getMarkers());
        boolean enabled = markers.isEmpty()
                ? next.isEnabledForLevel(event.getLevel())
                : markers.stream().anyMatch(marker -> forwards(event.getLevel(), marker));
        if (!enabled) {
            return;
        }
        if (next instanceof LoggingEventAware aware) { // Logback would take a second builder's caller for the handler.
            aware.log(event);
            return;
        }
        LoggingEventBuilder builder = next.makeLoggingEventBuilder(event.getLevel());
        if (builder instanceof CallerBoundaryAware aware) {
            aware.setCallerBoundary(event.getCallerBoundary()); // The output names the handler's line, not this one.
        }
        for (Marker marker : markers) {
            builder = builder.addMarker(marker);
        }
        for (Object argument : orEmpty(event.getArguments())) {
            builder = builder.addArgument(argument);
        }
        for (KeyValuePair pair : orEmpty(event.getKeyValuePairs())) {
            builder = builder.addKeyValue(pair.key, pair.value);
        }
        builder.setCause(event.getThrowable()).log(event.getMessage());
    }

    private boolean forwards(Level level, Marker marker) {
        return switch (level) {
            case TRACE -> next.isTraceEnabled(marker);
            case DEBUG -> next.isDebugEnabled(marker);
            case INFO -> next.isInfoEnabled(marker);
            case WARN -> next.isWarnEnabled(marker);
            case ERROR -> next.isErrorEnabled(marker);
        };
    }

    private static <T> List<T> orEmpty(List<T> list) {
        return Objects.requireNonNullElse(list, List.of());
    }

    @Override
    protected String getFullyQualifiedCallerName() {
        return AbstractLogger.class.getName();
    }

    @Override
    public boolean isTraceEnabled() {
        return next.isTraceEnabled();
    }

    @Override
    public boolean isTraceEnabled(Marker marker) {
        return next.isTraceEnabled(marker);
    }

    @Override
    public boolean isDebugEnabled() {
        return next.isDebugEnabled();
    }

    @Override
    public boolean isDebugEnabled(Marker marker) {
        return next.isDebugEnabled(marker);
    }

    @Override
    public boolean isInfoEnabled() {
        return tail != null || next.isInfoEnabled();
    }

    @Override
    public boolean isInfoEnabled(Marker marker) {
        return tail != null || next.isInfoEnabled(marker);
    }

    @Override
    public boolean isWarnEnabled() {
        return tail != null || next.isWarnEnabled();
    }

    @Override
    public boolean isWarnEnabled(Marker marker) {
        return tail != null || next.isWarnEnabled(marker);
    }

    @Override
    public boolean isErrorEnabled() {
        return tail != null || next.isErrorEnabled();
    }

    @Override
    public boolean isErrorEnabled(Marker marker) {
        return tail != null || next.isErrorEnabled(marker);
    }
}
