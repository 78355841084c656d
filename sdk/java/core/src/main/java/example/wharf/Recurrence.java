package example.wharf;

import example.wharf.internal.Protos;
import example.wharf.v1.Schedule;
import java.time.Duration;
import java.time.ZoneId;
import java.time.ZoneOffset;
import java.util.StringTokenizer;

/** Says when the cluster submits a recurring job. It is immutable. */
public final class Recurrence {
    private static final Duration MIN_INTERVAL = Duration.ofSeconds(1);
    private static final int CRON_FIELDS = 5;

    final Schedule schedule;

    private Recurrence(Schedule.Builder schedule) {
        this.schedule = schedule.build();
    }

    /** Takes five fields as in crontab, such as {@code 0 9 * * MON-FRI}, or a nickname such as {@code @daily}, in UTC. */
    public static Recurrence cron(String expression) {
        return cron(expression, ZoneOffset.UTC);
    }

    /** Takes a cron expression in an IANA time zone, such as Europe/Berlin. */
    public static Recurrence cron(String expression, ZoneId zone) {
        if (!expression.startsWith("@") && new StringTokenizer(expression).countTokens() != CRON_FIELDS) {
            throw new IllegalArgumentException("the cron expression \"" + expression
                    + "\" needs five fields: minute, hour, day of month, month and day of week");
        }
        boolean utc = zone.normalized().equals(ZoneOffset.UTC);
        if (!utc && !ZoneId.getAvailableZoneIds().contains(zone.getId())) {
            throw new IllegalArgumentException(
                    "the time zone " + zone + " is an offset; use a region such as Europe/Berlin");
        }
        return new Recurrence(Schedule.newBuilder().setCron(expression).setTimeZone(utc ? "" : zone.getId()));
    }

    /** Recurs at each multiple of the interval since 1970. */
    public static Recurrence every(Duration interval) {
        if (interval.compareTo(MIN_INTERVAL) < 0) {
            throw new IllegalArgumentException("the interval must be at least 1 second, not " + interval);
        }
        return new Recurrence(Schedule.newBuilder().setEvery(Protos.duration(interval)));
    }

    /** Submits an occurrence even while an earlier one is unfinished. By default it is skipped. */
    public Recurrence allowingOverlap() {
        return new Recurrence(schedule.toBuilder().setOverlap(Schedule.Overlap.ALLOW));
    }
}
