package example.wharf.internal.execution;

import static org.assertj.core.api.Assertions.assertThat;

import example.wharf.internal.Classification;
import example.wharf.v1.Delivery;
import example.wharf.v1.RunReport;
import java.io.IOException;
import java.time.Instant;
import java.util.Arrays;
import java.util.function.Consumer;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.slf4j.event.DefaultLoggingEvent;
import org.slf4j.event.Level;
import org.slf4j.helpers.NOPLogger;

/** What a job's log captures. The starter's tests cover the forwarding, because they have Logback. */
class JobLoggerTest {
    private final LogTail tail = new LogTail();

    private static final class Unprintable extends RuntimeException {
        @Override
        public String getMessage() {
            throw new IllegalStateException("broken");
        }
    }

    private RunReport close() {
        RunReport.Builder report = RunReport.newBuilder();
        tail.close(report);
        assertThat(report.getLog().isValidUtf8()).isTrue();
        return report.build();
    }

    /** Returns what was logged, without the timestamps. */
    private String captured(Logger next, Consumer<Logger> write) {
        write.accept(new JobLogger(tail, next));
        return close().getLog().toStringUtf8().replaceAll("(?m)^[-0-9]{10}T[:.0-9]{12}Z ", "");
    }

    @Test
    void aLineAlwaysHasMilliseconds() {
        var event = new DefaultLoggingEvent(Level.WARN, NOPLogger.NOP_LOGGER);
        event.setMessage("late");
        assertThat(LogLine.format(Instant.parse("2027-01-05T02:41:10Z"), event))
                .isEqualTo("2027-01-05T02:41:10.000Z WARN late\n");
    }

    @Test
    void bothApisAreCapturedWithArgumentsAndStackTraces() {
        IOException error = new IOException("down");
        error.setStackTrace(new StackTraceElement[] {new StackTraceElement("Mail", "send", "Mail.java", 3)});
        String log = captured(NOPLogger.NOP_LOGGER, logger -> {
            logger.debug("hidden");
            logger.atInfo().addKeyValue("order", 7).log("sent {}", "mail");
            logger.error("try {} failed", 2, error);
        });
        assertThat(log.lines())
                .containsExactly(
                        "INFO sent mail order=7",
                        "ERROR try 2 failed",
                        "java.io.IOException: down",
                        "\tat Mail.send(Mail.java:3)");
    }

    @Test
    void awkwardValuesDoNotFailTheHandler() {
        Object broken = new Object() {
            @Override
            public String toString() {
                throw new IllegalStateException("broken");
            }
        };
        String log = captured(LoggerFactory.getLogger(JobLoggerTest.class), logger -> {
            logger.info("lone \ud800");
            logger.info(null);
            logger.atInfo().addKeyValue("key", broken).log("{} {} {", broken);
            logger.warn("failed", new Unprintable());
        });
        assertThat(log.lines())
                .containsExactly(
                        "INFO lone ?",
                        "INFO null",
                        "INFO [FAILED toString()] {} { key=[FAILED toString()]",
                        "WARN failed",
                        Unprintable.class.getName() + ": [FAILED printStackTrace()]");
    }

    @Test
    void concurrentLinesStayWholeAndLateOnesAreIgnored() {
        String log = captured(
                NOPLogger.NOP_LOGGER,
                logger -> IntStream.range(0, 200).parallel().forEach(i -> logger.info("line")));
        assertThat(log).isEqualTo("INFO line\n".repeat(200));
        assertThat(captured(NOPLogger.NOP_LOGGER, logger -> logger.info("late")))
                .isEmpty();
    }

    @Test
    void wholeLinesAreDroppedFromTheFront() {
        StringBuilder all = new StringBuilder();
        for (int number = 1000; number < 2000; number++) {
            String line = "line number" + number + "\n";
            tail.add(line);
            all.append(line);
        }
        RunReport report = close();
        assertThat(report.getLog().toStringUtf8()).hasSize(LogTail.MAX_BYTES).isEqualTo(all.substring((int)
                report.getDroppedLogBytes()));
    }

    @Test
    void aLongRecordLosesOnlyItsFirstLines() {
        String frame = "x".repeat(99) + "\n";
        tail.add("first\n");
        tail.add("failed\n" + frame.repeat(160));
        tail.add("next\n");
        RunReport report = close();
        assertThat(report.getLog().toStringUtf8()).isEqualTo(frame.repeat(81) + "next\n");
        assertThat(report.getDroppedLogBytes()).isEqualTo(13 + 79 * frame.length());
    }

    /** Returns an exception whose frames are as long as a framework's, and end with ten that all others share. */
    private static IOException deep(String message, int frames, Throwable cause) {
        IOException error = new IOException(message, cause);
        StackTraceElement[] stack = new StackTraceElement[frames];
        Arrays.setAll(stack, i -> new StackTraceElement("x".repeat(90), i < frames - 10 ? message : "run", "X", 1));
        error.setStackTrace(stack);
        return error;
    }

    @Test
    void aLongStackTraceLeavesSpaceForOtherLines() {
        String log = captured(NOPLogger.NOP_LOGGER, logger -> {
            logger.info("before");
            logger.error("failed", deep("outer", 160, deep("inner", 100, null)));
            logger.info("after");
        });
        assertThat(log.lines().filter(line -> !line.startsWith("\tat ")))
                .containsExactly(
                        "INFO before",
                        "ERROR failed",
                        "java.io.IOException: outer",
                        "\t... 145 more",
                        "Caused by: java.io.IOException: inner",
                        "\t... 85 more",
                        "INFO after");
        assertThat(log.lines()).hasSize(7 + 2 * 15);
    }

    private static String failureMessage(Throwable error) {
        return Classification.failed(Delivery.getDefaultInstance(), error).getMessage();
    }

    @Test
    void aFailureMessageIsAbbreviatedOnlyIfItIsTooLong() {
        assertThat(failureMessage(deep("short", 30, null)).lines()).hasSize(3 + 30);
        Throwable error = deep("outer", 100, deep("second", 100, deep("third", 100, deep("root", 100, null))));
        assertThat(failureMessage(error))
                .startsWith("outer\n\njava.io.IOException: outer")
                .containsSubsequence("Caused by: ", "second", "Caused by: ", "third", "Caused by: ", "root", ".root(")
                .endsWith(" more\n");
    }

    @Test
    void aLongLineLosesItsMiddleAtCharacterBoundaries() {
        tail.add("before\nERROR " + "😀".repeat(3000) + "\nafter\n");
        RunReport report = close();
        assertThat(report.getLog().toStringUtf8())
                .isEqualTo("before\nERROR " + "😀".repeat(510) + "…" + "😀".repeat(511) + "\nafter\n");
        assertThat(report.getLog().size() + report.getDroppedLogBytes()).isEqualTo(20 + 4 * 3000);
    }
}
