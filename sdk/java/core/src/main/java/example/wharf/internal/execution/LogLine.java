package example.wharf.internal.execution;

import example.wharf.internal.StackTraces;
import java.io.PrintWriter;
import java.io.StringWriter;
import java.time.Instant;
import java.time.format.DateTimeFormatter;
import java.time.format.DateTimeFormatterBuilder;
import java.util.Locale;
import org.slf4j.event.KeyValuePair;
import org.slf4j.event.LoggingEvent;
import org.slf4j.helpers.MessageFormatter;
import org.slf4j.helpers.NormalizedParameters;

/** Formats an event for a job's log. An argument whose {@code toString} throws is shown as a placeholder. */
final class LogLine {
    private static final DateTimeFormatter TIME =
            new DateTimeFormatterBuilder().appendInstant(3).toFormatter(Locale.ROOT);

    /** Leaves space for the lines around a stack trace. */
    private static final int MAX_TRACE_BYTES = LogTail.MAX_BYTES * 3 / 4;

    private LogLine() {}

    static String format(Instant time, LoggingEvent event) {
        NormalizedParameters call = NormalizedParameters.normalize(event);
        StringWriter line = new StringWriter()
                .append(TIME.format(time))
                .append(' ')
                .append(event.getLevel().name())
                .append(' ')
                .append(MessageFormatter.basicArrayFormat(call));
        if (event.getKeyValuePairs() != null) {
            for (KeyValuePair pair : event.getKeyValuePairs()) {
                line.append(MessageFormatter.basicArrayFormat(" {}={}", new Object[] {pair.key, pair.value}));
            }
        }
        line.append('\n');
        if (call.getThrowable() != null) {
            line.append(StackTraces.abbreviate(stackTrace(call.getThrowable()), MAX_TRACE_BYTES));
        }
        return line.toString();
    }

    private static String stackTrace(Throwable error) {
        StringWriter text = new StringWriter();
        try {
            error.printStackTrace(new PrintWriter(text));
        } catch (RuntimeException | StackOverflowError e) {
            text.append(error.getClass().getName()).append(": [FAILED printStackTrace()]\n");
        }
        return text.toString().replace(System.lineSeparator(), "\n");
    }
}
