package example.wharf.internal.execution;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.protobuf.ByteString;
import example.wharf.v1.RunReport;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.regex.Pattern;

/** Keeps the end of what a handler logs during one run. Any thread can use it. */
final class LogTail {
    /** How much of a log the cluster keeps. */
    static final int MAX_BYTES = 8 << 10;

    /** How much remains of each end of a line that is too long. That leaves space for the lines around it. */
    private static final int KEPT_BYTES = MAX_BYTES / 4;

    private static final Pattern AFTER_NEWLINE = Pattern.compile("(?<=\n)");

    private final Deque<ByteString> lines = new ArrayDeque<>(0);
    private int bytes;
    private long dropped;
    private boolean closed;

    /** Appends the lines of a record. Later lines displace them one by one, so a long record loses only its start. */
    synchronized void add(String record) {
        if (closed) {
            return;
        }
        for (String line : AFTER_NEWLINE.split(record, 0)) {
            addLine(line);
        }
    }

    /** Appends a line, and drops the oldest ones that no longer fit. A line that is too long loses its middle. */
    private void addLine(String line) {
        byte[] encoded = line.getBytes(UTF_8);
        ByteString kept = encoded.length > MAX_BYTES ? withoutMiddle(encoded) : ByteString.copyFrom(encoded);
        while (kept.size() > MAX_BYTES - bytes) {
            int oldest = lines.remove().size();
            bytes -= oldest;
            dropped += oldest;
        }
        lines.add(kept);
        bytes += kept.size();
        dropped += encoded.length - kept.size();
    }

    private static ByteString withoutMiddle(byte[] line) {
        int from = KEPT_BYTES;
        while (isContinuation(line[from])) {
            from--;
        }
        int to = line.length - KEPT_BYTES;
        while (isContinuation(line[to])) {
            to++;
        }
        return ByteString.copyFrom(line, 0, from)
                .concat(ByteString.copyFromUtf8("…"))
                .concat(ByteString.copyFrom(line, to, line.length - to));
    }

    private static boolean isContinuation(byte utf8) {
        return (utf8 & 0xC0) == 0x80;
    }

    /** Moves the log into the report. Later lines are ignored. */
    synchronized void close(RunReport.Builder report) {
        report.setLog(ByteString.copyFrom(lines)).setDroppedLogBytes(dropped);
        lines.clear();
        closed = true;
    }
}
