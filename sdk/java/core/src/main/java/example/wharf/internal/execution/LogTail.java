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

    /** Appends a line, and drops the oldest ones that no longer fit. Of a line that is too long, it keeps the end. */
    private void addLine(String line) {
        byte[] encoded = line.getBytes(UTF_8);
        while (!lines.isEmpty() && encoded.length > MAX_BYTES - bytes) {
            int oldest = lines.remove().size();
            bytes -= oldest;
            dropped += oldest;
        }
        int start = Math.max(encoded.length - MAX_BYTES, 0);
        while (start < encoded.length && isContinuation(encoded[start])) {
            start++;
        }
        lines.add(ByteString.copyFrom(encoded, start, encoded.length - start));
        bytes += encoded.length - start;
        dropped += start;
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
